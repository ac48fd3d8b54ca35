//! The form in which a scan compares the values of a [collated key](atoll_sql::algebra::CollatedKey).
//!
//! Invariant: within a scan, such a value is the collation key of its string, which `Value::compare` orders as the
//! index does. Sites receive and return the strings themselves.

use super::index_keys;
use atoll_model::{CollatedOrder, Result, Value};
use atoll_ports::site::KeyRange;
use atoll_sql::functions::{collated_string, collation_key};
use atoll_sql::types::Datum;
use std::ops::Bound;

/// Converts a value of the key's column.
pub(crate) fn of_stored(locale: &str, value: &Value) -> Result<Value> {
    CollatedOrder::text_of(value).map_or(Ok(Value::Null), |text| collation_key(locale, &text).map(Value::Text))
}

/// Converts the value of a bound. Returns `None` if no string has this collation key.
pub(crate) fn of_bound(locale: &str, key: &Datum) -> Option<Value> {
    // This is the form in which the type compares its strings, such as lowercase for `citext`.
    let compared = index_keys::sort_key(key).ok()?;
    let key = CollatedOrder::text_of(&compared)?;
    collation_key(locale, collated_string(&key)).ok().filter(|expected| *expected == *key).map(Value::Text)
}

/// Replaces the collation keys in a range of a collated order with their strings.
pub(crate) fn restore_strings(order: &CollatedOrder, range: &mut KeyRange) {
    for bound in [&mut range.lower, &mut range.upper] {
        let (Bound::Included(values) | Bound::Excluded(values)) = bound else { continue };
        for (value, (_, locale)) in values.iter_mut().zip(&order.columns) {
            if let (Value::Text(key), Some(_)) = (value, locale) {
                *key = collated_string(key).to_owned();
            }
        }
    }
}

//! The column types that hold all of PostgreSQL's values for `numeric`, `interval`, `jsonb` and arrays.
//!
//! Columns from releases without these types keep their *base* types, so no row is rewritten. A foreign key can connect
//! an exact and a base column. The column by which a table is co-located is exact only if its parent's is.
//!
//! Invariant: a value is its canonical text, which is PostgreSQL's output with default settings in UTC. Equal values
//! such as `1.0` and `1.00` can have different texts, but they have the same key and the same hash.

mod key;
#[cfg(test)]
mod tests;

use crate::text::{self, Json, decimal, read_array};
use crate::types::ExactType;
use crate::value::ExactValue;
use crate::{Result, SqlType, Value};
use std::cmp::Ordering;

impl ExactType {
    /// Appends the key of the value with the given canonical text. Keys compare bytewise as PostgreSQL compares the
    /// values. No key is a prefix of another, and none depends on the type's modifier.
    ///
    /// # Errors
    /// Those of [`text::parse`] if the text is not canonical.
    pub fn append_key(&self, text: &str, out: &mut Vec<u8>) -> Result<()> {
        key::append(self, text, out)
    }
}

impl Value {
    /// Returns true for an infinite interval, and for an array with one.
    pub fn has_infinite_interval(&self) -> bool {
        let Value::Exact(value) = self else { return false };
        let has_intervals = match &value.ty {
            ExactType::Array(item) => item.base() == SqlType::Interval,
            other => *other == ExactType::Interval,
        };
        has_intervals && value.text.contains("infinity")
    }
}

impl ExactValue {
    /// Appends the value's key.
    ///
    /// # Errors
    /// As [`ExactType::append_key`].
    pub fn append_key(&self, out: &mut Vec<u8>) -> Result<()> {
        self.ty.append_key(&self.text, out)
    }

    /// Compares with another exact value, or with a value of the base type.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        let mut own_key = Vec::new();
        let mut other_key = Vec::new();
        let appended = match (&self.ty, other) {
            (_, Value::Exact(other)) if **other == *self => return Some(Ordering::Equal),
            (_, Value::Exact(other)) if self.has_kind_of(other) => other.append_key(&mut other_key),
            (ExactType::Numeric(_), Value::Numeric(..) | Value::Int2(_) | Value::Int4(_) | Value::Int8(_)) => {
                key::append_number(other, &mut other_key)
            }
            (ExactType::Interval | ExactType::Jsonb, Value::Text(text)) => self.ty.append_key(text, &mut other_key),
            (ExactType::Array(item), Value::Array(_)) => key::append_element(&item.base(), other, &mut other_key),
            _ => return None,
        };
        appended.and_then(|()| self.append_key(&mut own_key)).ok()?;
        Some(own_key.cmp(&other_key))
    }

    /// Returns what is hashed in place of this value: an equal value of the base type, where one exists. The result is
    /// part of the on-disk format.
    pub(crate) fn hashed_form(&self) -> Value {
        let text = self.text();
        let form = match &self.ty {
            ExactType::Numeric(_) => Ok(decimal::to_unscaled(text).map_or_else(
                || Value::Text(decimal::trim_scale(text).to_owned()),
                |(n, scale)| Value::Numeric(n, scale),
            )),
            ExactType::Interval => text::parse_interval(text).map(|interval| Value::Numeric(interval.length(), 0)),
            ExactType::Jsonb => Json::parse(text).map(|mut document| {
                document.trim_scales();
                Value::Text(document.to_string())
            }),
            ExactType::Array(item) => read_array(item, text).map(|array| Value::Array(array.elements)),
        };
        form.unwrap_or_else(|_| Value::Text(text.to_owned()))
    }
}

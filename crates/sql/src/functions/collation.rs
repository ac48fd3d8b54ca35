//! The functions through which a plan applies ICU collations.
//!
//! Invariant: the collation key of a string is a string of the same type, and keys compare bytewise as their strings do
//! in the collation. A deterministic key ends with its string.

use super::case_mapping::change_case;
use super::registry::{Registry, scalar_functions};
use super::{Accumulator, Call};
use crate::stack;
use crate::types::extended::lowercase;
use crate::types::{Array, Datum, Extended, Record};
use atoll_model::{Result, check_value_size};

/// Precedes the string in a deterministic key. It sorts before the hexadecimal digits of ICU's sort key.
const SEPARATOR: char = '!';

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "collation_key" (value: &Datum, locale: &str, deterministic: bool) => key(value, locale, deterministic)?;
        "collated_value" (key: &Datum) =>
            map_strings(key, &|key, _| Ok(collated_string(key).to_owned()))?;
        "field_collation_key" (row: &Datum, locale: &str, deterministic: bool, path: &Array) =>
            map_field(row, path.elements(), &|value| key(value, locale, deterministic))?;
        "change_case" (value: &Datum, locale: &str, function: &str) =>
            map_strings(value, &|text, _| change_case(text, locale, function))?;
        "equality_key" (value: &Datum) => {
            let mut key = Vec::<u8>::new();
            value.append_key(&mut key)?;
            key
        };
    }
    registry.aggregate(&["group_value", "any_value"], || Box::new(FirstValue(Datum::Null)));
}

fn key(value: &Datum, locale: &str, deterministic: bool) -> Result<Datum> {
    map_strings(value, &|text, compared| string_key(locale, compared, deterministic.then_some(text)))
}

/// Returns the key by which a deterministic collation sorts a string.
///
/// # Errors
/// 54000 if the key would be too long, and those of an invalid locale.
pub fn collation_key(locale: &str, text: &str) -> Result<String> {
    string_key(locale, text, Some(text))
}

/// Returns the string that has this [`collation_key`].
pub fn collated_string(key: &str) -> &str {
    key.split_once(SEPARATOR).map_or(key, |(_, text)| text)
}

/// Returns the sort key of `compared`, followed by the string that breaks ties.
fn string_key(locale: &str, compared: &str, tie: Option<&str>) -> Result<String> {
    let length = tie.unwrap_or(compared).len();
    check_value_size(4 * length)?;
    let bytes = atoll_collation::sort_key(locale, compared)?;
    check_value_size(2 * bytes.len() + length)?;
    let mut key = String::with_capacity(2 * bytes.len() + SEPARATOR.len_utf8() + length);
    Datum::write_hex(&bytes, &mut key);
    if let Some(text) = tie {
        key.push(SEPARATOR);
        key.push_str(text);
    }
    Ok(key)
}

/// Replaces the field at `path` in a row value, or in each one of an array.
fn map_field(value: &Datum, path: &[Datum], map: &dyn Fn(&Datum) -> Result<Datum>) -> Result<Datum> {
    let Some((index, rest)) = path.split_first() else { return map(value) };
    Ok(match value {
        Datum::Array(array) => array.map(array.element_type(), |element| map_field(element, path, map))?.into(),
        Datum::Record(record) => {
            let mut values = record.values().to_vec();
            if let Some(field) = values.get_mut(index.get::<i32>()? as usize) {
                *field = stack::grow(|| map_field(field, rest, map))?;
            }
            Record::new(record.row_type().clone(), values).into()
        }
        other => other.clone(),
    })
}

/// Replaces a string, or each one in an array. `map` also receives the form in which the string's type compares it.
fn map_strings(value: &Datum, map: &dyn Fn(&str, &str) -> Result<String>) -> Result<Datum> {
    Ok(match value {
        Datum::Text(text) => Datum::Text(map(text, text)?.into()),
        Datum::Bpchar(text) => Datum::Bpchar(map(text, text.trim_end_matches(' '))?.into()),
        Datum::Extended(Extended::Citext(text)) => {
            Datum::Extended(Extended::Citext(map(text, &lowercase(text).collect::<String>())?.into()))
        }
        Datum::Array(array) => array.map(array.element_type(), |element| map_strings(element, map))?.into(),
        other => other.clone(),
    })
}

/// The first value that is not NULL. It represents a group of strings that are equal but not identical.
struct FirstValue(Datum);

impl Accumulator for FirstValue {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        if self.0.is_null() {
            self.0 = call.argument::<&Datum>(0)?.clone();
        }
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.0.clone())
    }
}

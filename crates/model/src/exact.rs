//! The column types that hold all of PostgreSQL's values for `numeric`, `interval`, `jsonb` and arrays.
//!
//! Invariant: a value is its canonical text, which is PostgreSQL's output with default settings in UTC. Equal values
//! such as `1.0` and `1.00` can have different texts, but they have the same key and the same hash.

mod key;
#[cfg(test)]
mod tests;

use crate::text::{self, ArrayValue, Json, decimal};
use crate::{Result, SqlType, Value, Zone};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::fmt;

/// A type whose values are stored as canonical text.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ExactType {
    /// `numeric` with an optional precision and scale. Without them, each value has its own scale.
    Numeric(Option<(u16, i16)>),
    /// `interval`, compared by its length.
    Interval,
    /// `jsonb`, with PostgreSQL's equality and order.
    Jsonb,
    /// An array with up to six dimensions and any lower bounds. The element type is not an array.
    Array(Box<SqlType>),
}

impl ExactType {
    /// Returns the type that represents the same PostgreSQL type in parameters and results.
    pub fn base(&self) -> SqlType {
        match self {
            ExactType::Numeric(limits) => SqlType::Numeric(limits.and_then(|(precision, scale)| {
                (precision <= 38 && (0..=precision as i16).contains(&scale)).then_some((precision as u8, scale as i8))
            })),
            ExactType::Interval => SqlType::Interval,
            ExactType::Jsonb => SqlType::Jsonb,
            ExactType::Array(item) => SqlType::Array(Box::new(item.base())),
        }
    }

    /// Appends the key of the value with the given canonical text. Keys compare bytewise as PostgreSQL compares the
    /// values. No key is a prefix of another, and none depends on the type's modifier.
    ///
    /// # Errors
    /// Those of [`text::parse`] if the text is not canonical.
    pub fn append_key(&self, text: &str, out: &mut Vec<u8>) -> Result<()> {
        key::append(self, text, out)
    }

    /// Validates a text, applies the type's modifier, and returns the canonical text.
    pub(crate) fn canonicalize(&self, text: &str, zone: &Zone) -> Result<String> {
        match self {
            ExactType::Numeric(limits) => decimal::canonicalize(text, *limits),
            ExactType::Interval => text::parse_interval_in(text, zone).map(|interval| interval.to_string()),
            ExactType::Jsonb => text::normalise_jsonb(text),
            ExactType::Array(item) => ArrayValue::parse(item, text, zone).map(|array| array.to_text(item, &Zone::UTC)),
        }
    }
}

impl fmt::Display for ExactType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExactType::Numeric(Some((precision, scale))) => write!(f, "numeric({precision},{scale})"),
            ExactType::Array(item) => write!(f, "{item}[]"),
            other => write!(f, "{}", other.base()),
        }
    }
}

/// A value of an [`ExactType`]. `==` compares the texts, and [`Value::compare`] is SQL's comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExactValue {
    pub(crate) ty: ExactType,
    pub(crate) text: String,
}

/// As for other values, the type's modifier is not part of the identity.
impl PartialEq for ExactValue {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text && self.has_kind_of(other)
    }
}

impl ExactValue {
    /// Returns the type.
    pub fn ty(&self) -> &ExactType {
        &self.ty
    }

    /// Returns the canonical text.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the canonical text without copying it.
    pub fn into_text(self) -> String {
        self.text
    }

    /// Appends the value's key.
    ///
    /// # Errors
    /// As [`ExactType::append_key`].
    pub fn append_key(&self, out: &mut Vec<u8>) -> Result<()> {
        self.ty.append_key(&self.text, out)
    }

    fn has_kind_of(&self, other: &ExactValue) -> bool {
        std::mem::discriminant(&self.ty) == std::mem::discriminant(&other.ty)
    }

    /// Compares with another exact value, or with a value of the base type.
    pub(crate) fn compare(&self, other: &Value) -> Option<Ordering> {
        let (mut own_key, mut other_key) = (Vec::new(), Vec::new());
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

    /// Writes the text with a session's time zone and date style.
    pub(crate) fn write(&self, zone: &Zone, out: &mut Vec<u8>) {
        if let ExactType::Array(item) = &self.ty
            && matches!(**item, SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_))
            && *zone != Zone::UTC
            && let Ok(array) = read_array(item, &self.text)
        {
            out.extend_from_slice(array.to_text(item, zone).as_bytes());
        } else {
            out.extend_from_slice(self.text.as_bytes());
        }
    }
}

/// Parses the canonical text of an array without applying the modifier of its element type.
fn read_array(item: &SqlType, text: &str) -> Result<ArrayValue> {
    let unconstrained = match item {
        // The padding is still removed.
        SqlType::Char(_) => SqlType::Char(u32::MAX),
        other => other.parameter_type().exact(),
    };
    ArrayValue::parse(&unconstrained, text, &Zone::UTC)
}

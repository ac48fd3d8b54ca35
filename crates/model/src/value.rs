//! SQL values and rows.
//!
//! Invariant: a row holds one value per *live* (not dropped) column of its table, in column order. Each value is `Null`
//! or has the column's type, unless the reader has accepted an [`UnreadValue`] in its place.

use crate::{Error, ExactType};
use serde::{Deserialize, Serialize};

mod stored;

/// The timestamp `-infinity`.
pub const TIMESTAMP_NEG_INFINITY: i64 = i64::MIN;

/// The timestamp `infinity`.
pub const TIMESTAMP_INFINITY: i64 = i64::MAX;

/// A value of an [`ExactType`]. `==` compares the texts, and [`Value::compare`] is SQL's comparison.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExactValue {
    pub(crate) ty: ExactType,
    pub(crate) text: String,
}

/// What a row tells about a large value that is stored apart from it, and that was not read.
///
/// A site returns it only for a column outside the [`ColumnMask`](crate::ColumnMask) of the request. It is never NULL.
/// In both rows of an update, it means that the stored value stays. It has no stored form and no text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnreadValue {
    /// The length of the stored form.
    pub bytes: u32,
    /// The number of characters, if the value is a string.
    pub characters: u32,
    /// A hash of the stored form, by which a statement notices that the value has changed.
    pub checksum: u64,
}

impl UnreadValue {
    /// Returns the error for an attempt to use the contents.
    pub fn error(self) -> Error {
        Error::internal(format!("a value of {} bytes is needed, but was not read", self.bytes))
    }

    /// Like [`UnreadValue::error`], for a caller that cannot fail. No substitute may reach a client or a file.
    ///
    /// # Panics
    /// Always.
    pub fn reject(self) -> ! {
        panic!("{}", self.error().message())
    }
}

/// A row: one value per live column of the table, in column order.
pub type Row = Vec<Value>;

/// An SQL value. Its `SqlType` comes from the context: for example, `text`, `varchar`, `uuid` and `json` are
/// all `Text`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Value {
    /// NULL of any type.
    Null,
    /// `boolean`
    Bool(bool),
    /// `smallint`
    Int2(i16),
    /// `integer`
    Int4(i32),
    /// `bigint`
    Int8(i64),
    /// `real`
    Float4(#[serde(with = "stored")] f32),
    /// `double precision`
    Float8(#[serde(with = "stored")] f64),
    /// `numeric`: the unscaled value and the scale of the column.
    Numeric(i128, i8),
    /// `text`, `varchar`, `char`, `uuid` (canonical), `json`, `jsonb` (normalised)
    Text(String),
    /// `bytea`
    Bytea(#[serde(with = "serde_bytes")] Vec<u8>),
    /// `date`: days since 1970-01-01.
    Date(i32),
    /// `time`: microseconds since midnight.
    Time(i64),
    /// `timestamp`: microseconds since 1970-01-01 00:00.
    Timestamp(i64),
    /// `timestamptz`: microseconds since 1970-01-01 00:00 UTC.
    TimestampTz(i64),
    /// An array.
    Array(Vec<Value>),
    /// A value of an [`ExactType`].
    Exact(Box<ExactValue>),
    /// A large value of any type that the site has not read.
    Unread(UnreadValue),
}

impl Value {
    /// Creates an exact value from a text that is known to be canonical. `text::parse` accepts any text.
    pub fn exact(ty: &ExactType, text: String) -> Value {
        Value::Exact(Box::new(ExactValue { ty: ty.clone(), text }))
    }

    /// Returns true if the value is NULL.
    pub fn is_null(&self) -> bool {
        matches!(self, Value::Null)
    }

    /// Returns true for an [`UnreadValue`].
    #[inline]
    pub fn is_unread(&self) -> bool {
        matches!(self, Value::Unread(_))
    }

    /// Returns the value of an integer of any width.
    pub fn as_i64(&self) -> Option<i64> {
        match self {
            Value::Int2(v) => Some(i64::from(*v)),
            Value::Int4(v) => Some(i64::from(*v)),
            Value::Int8(v) => Some(*v),
            _ => None,
        }
    }

    /// Returns the memory footprint in bytes, for limits on buffered rows.
    pub fn size(&self) -> usize {
        size_of::<Value>()
            + match self {
                Value::Text(s) => s.len(),
                Value::Bytea(b) => b.len(),
                Value::Array(items) => items.iter().map(Value::size).sum(),
                Value::Exact(exact) => size_of::<ExactValue>() + exact.text.len(),
                _ => 0,
            }
    }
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

    pub(crate) fn has_kind_of(&self, other: &ExactValue) -> bool {
        std::mem::discriminant(&self.ty) == std::mem::discriminant(&other.ty)
    }
}

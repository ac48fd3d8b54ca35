//! SQL values.
//!
//! Invariant: a [`Datum`] is cheap to clone, and can be compared and printed without knowing its SQL type.

use super::{
    Array, Bits, Date, EnumValue, Extended, Inet, Interval, JsonPath, Jsonb, Numeric, Ranges, Record, Time, TimeTz,
    Timestamp, TimestampTz, Uuid,
};
use atoll_model::compare::is_same_float;
use atoll_model::{Error, Result, UnreadValue};
use smol_str::SmolStr;
use std::sync::Arc;

/// A value of any SQL type, or NULL.
///
/// `==` tests whether two values are identical, so that one can replace the other in any expression: `1.0` differs from
/// `1.00`, 0 differs from -0, and NaN is identical to NaN. [`Datum::compare`] is SQL's comparison.
#[derive(Clone, Debug, Default)]
pub enum Datum {
    /// NULL of any type.
    #[default]
    Null,
    /// `boolean`
    Bool(bool),
    /// `smallint`
    Int2(i16),
    /// `integer`
    Int4(i32),
    /// `bigint` and `xid8`
    Int8(i64),
    /// `real`
    Float4(f32),
    /// `double precision`
    Float8(f64),
    /// `numeric`
    Numeric(Numeric),
    /// `oid` and `xid`
    Oid(u32),
    /// `regclass`, `regtype` and the other aliases of `oid`, with the name that they display.
    NamedOid(u32, Arc<str>),
    /// `"char"`
    Char(u8),
    /// `text`, `varchar`, `name`, `cstring`, `xml`, `aclitem`, `pg_node_tree` and untyped literals.
    Text(SmolStr),
    /// `character(n)`, including its padding.
    Bpchar(SmolStr),
    /// `bytea`
    Bytea(Arc<[u8]>),
    /// `bit` and `bit varying`
    Bits(Bits),
    /// `date`
    Date(Date),
    /// `time`
    Time(Time),
    /// `time with time zone`
    TimeTz(TimeTz),
    /// `timestamp`
    Timestamp(Timestamp),
    /// `timestamp with time zone`
    TimestampTz(TimestampTz),
    /// `interval`
    Interval(Interval),
    /// `uuid`
    Uuid(Uuid),
    /// `inet`
    Inet(Inet),
    /// `cidr`
    Cidr(Inet),
    /// `json`: valid JSON, as it was written.
    Json(SmolStr),
    /// `jsonb`
    Jsonb(Jsonb),
    /// `jsonpath`
    JsonPath(JsonPath),
    /// A value of any enum type.
    Enum(EnumValue),
    /// A value of any range type.
    Range(Ranges),
    /// A value of any multirange type.
    Multirange(Ranges),
    /// The less common types, such as `tsvector`, `money` and those of extensions.
    Extended(Extended),
    /// An array of any element type.
    Array(Array),
    /// A row value.
    Record(Record),
    /// The only value of `void`.
    Void,
    /// A large value in a column whose contents the plan does not [need](crate::algebra::NeededColumns). It has no
    /// text and no order.
    Unread(UnreadValue),
}

/// Implements `==`, given the variants whose contents have an `==` that tests for identity.
macro_rules! identity {
    ($($variant:ident)*) => {
        impl PartialEq for Datum {
            #[inline]
            fn eq(&self, other: &Datum) -> bool {
                match self {
                    Datum::Null => other.is_null(),
                    Datum::Void => matches!(other, Datum::Void),
                    Datum::Float4(a) => matches!(other, Datum::Float4(b) if is_same_float((*a).into(), (*b).into())),
                    Datum::Float8(a) => matches!(other, Datum::Float8(b) if is_same_float(*a, *b)),
                    Datum::NamedOid(a, own) => matches!(other, Datum::NamedOid(b, name) if a == b && own == name),
                    $(Datum::$variant(a) => matches!(other, Datum::$variant(b) if a == b),)*
                }
            }
        }
    };
}

identity! {
    Bool Int2 Int4 Int8 Numeric Oid Char Text Bpchar Bytea Bits Date Time TimeTz Timestamp TimestampTz Interval Uuid
    Inet Cidr Json Jsonb JsonPath Enum Range Multirange Extended Array Record Unread
}

impl Datum {
    /// Returns true for an [unread](Datum::Unread) value.
    #[inline]
    pub fn is_unread(&self) -> bool {
        matches!(self, Datum::Unread(_))
    }

    /// Returns true if the value is NULL.
    #[inline]
    pub fn is_null(&self) -> bool {
        matches!(self, Datum::Null)
    }

    /// Returns the approximate number of bytes that the value occupies in memory.
    pub fn memory_size(&self) -> usize {
        size_of::<Datum>()
            + match self {
                Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) if text.is_heap_allocated() => text.len(),
                Datum::Bytea(bytes) => bytes.len(),
                Datum::Extended(value) => value.size(),
                Datum::Bits(bits) => bits.length() / 8,
                Datum::Numeric(value) => value.heap_size(),
                Datum::Range(ranges) | Datum::Multirange(ranges) => ranges.size(),
                Datum::Jsonb(value) => 4 * value.text_size(),
                Datum::Array(array) => array.elements().iter().map(Datum::memory_size).sum(),
                Datum::Record(record) => record.values().iter().map(Datum::memory_size).sum(),
                _ => 0,
            }
    }

    /// Returns the value as a Rust type, as in `datum.get::<&str>()`.
    ///
    /// # Errors
    /// XX000 if the value has another type, or is NULL and `T` is not an `Option`.
    #[inline]
    pub fn get<'a, T: FromDatum<'a>>(&'a self) -> Result<T> {
        T::from_datum(self)
            .ok_or_else(|| Error::internal(format!("expected a value of type {}", std::any::type_name::<T>())))
    }

    /// Like [`Datum::get`], for a value that may have another type or be NULL.
    #[inline]
    pub fn try_get<'a, T: FromDatum<'a>>(&'a self) -> Option<T> {
        T::from_datum(self)
    }
}

/// A Rust type that can be read from a [`Datum`].
pub trait FromDatum<'a>: Sized {
    /// Returns the value, or `None` if the datum has another type.
    fn from_datum(datum: &'a Datum) -> Option<Self>;
}

/// Implements [`FromDatum`] for each type, from the given patterns.
macro_rules! from_datum {
    ($($ty:ty { $($pattern:pat => $value:expr),+ })*) => {$(
        impl<'a> FromDatum<'a> for $ty {
            #[inline]
            fn from_datum(datum: &'a Datum) -> Option<Self> {
                match datum {
                    $($pattern => Some($value),)+
                    _ => None,
                }
            }
        }
    )*};
}

// Integers and floats are widened, so that one function can serve several argument types.
from_datum! {
    bool { Datum::Bool(v) => *v }
    i16 { Datum::Int2(v) => *v }
    i32 { Datum::Int4(v) => *v, Datum::Int2(v) => i32::from(*v) }
    i64 { Datum::Int8(v) => *v, Datum::Int4(v) => i64::from(*v), Datum::Int2(v) => i64::from(*v) }
    f32 { Datum::Float4(v) => *v }
    f64 { Datum::Float8(v) => *v, Datum::Float4(v) => f64::from(*v) }
    u32 { Datum::Oid(v) | Datum::NamedOid(v, _) => *v }
    u8 { Datum::Char(v) => *v }
    &'a str { Datum::Text(v) | Datum::Bpchar(v) | Datum::Json(v) => v.as_str(), Datum::Extended(Extended::Citext(v)) => &**v }
    &'a [u8] { Datum::Bytea(v) => &**v }
    &'a Numeric { Datum::Numeric(v) => v }
    &'a Bits { Datum::Bits(v) => v }
    Date { Datum::Date(v) => *v }
    Time { Datum::Time(v) => *v }
    TimeTz { Datum::TimeTz(v) => *v }
    Timestamp { Datum::Timestamp(v) => *v }
    TimestampTz { Datum::TimestampTz(v) => *v }
    Interval { Datum::Interval(v) => *v }
    Uuid { Datum::Uuid(v) => *v }
    Inet { Datum::Inet(v) | Datum::Cidr(v) => *v }
    &'a Jsonb { Datum::Jsonb(v) => v }
    &'a JsonPath { Datum::JsonPath(v) => v }
    &'a EnumValue { Datum::Enum(v) => v }
    &'a Ranges { Datum::Range(v) | Datum::Multirange(v) => v }
    &'a Array { Datum::Array(v) => v }
    &'a Record { Datum::Record(v) => v }
}

impl<'a> FromDatum<'a> for &'a Datum {
    #[inline]
    fn from_datum(datum: &'a Datum) -> Option<Self> {
        Some(datum)
    }
}

impl<'a, T: FromDatum<'a>> FromDatum<'a> for Option<T> {
    #[inline]
    fn from_datum(datum: &'a Datum) -> Option<Self> {
        if datum.is_null() { Some(None) } else { T::from_datum(datum).map(Some) }
    }
}

/// Implements `From<$ty>` for [`Datum`] with the given variant.
macro_rules! into_datum {
    ($($ty:ty => $variant:ident,)*) => {$(
        impl From<$ty> for Datum {
            #[inline]
            fn from(value: $ty) -> Self {
                Datum::$variant(From::from(value))
            }
        }
    )*};
}

into_datum! {
    bool => Bool,
    i16 => Int2,
    i32 => Int4,
    i64 => Int8,
    f32 => Float4,
    f64 => Float8,
    u32 => Oid,
    Numeric => Numeric,
    &str => Text,
    String => Text,
    SmolStr => Text,
    &[u8] => Bytea,
    Vec<u8> => Bytea,
    Bits => Bits,
    Date => Date,
    Time => Time,
    TimeTz => TimeTz,
    Timestamp => Timestamp,
    TimestampTz => TimestampTz,
    Interval => Interval,
    Uuid => Uuid,
    Inet => Inet,
    Jsonb => Jsonb,
    JsonPath => JsonPath,
    Array => Array,
    Record => Record,
}

impl<T: Into<Datum>> From<Option<T>> for Datum {
    #[inline]
    fn from(value: Option<T>) -> Self {
        value.map_or(Datum::Null, Into::into)
    }
}

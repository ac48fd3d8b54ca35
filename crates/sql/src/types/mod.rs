//! Values of PostgreSQL's types: their representation, text and binary formats, order and arithmetic.
//!
//! Invariants:
//! - Results, formats and SQLSTATEs are those of PostgreSQL 15 with the collation `C` and the encoding UTF-8.
//! - No input causes a panic, and no value exceeds [`atoll_model::MAX_VALUE_BYTES`].
//! - Every ordered type has a comparison key ([`Datum::append_key`]). Keys compare bytewise as their values do, equal
//!   values have identical keys, and no key is a prefix of another.

mod array;
pub(crate) mod binary_format;
mod bits;
mod bytes_key;
mod collation;
#[cfg(test)]
mod column_tests;
pub mod datetime;
mod datum;
mod exact_format;
pub(crate) mod extended;
pub mod float;
mod inet;
mod intervals;
pub mod json;
pub(crate) mod jsonb_subscript;
mod modifier;
pub mod numeric;
mod order;
mod range;
mod record;
pub mod result_text;
mod sql_type;
mod text_format;
mod user_type;
mod uuid;

pub use array::{Array, Dimension, MAX_DIMENSIONS, Subscript};
pub use bits::Bits;
pub use collation::Collation;
pub use datetime::{
    Date, DateStyle, Interval, IntervalStyle, Settings, Time, TimeTz, TimeZone, Timestamp, TimestampTz,
};
pub use datum::{Datum, FromDatum};
pub use exact_format::ExactFormat;
pub(crate) use exact_format::{Dictionary, KeyedRow};
pub use extended::{Extended, Hstore, Language, Lsn, Snapshot, Tid, TsQuery, TsVector, UNACCENT};
pub use inet::Inet;
pub use intervals::interval_bounds;
pub use json::{JsonPath, Jsonb};
pub use modifier::unpadded;
pub use numeric::Numeric;
pub use range::Ranges;
pub(crate) use range::Span;
pub use record::Record;
pub use sql_type::{Field, NO_MODIFIER, RowType, Type};
pub(crate) use text_format::xml::{is_xml_content, is_xml_document, scanner as xml_scanner};
pub use user_type::{Domain, EnumValue, UserKind, UserType};
pub use uuid::Uuid;

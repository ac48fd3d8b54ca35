//! The parameters and result values of a shipped query, as a sequence of `postcard` items.
//!
//! Invariant: a value is encoded only if decoding yields an equal value.

use atoll_model::UnreadValue;
use atoll_sql::types::{Datum, NO_MODIFIER, Settings, Type};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum WireValue<'a> {
    Null,
    Int4(i32),
    Int8(i64),
    Float4(f32),
    Float8(f64),
    Text(&'a str),
    Bpchar(&'a str),
    Json(&'a str),
    Bytea(&'a [u8]),
    /// Any other value, in the binary format of its type.
    Binary(&'a [u8]),
    Unread(UnreadValue),
}

/// Appends an item.
pub(crate) fn write_item(item: &impl Serialize, out: &mut Vec<u8>) -> Option<()> {
    *out = postcard::to_extend(item, std::mem::take(out)).ok()?;
    Some(())
}

/// Decodes an item, and advances `bytes` past it.
pub(crate) fn read_item<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Option<T> {
    let (item, rest) = postcard::take_from_bytes(bytes).ok()?;
    *bytes = rest;
    Some(item)
}

pub(crate) fn write_value(value: &Datum, ty: &Type, settings: &Settings, out: &mut Vec<u8>) -> Option<()> {
    let item = match value {
        Datum::Null => WireValue::Null,
        Datum::Int4(number) => WireValue::Int4(*number),
        Datum::Int8(number) => WireValue::Int8(*number),
        Datum::Float4(number) => WireValue::Float4(*number),
        Datum::Float8(number) => WireValue::Float8(*number),
        Datum::Text(text) => WireValue::Text(text.as_str()),
        Datum::Bpchar(text) => WireValue::Bpchar(text.as_str()),
        Datum::Json(text) => WireValue::Json(text.as_str()),
        Datum::Bytea(bytes) => WireValue::Bytea(bytes),
        Datum::Unread(unread) => WireValue::Unread(*unread),
        _ => return write_item(&WireValue::Binary(&to_binary(value, ty, settings)?), out),
    };
    write_item(&item, out)
}

pub(crate) fn read_value(bytes: &mut &[u8], ty: &Type, settings: &Settings) -> Option<Datum> {
    Some(match read_item::<WireValue<'_>>(bytes)? {
        WireValue::Null => Datum::Null,
        WireValue::Int4(number) => Datum::Int4(number),
        WireValue::Int8(number) => Datum::Int8(number),
        WireValue::Float4(number) => Datum::Float4(number),
        WireValue::Float8(number) => Datum::Float8(number),
        WireValue::Text(text) => Datum::Text(text.into()),
        WireValue::Bpchar(text) => Datum::Bpchar(text.into()),
        WireValue::Json(text) => Datum::Json(text.into()),
        WireValue::Bytea(own) => Datum::Bytea(own.into()),
        WireValue::Binary(own) => from_binary(own, ty, settings)?,
        WireValue::Unread(unread) => Datum::Unread(unread),
    })
}

/// Returns the binary format of a value, unless it loses something.
pub(super) fn to_binary(value: &Datum, ty: &Type, settings: &Settings) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    value.encode_as(ty, &mut bytes);
    (from_binary(&bytes, ty, settings)? == *value).then_some(bytes)
}

pub(super) fn from_binary(bytes: &[u8], ty: &Type, settings: &Settings) -> Option<Datum> {
    Datum::decode(bytes, &Type { modifier: NO_MODIFIER, ..ty.clone() }, settings).ok()
}

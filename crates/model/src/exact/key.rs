//! The comparison keys of exact values.
//!
//! Invariant: keys are stored in indexes, so their encoding never changes.

use crate::text::{self, ArrayValue, Inet, Json, decimal, read_array};
use crate::types::ExactType;
use crate::{Result, SqlType, Value};

// The markers in the key of an array. A shorter array sorts first, and NULL sorts after every element.
const END: u8 = 0;
const ELEMENT: u8 = 1;
const NULL: u8 = 2;

pub(super) fn append(ty: &ExactType, text: &str, out: &mut Vec<u8>) -> Result<()> {
    match ty {
        ExactType::Numeric(_) if decimal::is_plain(text) => decimal::append_key(text, out),
        ExactType::Numeric(_) => decimal::append_key(&decimal::canonicalize(text, None)?, out),
        ExactType::Interval => out.extend((text::parse_interval(text)?.length() ^ i128::MIN).to_be_bytes()),
        ExactType::Jsonb => out.extend(Json::parse(text)?.key()),
        ExactType::Array(item) => append_array(item, &read_array(item, text)?, out)?,
    }
    Ok(())
}

/// Appends the key that an integer or a [`Value::Numeric`] has as an exact `numeric`.
pub(super) fn append_number(number: &Value, out: &mut Vec<u8>) -> Result<()> {
    append(&ExactType::Numeric(None), &text::to_text(&SqlType::Numeric(None), number), out)
}

/// Arrays are ordered by their elements, and then by the number, the lengths and the lower bounds of their dimensions.
fn append_array(item: &SqlType, array: &ArrayValue, out: &mut Vec<u8>) -> Result<()> {
    for element in &array.elements {
        out.push(if element.is_null() { NULL } else { ELEMENT });
        append_element(item, element, out)?;
    }
    out.extend([END, array.dimensions.len() as u8]);
    let lengths = array.dimensions.iter().map(|(_, length)| *length);
    for number in lengths.chain(array.dimensions.iter().map(|(lower, _)| *lower)) {
        out.extend((number ^ i32::MIN).to_be_bytes());
    }
    Ok(())
}

/// Appends the key of a value of type `item`, or of a [`Value::Array`] of such values.
pub(super) fn append_element(item: &SqlType, value: &Value, out: &mut Vec<u8>) -> Result<()> {
    match value {
        Value::Null => {}
        Value::Bool(flag) => out.push(u8::from(*flag)),
        Value::Int2(n) => append_integer((*n).into(), out),
        Value::Int4(n) | Value::Date(n) => append_integer((*n).into(), out),
        Value::Int8(n) | Value::Time(n) | Value::Timestamp(n) | Value::TimestampTz(n) => append_integer(*n, out),
        Value::Float4(number) => append_float((*number).into(), out),
        Value::Float8(number) => append_float(*number, out),
        Value::Numeric(..) => append_number(value, out)?,
        Value::Text(text) => match item.exact() {
            SqlType::Exact(ty) => append(&ty, text, out)?,
            SqlType::Inet => append_bytes(Inet::parse(text)?.key().as_bytes(), out),
            _ => append_bytes(text.as_bytes(), out),
        },
        Value::Bytea(bytes) => append_bytes(bytes, out),
        Value::Array(elements) => append_array(item, &ArrayValue::from_elements(elements.clone()), out)?,
        Value::Exact(exact) => exact.append_key(out)?,
        Value::Unread(unread) => return Err(unread.error()),
    }
    Ok(())
}

fn append_integer(number: i64, out: &mut Vec<u8>) {
    out.extend((number ^ i64::MIN).to_be_bytes());
}

/// Both zeros are equal, and NaN is greater than all numbers.
fn append_float(number: f64, out: &mut Vec<u8>) {
    let magnitude = if number.is_nan() { i64::MAX } else { number.abs().to_bits().cast_signed() };
    append_integer(if number < 0.0 { -magnitude } else { magnitude }, out);
}

/// A zero byte ends the key. The bytes 0 and 1 of the value are escaped with a 1.
fn append_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    for &byte in bytes {
        if byte <= 1 {
            out.push(1);
        }
        out.push(byte);
    }
    out.push(0);
}

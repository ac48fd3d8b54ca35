//! Order-preserving (memcomparable) key encoding. Below, `a` and `b` are values of one column type.
//!
//! Invariants:
//! - `encode(a) < encode(b)` if and only if `a` sorts before `b`. Text sorts bytewise, NaN sorts above all numbers, -0
//!   equals 0, and NULL sorts last in nullable columns. Test: `key_encoding_properties_hold`.
//! - Equal values have the same encoding, even if they are written differently, as 1.0 and 1.00 are.
//!   Test: `key_encoding_properties_hold`.
//! - No encoding is a proper prefix of another. Test: `key_encoding_properties_hold`.
//!
//! Concatenated columns therefore sort like tuples, and all keys with the same leading values form one contiguous byte
//! range.

use atoll_model::{CollatedOrder, Error, ErrorKind, ExactType, Result, SqlType, UNCONSTRAINED_SCALE, Value, text};
use std::ops::Bound;

/// Marker that precedes a non-NULL value in a nullable column.
pub(super) const PRESENT: u8 = 1;
/// Marker for NULL. Sorts after all values.
pub(super) const NULL: u8 = 2;
/// Array terminator. Sorts before all elements.
const END: u8 = 0;

/// Appends the key encoding of `value` to `out`. In `nullable` columns (index columns), a marker byte comes first.
///
/// # Errors
/// Returns `NotNullViolation` for NULL in a non-nullable column, and `DatatypeMismatch` if the value is not of type
/// `ty`.
pub fn encode_value(ty: &SqlType, value: &Value, nullable: bool, out: &mut Vec<u8>) -> Result<()> {
    if nullable {
        if value.is_null() {
            out.push(NULL);
            return Ok(());
        }
        out.push(PRESENT);
    }
    match (ty, value) {
        (_, Value::Null) => return Err(Error::new(ErrorKind::NotNullViolation, "null value in a key column")),
        (SqlType::Bool, Value::Bool(v)) => out.push(u8::from(*v)),
        (SqlType::Int2, v) => out.extend_from_slice(&flip16(integer(ty, v)?)),
        (SqlType::Int4, v) => out.extend_from_slice(&flip32(integer(ty, v)?)),
        (SqlType::Int8, v) => out.extend_from_slice(&flip64(integer(ty, v)?)),
        (SqlType::Float4, Value::Float4(v)) => out.extend_from_slice(&float32(*v)),
        (SqlType::Float8, Value::Float8(v)) => out.extend_from_slice(&float64(*v)),
        (SqlType::Numeric(limits), Value::Numeric(v, scale)) => {
            let target_scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, s)| s);
            let v = rescale_exact(*v, *scale, target_scale).ok_or_else(|| mismatch(ty, value))?;
            out.extend_from_slice(&((v as u128) ^ (1 << 127)).to_be_bytes());
        }
        (ty, Value::Text(v)) if ty.has_text_values() && *ty != SqlType::Interval => write_escaped(v.as_bytes(), out),
        (SqlType::Bytea, Value::Bytea(v)) => write_escaped(v, out),
        (SqlType::Date, Value::Date(v)) => out.extend_from_slice(&flip32(*v)),
        (SqlType::Time(_), Value::Time(v))
        | (SqlType::Timestamp(_), Value::Timestamp(v))
        | (SqlType::TimestampTz(_), Value::TimestampTz(v)) => out.extend_from_slice(&flip64(*v)),
        (SqlType::Array(item), Value::Array(items)) => {
            for value in items {
                encode_value(item, value, true, out)?;
            }
            out.push(END);
        }
        (SqlType::Exact(exact), Value::Exact(v)) if is_same_kind(exact, v.ty()) => exact.append_key(v.text(), out)?,
        _ => return Err(mismatch(ty, value)),
    }
    Ok(())
}

/// Appends the key of an index column in the order of an ICU locale. Strings that the locale does not distinguish sort
/// bytewise.
pub(super) fn encode_collated(locale: &str, value: &Value, out: &mut Vec<u8>) -> Result<()> {
    let Some(text) = CollatedOrder::text_of(value) else {
        out.push(NULL);
        return Ok(());
    };
    out.push(PRESENT);
    write_escaped(&atoll_collation::sort_key(locale, &text)?, out);
    write_escaped(text.as_bytes(), out);
    Ok(())
}

/// Returns true if two exact types have the same text format, apart from modifiers and element types.
pub(super) fn is_same_kind(a: &ExactType, b: &ExactType) -> bool {
    std::mem::discriminant(a) == std::mem::discriminant(b)
}

fn mismatch(ty: &SqlType, value: &Value) -> Error {
    Error::new(ErrorKind::DatatypeMismatch, format!("{value:?} is not a value of type {ty}"))
}

fn integer<T: TryFrom<i64>>(ty: &SqlType, value: &Value) -> Result<T> {
    value.as_i64().and_then(|v| T::try_from(v).ok()).ok_or_else(|| mismatch(ty, value))
}

/// Rescales the decimal mantissa `value` from `scale` to `target_scale`. Returns `None` on overflow or loss of digits.
pub(crate) fn rescale_exact(value: i128, scale: i8, target_scale: i8) -> Option<i128> {
    if scale == target_scale {
        return Some(value);
    }
    let factor = 10i128.checked_pow(u32::from(target_scale.abs_diff(scale)))?;
    if target_scale > scale { value.checked_mul(factor) } else { (value % factor == 0).then(|| value / factor) }
}

fn flip16(v: i16) -> [u8; 2] {
    ((v as u16) ^ (1 << 15)).to_be_bytes()
}

fn flip32(v: i32) -> [u8; 4] {
    ((v as u32) ^ (1 << 31)).to_be_bytes()
}

fn flip64(v: i64) -> [u8; 8] {
    ((v as u64) ^ (1 << 63)).to_be_bytes()
}

/// Encodes a float in sort order. IEEE 754 uses sign and magnitude, so this flips all bits of a negative number and
/// only the sign bit of any other.
fn float32(v: f32) -> [u8; 4] {
    let bits = if v.is_nan() { f32::NAN.to_bits() & !(1 << 31) } else { (v + 0.0).to_bits() };
    (if bits >> 31 == 1 { !bits } else { bits | 1 << 31 }).to_be_bytes()
}

fn float64(v: f64) -> [u8; 8] {
    let bits = if v.is_nan() { f64::NAN.to_bits() & !(1 << 63) } else { (v + 0.0).to_bits() };
    (if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }).to_be_bytes()
}

/// Appends `bytes`, escaping `00` as `00 FF`, followed by the terminator `00 01`.
pub(super) fn write_escaped(bytes: &[u8], out: &mut Vec<u8>) {
    for part in bytes.split_inclusive(|b| *b == 0) {
        out.extend_from_slice(part);
        if part.last() == Some(&0) {
            out.push(0xff);
        }
    }
    out.extend_from_slice(&[0, 1]);
}

/// Appends the bytes that [`write_escaped`] has written as all of `escaped`.
pub(super) fn read_escaped(escaped: &[u8], out: &mut Vec<u8>) {
    let mut bytes = escaped[..escaped.len().saturating_sub(2)].iter();
    while let Some(byte) = bytes.next() {
        out.push(*byte);
        if *byte == 0 {
            bytes.next();
        }
    }
}

/// Returns the prefix shared by all keys of one index of one fragment. Index 0 is the primary key.
pub fn key_prefix(fragment: u32, index: u16) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(32);
    prefix.extend_from_slice(&fragment.to_be_bytes());
    prefix.extend_from_slice(&index.to_be_bytes());
    prefix
}

/// Returns the smallest byte string that is greater than all strings starting with `prefix`, or `None` if there is
/// none.
pub(crate) fn after_prefix(mut prefix: Vec<u8>) -> Option<Vec<u8>> {
    while let Some(last) = prefix.pop() {
        if last < 0xff {
            prefix.push(last + 1);
            return Some(prefix);
        }
    }
    None
}

/// A byte range with an inclusive start and an optional exclusive end.
pub(crate) type ByteRange = (Vec<u8>, Option<Vec<u8>>);

/// Converts a key range to a byte range, given a function that returns `prefix` followed by the keys of some values.
pub(super) fn byte_range_with(
    prefix: &[u8],
    encode: impl Fn(&[Value]) -> Result<Vec<u8>>,
    lower: &Bound<Vec<Value>>,
    upper: &Bound<Vec<Value>>,
) -> Result<ByteRange> {
    // `None` means that no key is greater than the lower bound, so the range is empty.
    let from = match lower {
        Bound::Unbounded => Some(prefix.to_vec()),
        Bound::Included(values) => Some(encode(values)?),
        Bound::Excluded(values) => after_prefix(encode(values)?),
    };
    let to = match upper {
        Bound::Unbounded => after_prefix(prefix.to_vec()),
        Bound::Included(values) => after_prefix(encode(values)?),
        Bound::Excluded(values) => Some(encode(values)?),
    };
    Ok(match from {
        Some(from) => (from, to),
        None => (prefix.to_vec(), Some(prefix.to_vec())),
    })
}

/// Formats columns as `(a, b)=(1, x)` for the DETAIL of a constraint violation.
pub(crate) fn describe<'a, T: AsRef<SqlType> + 'a>(
    columns: impl Iterator<Item = (&'a str, &'a T, &'a Value)>,
) -> String {
    let mut names = Vec::new();
    let mut values = Vec::new();
    for (name, ty, value) in columns {
        names.push(name);
        values.push(text::to_text(ty.as_ref(), value));
    }
    format!("({})=({})", names.join(", "), values.join(", "))
}

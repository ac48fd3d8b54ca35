//! Columns of small numbers, and the forms in which arrays hold a `numeric` without a declared scale.
//!
//! A scan returns such values as text. A computed value is *packed* as its mantissa and scale, or has PostgreSQL's
//! binary format if it is too large for that.
//!
//! Invariant: the length of a packed value is odd, and that of the binary format is even.

use super::words;
use arrow::array::{Array, ArrayRef, AsArray, BinaryArray};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer};
use arrow::datatypes::{DataType, Decimal128Type, Int16Type, Int32Type, Int64Type};
use atoll_model::Result;
use atoll_sql::types::Numeric;
use atoll_sql::types::numeric::SmallNumeric;
use std::sync::Arc;

const PACKED_BYTES: usize = 19;

/// The values of a column. That of a NULL is arbitrary.
pub(crate) struct Numbers {
    pub values: Vec<SmallNumeric>,
    pub nulls: Option<NullBuffer>,
}

impl Numbers {
    /// Reads numerics, integers, or Booleans as 0 and 1. Returns `None` unless all are small.
    pub fn read(array: &dyn Array) -> Option<Numbers> {
        match array.data_type() {
            DataType::Utf8 => {
                let texts = array.as_string::<i32>();
                let bytes = texts.value_data();
                Numbers::collect(
                    array,
                    texts.value_offsets().windows(2).enumerate().map(|(row, ends)| {
                        parse_short(bytes, ends[0] as usize, ends[1] as usize)
                            .or_else(|| texts.is_valid(row).then(|| Numeric::parse(texts.value(row)))?.ok()?.small())
                    }),
                )
            }
            DataType::Binary => Numbers::collect(array, array.as_binary::<i32>().iter().map(|bytes| unpack(bytes?))),
            DataType::Decimal128(_, scale) => {
                let values = array.as_primitive::<Decimal128Type>().values().iter();
                Numbers::collect(array, values.map(|value| SmallNumeric::new(*value, (*scale).into())))
            }
            DataType::Boolean => {
                Numbers::collect(array, array.as_boolean().values().iter().map(|bit| Some(i64::from(bit).into())))
            }
            DataType::Int16 => Numbers::integers::<i16>(array, array.as_primitive::<Int16Type>().values()),
            DataType::Int32 => Numbers::integers::<i32>(array, array.as_primitive::<Int32Type>().values()),
            DataType::Int64 => Numbers::integers::<i64>(array, array.as_primitive::<Int64Type>().values()),
            _ => None,
        }
    }

    fn integers<T: Copy + Into<i64>>(array: &dyn Array, values: &[T]) -> Option<Numbers> {
        Numbers::collect(array, values.iter().map(|value| Some(SmallNumeric::from(Into::<i64>::into(*value)))))
    }

    /// Takes one value for each row of an array. Returns `None` if a row that is not NULL has none.
    #[inline]
    pub fn collect(array: &dyn Array, values: impl Iterator<Item = Option<SmallNumeric>>) -> Option<Numbers> {
        let mut is_complete = true;
        let values = values.enumerate().map(|(row, value)| {
            value.unwrap_or_else(|| {
                is_complete &= array.is_null(row);
                SmallNumeric::default()
            })
        });
        let numbers = Numbers { values: values.collect(), nulls: array.nulls().cloned() };
        is_complete.then_some(numbers)
    }

    #[inline]
    pub fn is_valid(&self, row: usize) -> bool {
        self.nulls.as_ref().is_none_or(|nulls| nulls.is_valid(row))
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Option<SmallNumeric>> {
        self.values.iter().enumerate().map(|(row, value)| self.is_valid(row).then_some(*value))
    }

    /// Returns an array of packed values.
    pub fn packed(self) -> ArrayRef {
        let bytes = self.values.iter().map(|value| pack(*value)).collect::<Vec<_>>().into_flattened();
        let offsets = OffsetBuffer::from_repeated_length(PACKED_BYTES, self.values.len());
        Arc::new(BinaryArray::new(offsets, Buffer::from_vec(bytes), self.nulls))
    }
}

/// Parses up to eight characters after the sign, all at once.
#[inline(always)]
fn parse_short(bytes: &[u8], start: usize, end: usize) -> Option<SmallNumeric> {
    const EACH_BYTE: u64 = 0x0101_0101_0101_0101;
    const POINT: u64 = (b'.' ^ b'0') as u64;
    let is_negative = *bytes.get(start)? == b'-';
    let start = start + usize::from(is_negative);
    let length = Some(end.wrapping_sub(start)).filter(|length| (1..=8).contains(length))?;
    // Each byte has the value of a digit, and the last digit is in the highest byte.
    let word = (words::load(bytes, start) ^ (EACH_BYTE * u64::from(b'0'))) << (64 - 8 * length);
    // Of the valid characters, only the point has its fifth bit set. The digits before it move into its place.
    let marks = (word >> 4) & EACH_BYTE;
    let point = marks.isolate_lowest_one();
    let word = word ^ point.wrapping_mul(POINT);
    let before = point.saturating_sub(1);
    let invalid_bits = (word.wrapping_add(EACH_BYTE * (0x80 - 10)) | word) & (EACH_BYTE * 0x80);
    if invalid_bits | (word & point.wrapping_mul(0xff)) != 0 {
        return None;
    }
    let digits = ((word & before) << 8) | (word & !before);
    let pairs = digits.wrapping_mul(10).wrapping_add(digits >> 8) & 0x00ff_00ff_00ff_00ff;
    let quads = pairs.wrapping_mul(100).wrapping_add(pairs >> 16) & 0x0000_ffff_0000_ffff;
    let magnitude = i64::from(quads.wrapping_mul(10_000).wrapping_add(quads >> 32) as u32);
    SmallNumeric::new(
        i128::from(if is_negative { -magnitude } else { magnitude }),
        (point.leading_zeros() / 8 % 8) as i32,
    )
}

#[inline]
fn pack(value: SmallNumeric) -> [u8; PACKED_BYTES] {
    let mut bytes = [0; PACKED_BYTES];
    bytes[..16].copy_from_slice(&value.mantissa().to_le_bytes());
    bytes[16..18].copy_from_slice(&(value.scale() as u16).to_le_bytes());
    bytes
}

#[inline]
fn unpack(bytes: &[u8]) -> Option<SmallNumeric> {
    let [mantissa @ .., low, high, _] = <[u8; PACKED_BYTES]>::try_from(bytes).ok()?;
    SmallNumeric::new(i128::from_le_bytes(mantissa), u16::from_le_bytes([low, high]).into())
}

/// Appends the form of a computed value.
pub(crate) fn encode(value: &Numeric, out: &mut Vec<u8>) {
    match value.small() {
        Some(small) => out.extend_from_slice(&pack(small)),
        None => value.encode(out),
    }
}

/// Passes the row and the value of each element to `visit`. Unlike [`Numbers::read`], this accepts every `numeric`.
#[inline]
pub(crate) fn for_each(array: &dyn Array, mut visit: impl FnMut(usize, Option<Numeric>) -> Result<()>) -> Result<()> {
    let Some(numbers) = Numbers::read(array) else {
        return (0..array.len())
            .try_for_each(|row| visit(row, array.is_valid(row).then(|| read_one(array, row)).transpose()?));
    };
    for (row, value) in numbers.iter().enumerate() {
        visit(row, value.map(Numeric::from))?;
    }
    Ok(())
}

fn read_one(array: &dyn Array, row: usize) -> Result<Numeric> {
    match array.as_binary_opt::<i32>().map(|values| values.value(row)) {
        Some(bytes) => unpack(bytes).map_or_else(|| Numeric::decode(bytes), |small| Ok(small.into())),
        None => Numeric::parse(array.as_string::<i32>().value(row)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_texts_have_their_values() -> Result<()> {
        let parse = |text: &str| parse_short(format!("9{text}.9").as_bytes(), 1, text.len() + 1).map(Numeric::from);
        for text in ["0", "-7", "0.00", "10.50", "-0.000001", "99999999", "-123456.7", "10203040"] {
            assert_eq!(parse(text), Some(Numeric::parse(text)?));
        }
        for text in ["", "-", "NaN", "-Infinity", "1e5", "1.2.3", "1,5", " 1", "1:", "123456789"] {
            assert_eq!(parse(text), None, "{text}");
        }
        Ok(())
    }
}

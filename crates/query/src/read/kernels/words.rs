//! Represents the values of a column as 64-bit words, which grouping and sorting handle faster than Arrow's types.
//!
//! Invariant: the sequences of words of two values compare as Arrow compares the values. Those of NULL are arbitrary.

use arrow::array::{Array, AsArray};
use arrow::datatypes::{ArrowNativeType, DataType};

const SIGN: u64 = 1 << 63;
/// The bytes of a string in each word. The word's last byte counts them.
const STRING_BYTES: usize = 7;
/// The maximum number of words that are worth computing for a value.
pub(in crate::read) const MAX_WORDS: usize = 4;

/// Returns the offsets and the bytes of an array of strings.
fn strings(array: &dyn Array) -> Option<(&[i32], &[u8])> {
    let texts = array.as_string_opt::<i32>().map(|own| (own.value_offsets(), own.value_data()));
    texts.or_else(|| array.as_binary_opt::<i32>().map(|own| (own.value_offsets(), own.value_data())))
}

/// Returns the length of the longest value in an array of strings.
pub(crate) fn max_length(array: &dyn Array) -> Option<usize> {
    let (offsets, _) = strings(array)?;
    Some(offsets.iter().zip(&offsets[1..]).map(|(start, end)| end.wrapping_sub(*start)).fold(0, i32::max) as usize)
}

/// Returns the number of words that the longest value needs.
pub(in crate::read) fn count(array: &dyn Array) -> usize {
    match array.data_type() {
        DataType::Decimal128(..) => 2,
        _ => max_length(array).map_or(1, |length| length.div_ceil(STRING_BYTES).max(1)),
    }
}

/// Returns one word of each value, or `None` if the type has no such form.
pub(in crate::read) fn at(array: &dyn Array, index: usize) -> Option<Vec<u64>> {
    let signed = |value: i64| value as u64 ^ SIGN;
    Some(match array.data_type() {
        DataType::Boolean => array.as_boolean().values().iter().map(u64::from).collect(),
        DataType::Int16 => map(array, |value: i16| signed(value.into())),
        DataType::Int32 | DataType::Date32 => map(array, |value: i32| signed(value.into())),
        DataType::Int64 | DataType::Timestamp(..) | DataType::Time64(_) => map(array, signed),
        DataType::Float64 => map(array, |bits: u64| if bits < SIGN { bits | SIGN } else { !bits }),
        DataType::Decimal128(..) if index == 0 => map(array, |value: i128| signed((value >> 64) as i64)),
        DataType::Decimal128(..) => map(array, |value: i128| value as u64),
        _ => {
            let (offsets, bytes) = strings(array)?;
            let skipped = index * STRING_BYTES;
            let word = |(start, end): (&i32, &i32)| {
                let start = (*start as usize).wrapping_add(skipped);
                let length = (*end as usize).saturating_sub(start).min(STRING_BYTES);
                (load(bytes, start).swap_bytes() & !(u64::MAX >> (8 * length))) | length as u64
            };
            offsets.iter().zip(&offsets[1..]).map(word).collect()
        }
    })
}

/// Returns 1 for each NULL, and 0 for any other value.
pub(in crate::read) fn nulls(array: &dyn Array) -> Vec<u64> {
    array
        .nulls()
        .map_or_else(|| vec![0; array.len()], |nulls| nulls.iter().map(|is_valid| u64::from(!is_valid)).collect())
}

fn map<T: ArrowNativeType>(array: &dyn Array, word: impl Fn(T) -> u64) -> Vec<u64> {
    array.to_data().buffer::<T>(0)[..array.len()].iter().map(|value| word(*value)).collect()
}

/// Reads eight bytes as a little-endian integer. Bytes beyond the end are zero.
#[inline(always)]
pub(in crate::read) fn load(bytes: &[u8], start: usize) -> u64 {
    let rest = bytes.get(start..).unwrap_or_default();
    match rest.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => rest.iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte)),
    }
}

//! The functions, operators and aggregate of `bytea`.
//!
//! Invariant: within a byte, `get_bit` and `set_bit` count from the least significant bit.

use super::position;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::{Accumulator, Call};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "byteaoctetlen" (bytes: &Datum) => match bytes {
            Datum::Unread(unread) => integer(unread.bytes as usize)?,
            bytes => integer(bytes.get::<&[u8]>()?.len())?,
        };
        "bit_length(bytea)" (bytes: &[u8]) => integer(bytes.len().saturating_mul(8))?;
        "bytea_bit_count" (bytes: &[u8]) => count_ones(bytes);
        "byteacat" (left: &[u8], right: &[u8]) => concatenate(&[left, right])?;
        "bytea_substr" | "bytea_substr_no_len" (bytes: &[u8], start: i32, count: Option<i32>) =>
            &bytes[position::substring(bytes.len(), start, count)?];
        "byteaoverlay" | "byteaoverlay_no_len" (bytes: &[u8], new: &[u8], start: i32, count: Option<i32>) =>
            overlay(bytes, new, start, count)?;
        "byteapos" (bytes: &[u8], needle: &[u8]) => position::find(bytes, needle);
        "byteatrim" (bytes: &[u8], set: &[u8]) => trim_end(trim_start(bytes, set), set);
        "bytealtrim" (bytes: &[u8], set: &[u8]) => trim_start(bytes, set);
        "byteartrim" (bytes: &[u8], set: &[u8]) => trim_end(bytes, set);
        "byteaGetByte" (bytes: &[u8], index: i64) => i32::from(bytes[checked_index(index, bytes.len())?]);
        "byteaSetByte" (bytes: &[u8], index: i64, value: i32) => set_byte(bytes, index, value)?;
        "byteaGetBit" (bytes: &[u8], index: i64) => get_bit(bytes, index)?;
        "byteaSetBit" (bytes: &[u8], index: i64, value: i32) => set_bit(bytes, index, value)?;
    }
    registry.aggregate_with_nulls(&["string_agg(bytea,bytea)"], || Box::new(Concatenation(None)));
}

fn integer(length: usize) -> Result<i32> {
    i32::try_from(length).map_err(|_| position::out_of_range("integer"))
}

pub(super) fn count_ones(bytes: &[u8]) -> i64 {
    bytes.iter().map(|byte| i64::from(byte.count_ones())).sum()
}

fn concatenate(parts: &[&[u8]]) -> Result<Vec<u8>> {
    check_value_size(parts.iter().map(|part| part.len()).sum())?;
    Ok(parts.concat())
}

fn overlay(bytes: &[u8], replacement: &[u8], start: i32, count: Option<i32>) -> Result<Vec<u8>> {
    let (head, tail) = position::overlay(bytes.len(), replacement.len(), start, count)?;
    concatenate(&[&bytes[head], replacement, &bytes[tail]])
}

fn trim_start<'a>(bytes: &'a [u8], set: &[u8]) -> &'a [u8] {
    &bytes[count_leading(bytes.iter(), set)..]
}

fn trim_end<'a>(bytes: &'a [u8], set: &[u8]) -> &'a [u8] {
    &bytes[..bytes.len() - count_leading(bytes.iter().rev(), set)]
}

/// Returns the number of bytes before the first one that is not in `set`.
fn count_leading<'a>(bytes: impl Iterator<Item = &'a u8>, set: &[u8]) -> usize {
    let mut is_member = [false; 256];
    for &byte in set {
        is_member[usize::from(byte)] = true;
    }
    bytes.take_while(|&&byte| is_member[usize::from(byte)]).count()
}

fn checked_index(index: i64, count: usize) -> Result<usize> {
    usize::try_from(index).ok().filter(|index| *index < count).ok_or_else(|| {
        Error::new(ErrorKind::ArraySubscript, format!("index {index} out of valid range, 0..{}", count as i64 - 1))
    })
}

fn set_byte(bytes: &[u8], index: i64, value: i32) -> Result<Vec<u8>> {
    let index = checked_index(index, bytes.len())?;
    let mut result = bytes.to_vec();
    result[index] = value as u8;
    Ok(result)
}

fn get_bit(bytes: &[u8], index: i64) -> Result<i32> {
    let index = checked_index(index, bytes.len() * 8)?;
    Ok(i32::from((bytes[index / 8] >> (index % 8)) & 1))
}

fn set_bit(bytes: &[u8], index: i64, value: i32) -> Result<Vec<u8>> {
    let index = checked_index(index, bytes.len() * 8)?;
    let byte = bytes[index / 8];
    let mask = 1_u8 << (index % 8);
    let mut result = bytes.to_vec();
    result[index / 8] = if position::new_bit(value)? { byte | mask } else { byte & !mask };
    Ok(result)
}

/// The state of `string_agg`. Each value but the first is preceded by the separator from its own row.
struct Concatenation(Option<Vec<u8>>);

impl Accumulator for Concatenation {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let Some(value) = call.argument::<Option<&[u8]>>(0)? else { return Ok(()) };
        let separator = call.argument::<Option<&[u8]>>(1)?.filter(|_| self.0.is_some()).unwrap_or_default();
        let bytes = self.0.get_or_insert_default();
        check_value_size(bytes.len() + separator.len() + value.len())?;
        bytes.extend_from_slice(separator);
        bytes.extend_from_slice(value);
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(Datum::from(self.0.as_deref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_match_postgresql() -> Result<()> {
        assert_eq!(overlay(b"abc", b"x", 2, Some(-5))?, b"axabc");
        assert_eq!(trim_end(trim_start(b"xyaxby", b"yx"), b"yx"), b"axb");
        assert_eq!(set_byte(b"a", 0, 257)?, [1]);
        assert_eq!((get_bit(&[0, 2], 9)?, set_bit(&[0, 3], 8, 0)?), (1, vec![0, 2]));
        let message = get_bit(&[], 0).map_err(|error| error.to_string());
        assert_eq!(message, Err("index 0 out of valid range, 0..-1".to_string()));
        Ok(())
    }
}

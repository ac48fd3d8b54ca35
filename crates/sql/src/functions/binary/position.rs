//! The position arguments that the functions on `bytea` and on bit strings have in common.
//!
//! Invariant: every returned range is within the string, whose length in bytes or bits is `length`.

use atoll_model::{Error, ErrorKind, Result};
use std::ops::Range;

/// Returns the part that `substring(… FROM start FOR count)` selects.
pub(super) fn substring(length: usize, start: i32, count: Option<i32>) -> Result<Range<usize>> {
    let end = match count {
        None => length,
        Some(count) if count < 0 => return Err(negative_length()),
        Some(count) => offset(length, i64::from(start) + i64::from(count)),
    };
    Ok(offset(length, i64::from(start))..end)
}

/// Returns the parts that `overlay` keeps before and after a replacement of `replacement_length` bytes or bits.
pub(super) fn overlay(
    length: usize,
    replacement_length: usize,
    start: i32,
    count: Option<i32>,
) -> Result<(Range<usize>, Range<usize>)> {
    if start <= 0 {
        return Err(negative_length());
    }
    let count = count.or_else(|| i32::try_from(replacement_length).ok());
    let end = count.and_then(|count| start.checked_add(count)).ok_or_else(|| out_of_range("integer"))?;
    Ok((0..offset(length, i64::from(start)), offset(length, i64::from(end))..length))
}

/// Returns the position of the first occurrence of `needle`, or 0.
pub(super) fn find(haystack: &[u8], needle: &[u8]) -> i32 {
    memchr::memmem::find(haystack, needle).map_or(0, |offset| offset as i32 + 1)
}

/// Reads the last argument of `set_bit`.
pub(super) fn new_bit(value: i32) -> Result<bool> {
    match value {
        0 | 1 => Ok(value == 1),
        _ => Err(Error::invalid_value("new bit must be 0 or 1")),
    }
}

pub(in crate::functions) fn out_of_range(type_name: &str) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, format!("{type_name} out of range"))
}

/// Converts a position that counts from 1 to the nearest offset in the string.
fn offset(length: usize, position: i64) -> usize {
    usize::try_from(position - 1).unwrap_or(0).min(length)
}

pub(in crate::functions) fn negative_length() -> Error {
    Error::new(ErrorKind::Substring, "negative substring length not allowed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_outside_the_string_are_clipped() -> Result<()> {
        assert_eq!(substring(3, -1, Some(3))?, 0..1);
        assert_eq!(substring(3, 2, Some(i32::MAX))?, 1..3);
        assert_eq!(substring(3, i32::MIN, None)?, 0..3);
        assert_eq!(overlay(3, 1, 2, None)?, (0..1, 2..3));
        assert_eq!(overlay(3, 1, 2, Some(-5))?, (0..1, 0..3));
        assert!(substring(3, 1, Some(-1)).is_err() && overlay(3, 1, 3, Some(i32::MAX)).is_err());
        Ok(())
    }
}

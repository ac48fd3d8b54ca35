//! Lengths, positions and substrings.
//!
//! Invariant: SQL positions count characters from 1. A range that extends beyond the string is clipped.

use super::concat::concatenate;
use super::unpadded;
use crate::functions::binary::position::{negative_length, out_of_range};
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use atoll_model::Result;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "textlen" (text: &Datum) => match text {
            Datum::Unread(unread) => integer(unread.characters as usize)?,
            text => length(text.get()?)?,
        };
        "bpcharlen" (text: &str) => length(unpadded(text))?;
        "textoctetlen" | "bpcharoctetlen" (text: &Datum) => match text {
            Datum::Unread(unread) => integer(unread.bytes as usize)?,
            text => integer(text.get::<&str>()?.len())?,
        };
        "bit_length(text)" (text: &str) => integer(text.len().saturating_mul(8))?;
        "textpos" (text: &str, part: &str) => position(text, part)?;
        "text_substr" | "text_substr_no_len" (text: &str, start: i32, count: Option<i32>) =>
            substring(text, start, count)?;
        "textoverlay" | "textoverlay_no_len" (text: &str, new: &str, start: i32, count: Option<i32>) =>
            overlay(text, new, start, count)?;
        "text_left" (text: &str, count: i32) => left(text, count);
        "text_right" (text: &str, count: i32) => right(text, count);
    }
}

/// Converts a count of characters. A negative count is 0.
pub(super) fn non_negative(count: impl TryInto<usize>) -> usize {
    count.try_into().unwrap_or(0)
}

/// Splits a string after its first `count` characters, or at its end if it is shorter.
pub(super) fn split_after(text: &str, count: usize) -> (&str, &str) {
    text.split_at(text.char_indices().nth(count).map_or(text.len(), |(offset, _)| offset))
}

/// Splits a string before its last `count` characters, or at its start if it is shorter.
fn split_before_last(text: &str, count: usize) -> (&str, &str) {
    text.split_at(text.char_indices().rev().take(count).last().map_or(text.len(), |(offset, _)| offset))
}

fn integer(value: usize) -> Result<i32> {
    i32::try_from(value).map_err(|_| out_of_range("integer"))
}

fn length(text: &str) -> Result<i32> {
    integer(text.chars().count())
}

fn position(text: &str, part: &str) -> Result<i32> {
    integer(text.find(part).map_or(0, |offset| text[..offset].chars().count() + 1))
}

fn substring(text: &str, start: i32, count: Option<i32>) -> Result<&str> {
    let first = i64::from(start.max(1));
    let (_, rest) = split_after(text, non_negative(first - 1));
    match count {
        None => Ok(rest),
        Some(..0) => Err(negative_length()),
        Some(count) => Ok(split_after(rest, non_negative(i64::from(start) + i64::from(count) - first)).0),
    }
}

fn overlay(text: &str, new: &str, start: i32, count: Option<i32>) -> Result<String> {
    if start < 1 {
        return Err(negative_length());
    }
    let count = count.map_or_else(|| length(new), Ok)?;
    let end = start.checked_add(count).ok_or_else(|| out_of_range("integer"))?;
    concatenate(&[substring(text, 1, Some(start - 1))?, new, substring(text, end, None)?])
}

fn left(text: &str, count: i32) -> &str {
    let magnitude = non_negative(count.unsigned_abs());
    if count < 0 { split_before_last(text, magnitude).0 } else { split_after(text, magnitude).0 }
}

fn right(text: &str, count: i32) -> &str {
    // The negation wraps in PostgreSQL too, so the smallest integer removes nothing.
    if count < 0 {
        split_after(text, non_negative(count.wrapping_neg())).1
    } else {
        split_before_last(text, non_negative(count)).1
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;

    #[test]
    fn substrings_are_clipped() {
        assert_eq!(outcome(substring("aéc", 0, Some(3))), "aé");
        assert_eq!(outcome(substring("aéc", 2, Some(i32::MAX))), "éc");
        assert_eq!(outcome(substring("aéc", i32::MIN, Some(i32::MAX))), "");
        assert_eq!(outcome(substring("aéc", 1, Some(-1))), "22011");
        assert_eq!([2, 0, -1, 9, i32::MIN].map(|count| left("aéc", count)), ["aé", "", "aé", "aéc", ""]);
        assert_eq!([2, 0, -1, 9, i32::MIN].map(|count| right("aéc", count)), ["éc", "", "éc", "aéc", "aéc"]);
    }

    #[test]
    fn overlay_accepts_a_negative_count() {
        assert_eq!(outcome(overlay("abcdef", "x", 4, Some(-2))), "abcxbcdef");
        assert_eq!(outcome(overlay("abcdef", "éé", 2, None)), "aéédef");
        assert_eq!(outcome(overlay("abc", "x", 0, None)), "22011");
        assert_eq!(outcome(overlay("abc", "x", 2, Some(i32::MAX))), "22003");
    }
}

//! Reads the numeric tokens of date, time and interval input.
//!
//! Invariant: a missing number next to a separator is zero, so `12:` means `12:00`.

use super::{InputError, InputResult, require};
use crate::datetime::calendar::{Clock, MAX_OFFSET_HOURS, SECOND};
use crate::datetime::split_integer;

/// Reads a leading 64-bit integer, and returns the remaining text.
pub(super) fn read_int8(text: &str) -> InputResult<(i64, &str)> {
    let (value, rest) = split_integer(text).unwrap_or((0, text));
    Ok((i64::try_from(value).map_err(|_| InputError::FieldRange)?, rest))
}

/// Reads a leading 32-bit integer, and returns the remaining text.
pub(super) fn read_int4(text: &str) -> InputResult<(i64, &str)> {
    let (value, rest) = read_int8(text)?;
    i32::try_from(value).map(|_| (value, rest)).map_err(|_| InputError::FieldRange)
}

/// Parses what follows an integer: nothing, or a decimal point and any number of digits.
pub(super) fn parse_fraction(text: &str) -> InputResult<f64> {
    if text.is_empty() || text == "." {
        return Ok(0.0);
    }
    require(text.strip_prefix('.').is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit())))?;
    text.parse::<f64>().map_err(|_| InputError::Syntax)
}

/// Parses a fraction of a second into microseconds.
pub(super) fn parse_micros(text: &str) -> InputResult<i64> {
    Ok((parse_fraction(text)? * SECOND as f64).round_ties_even() as i64)
}

/// Parses `h:m`, `m:s.f` or `h:m:s[.f]`. If `minutes_first` is set, two fields always mean minutes and seconds. The
/// hours have no upper limit. If `lenient` is set, half a microsecond in the last form rounds up.
pub(super) fn parse_clock(text: &str, minutes_first: bool, lenient: bool) -> InputResult<Clock> {
    let (first, rest) = read_int8(text)?;
    let (second, rest) = read_int4(rest.strip_prefix(':').ok_or(InputError::Syntax)?)?;
    let clock = if let Some(rest) = rest.strip_prefix(':') {
        let (third, rest) = read_int4(rest)?;
        let mut micro = parse_micros(rest)?;
        if lenient && let Some(seventh) = rest.as_bytes().get(7) {
            micro = read_int4(&rest[1..7])?.0 + i64::from(*seventh >= b'5');
        }
        Clock { hour: first, minute: second, second: third, micro }
    } else if rest.is_empty() && !minutes_first {
        Clock { hour: first, minute: second, second: 0, micro: 0 }
    } else {
        Clock { hour: 0, minute: first, second, micro: parse_micros(rest)? }
    };
    let is_valid = clock.hour >= 0 && (0..60).contains(&clock.minute) && (0..=60).contains(&clock.second);
    if is_valid { Ok(clock) } else { Err(InputError::FieldRange) }
}

/// Parses `±h[:m[:s]]` or `±hmm` into seconds east of Greenwich.
pub fn parse_offset(text: &str) -> InputResult<i32> {
    let unsigned = text.strip_prefix(['+', '-']).ok_or(InputError::Syntax)?;
    let (mut hours, mut rest) = read_int4(unsigned).map_err(|_| InputError::OffsetRange)?;
    let mut minutes = 0;
    let mut seconds = 0;
    if rest.is_empty() && unsigned.len() > 2 {
        (hours, minutes) = (hours / 100, hours % 100);
    }
    for field in [&mut minutes, &mut seconds] {
        if let Some(digits) = rest.strip_prefix(':') {
            (*field, rest) = read_int4(digits).map_err(|_| InputError::OffsetRange)?;
        }
    }
    if !(0..=MAX_OFFSET_HOURS).contains(&hours) || !(0..60).contains(&minutes) || !(0..60).contains(&seconds) {
        return Err(InputError::OffsetRange);
    }
    require(rest.is_empty())?;
    let offset = (hours * 3600 + minutes * 60 + seconds) as i32;
    Ok(if text.starts_with('-') { -offset } else { offset })
}

//! The fast path for dates and times in the ISO format, which most input uses.
//!
//! Invariant: a result equals that of the general decoder. Unusual and invalid input yields `None`.

use super::DateTimeInput;
use crate::datetime::calendar::{CivilDate, HOUR, MAX_OFFSET_HOURS, MINUTE, SECOND};
use crate::datetime::zone::ZoneReference;

/// Parses `YYYY-MM-DD` with an optional time and offset.
#[inline]
pub(super) fn date_time(text: &str) -> Option<DateTimeInput> {
    let (&[c1, c2, y1, y2, b'-', m1, m2, b'-', d1, d2], rest) = text.as_bytes().split_first_chunk::<10>()? else {
        return None;
    };
    let year = number(c1, c2, 99)? * 100 + number(y1, y2, 99)?;
    let date = CivilDate { year, month: number(m1, m2, 12)?, day: number(d1, d2, 31)? };
    let (time, rest) = match rest {
        [] => (0, rest),
        [b' ' | b'T', rest @ ..] => time_of_day(rest)?,
        _ => return None,
    };
    let zone = if rest.is_empty() { None } else { Some(ZoneReference::Offset(offset(rest)?)) };
    (year > 0 && date.is_valid()).then(|| DateTimeInput::Finite { days: date.to_days(), time, zone })
}

/// Reads `HH:MM:SS` with up to nine fractional digits. Returns the microseconds and the remaining text.
#[inline]
pub(crate) fn time_of_day(text: &[u8]) -> Option<(i64, &[u8])> {
    let (&[h1, h2, b':', m1, m2, b':', s1, s2], rest) = text.split_first_chunk::<8>()? else { return None };
    let mut micros = number(h1, h2, 23)? * HOUR + number(m1, m2, 59)? * MINUTE + number(s1, s2, 59)? * SECOND;
    let Some(mut rest) = rest.strip_prefix(b".") else { return Some((micros, rest)) };
    for unit in [100_000, 10_000, 1000, 100, 10, 1] {
        let [digit @ b'0'..=b'9', tail @ ..] = rest else { break };
        micros += i64::from(digit - b'0') * unit;
        rest = tail;
    }
    let extra = rest.iter().take(3).take_while(|byte| byte.is_ascii_digit()).count();
    match rest[..extra] {
        // The rounding of a tie depends on the settings.
        [b'5'] | [b'5', b'0'] | [b'5', b'0', b'0'] => None,
        [b'5'..=b'9', ..] => Some((micros + 1, &rest[extra..])),
        _ => Some((micros, &rest[extra..])),
    }
}

fn offset(text: &[u8]) -> Option<i32> {
    let minutes = match *text {
        [b'Z'] | [b' ', b'U', b'T', b'C'] => 0,
        [b'+' | b'-', h1, h2] => number(h1, h2, MAX_OFFSET_HOURS)? * 60,
        [b'+' | b'-', h1, h2, b':', m1, m2] | [b'+' | b'-', h1, h2, m1, m2] => {
            number(h1, h2, MAX_OFFSET_HOURS)? * 60 + number(m1, m2, 59)?
        }
        _ => return None,
    };
    Some(minutes as i32 * if text[0] == b'-' { -60 } else { 60 })
}

#[inline]
fn number(tens: u8, ones: u8, max: i64) -> Option<i64> {
    let value = i64::from(tens & 15) * 10 + i64::from(ones & 15);
    (tens.is_ascii_digit() && ones.is_ascii_digit() && value <= max).then_some(value)
}

//! Dates, times, timestamps, intervals and time zones.
//!
//! Invariants:
//! - Days and microseconds count from 2000-01-01 in the proleptic Gregorian calendar, as they do in PostgreSQL.
//! - A zone offset is a number of seconds east of Greenwich.
//! - Arithmetic reports an overflow as 22008, even where PostgreSQL 15 wraps around.

pub mod calendar;
mod date;
pub mod input;
mod interval;
mod interval_output;
pub mod output;
mod parse;
mod precision;
mod print;
mod settings;
mod style;
mod time;
mod timestamp;
mod unit;
pub mod zone;

pub use date::Date;
pub use interval::Interval;
pub use settings::{Settings, XmlInput};
pub use style::{DateFormat, DateOrder, DateStyle, IntervalStyle};
pub use time::{Time, TimeTz};
pub use timestamp::{Timestamp, TimestampTz};
pub use zone::TimeZone;

use crate::{Error, ErrorKind, Result};

/// The modifier of a type that has none.
pub const NO_MODIFIER: i32 = -1;

/// Returns the error for a result that the named type cannot represent.
pub fn out_of_range(type_name: &str) -> Error {
    Error::new(ErrorKind::DatetimeOverflow, format!("{type_name} out of range"))
}

/// Returns the error for input text whose value the named type cannot represent.
pub fn input_out_of_range(type_name: &str, text: &str) -> Error {
    Error::new(ErrorKind::DatetimeOverflow, format!("{type_name} out of range: \"{text}\""))
}

/// Returns the error for a value that `SET` rejects.
fn invalid_setting(name: &str, text: &str) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, format!("invalid value for parameter \"{name}\": \"{text}\""))
}

/// Checks that a value in binary format has exactly `N` bytes.
fn exact_bytes<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    <[u8; N]>::try_from(bytes).map_err(|_| Error::new(ErrorKind::InvalidBinary, "incorrect binary data format"))
}

/// Returns true for ASCII white space, including the vertical tab.
pub fn is_space(c: char) -> bool {
    c.is_ascii_whitespace() || c == '\x0b'
}

/// Splits `text` before the first character that does not satisfy `predicate`.
pub fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}

/// Splits `text` after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    split_while(text, |c| c.is_ascii_digit())
}

/// Reads a leading integer with an optional sign, and returns the remaining text. The value saturates.
pub fn split_integer(text: &str) -> Option<(i128, &str)> {
    let (digits, rest) = split_digits(text.strip_prefix(['+', '-']).unwrap_or(text));
    let value = digits.bytes().fold(0_i128, |sum, digit| sum.saturating_mul(10).saturating_add((digit - b'0').into()));
    (!digits.is_empty()).then_some((if text.starts_with('-') { -value } else { value }, rest))
}

/// Removes `prefix` from `text`, ignoring the case of ASCII letters.
pub fn strip_prefix_ignore_case<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (head, rest) = text.split_at_checked(prefix.len())?;
    head.eq_ignore_ascii_case(prefix).then_some(rest)
}

//! Stores exact numerics, which no MySQL type can hold, as ASCII text that sorts like the numbers.
//!
//! | value | text |
//! |---|---|
//! | `-Infinity` | `A` |
//! | `-12.5` | `B999997:87.4~`, in which each digit is replaced by its difference from nine |
//! | `12.5` | `C000002:12.5`, which starts with the number of digits before the point |
//! | `Infinity`, `NaN` | `D`, `E` |
//!
//! Each trailing zero of the fraction becomes a trailing space, which the column's PAD SPACE collation ignores. So `1.0`
//! and `1.00` are equal, and keep their scales.
//!
//! Invariant: a value that is too long for its column is an error. The server would silently drop excess spaces, so a
//! text longer than [`INDEXED_LENGTH`] has [`LONG_PADDING`] in their place.
//!
//! An adopted table has a `DECIMAL(38,10)` column instead, whose values are read without trailing zeros.

use crate::site::predicate::Unstorable;
use atoll_model::{Error, ErrorKind, ExactType, Result, SqlType, Value};

/// The length of a column that is part of a key or an index.
pub(super) const INDEXED_LENGTH: usize = 128;

/// Stands for a trailing zero in a text that does not fit in an index.
pub(super) const LONG_PADDING: char = '!';

const SPECIAL_VALUES: [(&str, &str); 3] = [("-Infinity", "A"), ("Infinity", "D"), ("NaN", "E")];

/// The digits before and after the point in an adopted column.
const DECIMAL_DIGITS: (usize, usize) = (28, 10);

pub(super) fn is_exact_numeric(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Exact(ExactType::Numeric(_)))
}

pub(super) fn without_trailing_zeros(number: &str) -> &str {
    if number.contains('.') { number.trim_end_matches('0').trim_end_matches('.') } else { number }
}

/// Splits a finite number into its digits before and after the point.
fn digits(number: &str) -> (&str, &str) {
    let magnitude = number.trim_start_matches('-');
    magnitude.split_once('.').unwrap_or((magnitude, ""))
}

fn complement(text: &str) -> String {
    text.bytes().map(|byte| char::from(if byte.is_ascii_digit() { b'9' - (byte - b'0') } else { byte })).collect()
}

/// Encodes a number's canonical text without its scale, for comparisons.
pub(super) fn sort_key(number: &str) -> String {
    if let Some((_, code)) = SPECIAL_VALUES.iter().find(|(text, _)| *text == number) {
        return (*code).to_owned();
    }
    let magnitude = without_trailing_zeros(number.trim_start_matches('-'));
    let body = format!("{:06}:{magnitude}", digits(magnitude).0.len());
    if number.starts_with('-') { format!("B{}~", complement(&body)) } else { format!("C{body}") }
}

/// Encodes a number's canonical text for storage.
pub(super) fn encode(number: &str) -> String {
    let mut text = sort_key(number);
    let fraction = digits(number).1;
    let zeros = fraction.len() - fraction.trim_end_matches('0').len();
    let padding = if text.len() + zeros > INDEXED_LENGTH { LONG_PADDING } else { ' ' };
    text.extend(std::iter::repeat_n(padding, zeros));
    text
}

/// Returns the canonical text of an encoded number, or of a value of an adopted column.
pub(super) fn decode(stored: &str) -> Result<String> {
    if let Some((text, _)) = SPECIAL_VALUES.iter().find(|(_, code)| *code == stored) {
        return Ok((*text).to_owned());
    }
    let key = stored.trim_end_matches([' ', LONG_PADDING]);
    let mut number = match key.split_once(':') {
        Some((head, rest)) if head.starts_with('B') => format!("-{}", complement(rest.trim_end_matches('~'))),
        Some((_, rest)) => rest.to_owned(),
        None => without_trailing_zeros(key).to_owned(),
    };
    let (whole, fraction) = digits(&number);
    if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return Err(Error::new(ErrorKind::DatatypeMismatch, "site returned invalid text for a value of type numeric")
            .hint("The table may have been changed directly at the site."));
    }
    let zeros = stored.len() - key.len();
    if zeros > 0 && fraction.is_empty() {
        number.push('.');
    }
    number.extend(std::iter::repeat_n('0', zeros));
    Ok(number)
}

/// Locates a number that an adopted column cannot hold among those that it can.
pub(super) fn outside_decimal(number: &str) -> Option<Unstorable> {
    let is_negative = number.starts_with('-');
    let number = without_trailing_zeros(number);
    let (whole, fraction) = digits(number);
    if whole.len() > DECIMAL_DIGITS.0 || SPECIAL_VALUES.iter().any(|(text, _)| *text == number) {
        return Some(if is_negative { Unstorable::BelowAll } else { Unstorable::AboveAll });
    }
    let excess = fraction.len().checked_sub(DECIMAL_DIGITS.1).filter(|excess| *excess > 0)?;
    let truncated = match without_trailing_zeros(&number[..number.len() - excess]) {
        "-0" => "0",
        other => other,
    };
    let truncated = Value::exact(&ExactType::Numeric(None), truncated.to_owned());
    Some(if is_negative { Unstorable::JustBelow(truncated) } else { Unstorable::JustAbove(truncated) })
}

/// Returns the text with which a number is written to an adopted column.
pub(super) fn decimal(number: &str) -> Result<&str> {
    if outside_decimal(number).is_some() {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow").detail(
            "A column of type DECIMAL(38,10) at a MySQL site holds 28 digits before the point and 10 after it.",
        ));
    }
    Ok(without_trailing_zeros(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASCENDING: &str =
        "-Infinity -100 -12.55 -12.50 -12 -9.0 -0.1 -0.01 0.000 0.01 0.1 9 10.0 10.05 10.5 100 Infinity NaN";

    #[test]
    fn padded_text_sorts_like_numbers() -> Result<()> {
        let mut previous = String::new();
        for number in ASCENDING.split(' ') {
            assert_eq!(decode(&encode(number))?, number);
            let padded = format!("{:40}", encode(number));
            assert!(previous < padded && padded.trim_end() == sort_key(number), "{number}");
            previous = padded;
        }
        Ok(())
    }

    #[test]
    fn long_text_has_no_trailing_spaces() -> Result<()> {
        let number = format!("-1.{}", "0".repeat(INDEXED_LENGTH));
        assert!(encode(&number).ends_with(LONG_PADDING));
        assert_eq!(decode(&encode(&number))?, number);
        Ok(())
    }

    #[test]
    fn adopted_column_is_never_rounded() -> Result<()> {
        assert_eq!(decode("-10.0000000000")?, "-10");
        assert_eq!(decimal("1.500000000000")?, "1.5");
        for number in ["NaN", "-Infinity", "0.00000000001", "10000000000000000000000000000"] {
            assert!(decimal(number).is_err(), "{number}");
        }
        Ok(())
    }
}

//! The text format of integers.
//!
//! Invariant: for input that is both malformed and out of range, the error is the one that PostgreSQL finds first.

use super::error::invalid_text;
use super::excerpt;
use super::float::{is_space, split_digits, split_sign};
use crate::{Error, ErrorKind, Result};

/// Parses a `smallint`.
///
/// # Errors
/// Those of [`parse_integer`].
#[inline]
pub fn parse_i16(text: &str) -> Result<i16> {
    text.parse::<i16>().or_else(|_| parse_integer(text, "smallint"))
}

/// Parses an `integer`.
///
/// # Errors
/// Those of [`parse_integer`].
#[inline]
pub fn parse_i32(text: &str) -> Result<i32> {
    text.parse::<i32>().or_else(|_| parse_integer(text, "integer"))
}

/// Parses a `bigint`.
///
/// # Errors
/// Those of [`parse_integer`].
#[inline]
pub fn parse_i64(text: &str) -> Result<i64> {
    text.parse::<i64>().or_else(|_| parse_integer(text, "bigint"))
}

/// Parses a signed integer of the named type. Like a literal, it can have a prefix such as `0x`, and underscores.
///
/// # Errors
/// 22P02 for invalid syntax, and 22003 if the value is out of range.
pub fn parse_integer<T: TryFrom<i128>>(text: &str, type_name: &str) -> Result<T> {
    let (value, rest) = leading_integer(text, type_name, split_literal)?;
    // Before other characters, the digits are out of range only if their negation is too.
    if !rest.is_empty() && T::try_from(-value.abs()).is_ok() {
        return Err(invalid_text(type_name, text));
    }
    T::try_from(value).map_err(|_| out_of_range(text, type_name))
}

/// Parses an `oid`. Negative numbers in the range of `integer` wrap around.
///
/// # Errors
/// As [`parse_integer`].
pub fn parse_oid(text: &str) -> Result<u32> {
    let (value, "") = leading_integer(text, "oid", split_decimal)? else { return Err(invalid_text("oid", text)) };
    // PostgreSQL reduces the number to 64 bits before it checks the range.
    let value = value as i64;
    if !(i64::from(i32::MIN)..=i64::from(u32::MAX)).contains(&value) {
        return Err(out_of_range(text, "oid"));
    }
    Ok(value as u32)
}

/// Returns the number at the start of `text`, whose magnitude must fit in 64 bits, and the trimmed text after it.
fn leading_integer<'a>(text: &'a str, type_name: &str, split: fn(&str) -> Split<'_>) -> Result<(i128, &'a str)> {
    let (negative, unsigned) = split_sign(text.trim_matches(is_space));
    let Split { radix, digits, rest } = split(unsigned);
    if digits.is_empty() {
        return Err(invalid_text(type_name, text));
    }
    let mut magnitude = 0_u64;
    for digit in digits.chars().filter_map(|digit| digit.to_digit(radix)) {
        let next = magnitude.checked_mul(u64::from(radix)).and_then(|shifted| shifted.checked_add(u64::from(digit)));
        magnitude = next.ok_or_else(|| out_of_range(text, type_name))?;
    }
    let magnitude = i128::from(magnitude);
    Ok((if negative { -magnitude } else { magnitude }, rest))
}

/// A text that is split after its leading digits.
struct Split<'a> {
    radix: u32,
    /// The digits, with any underscores between them.
    digits: &'a str,
    rest: &'a str,
}

fn split_decimal(text: &str) -> Split<'_> {
    let (digits, rest) = split_digits(text);
    Split { radix: 10, digits, rest }
}

/// An underscore must precede a digit, and must follow a digit or the prefix.
fn split_literal(text: &str) -> Split<'_> {
    let (radix, number) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &text[2..]),
        [b'0', b'o' | b'O', ..] => (8, &text[2..]),
        [b'0', b'b' | b'B', ..] => (2, &text[2..]),
        [b'_', ..] => return split_decimal(text),
        _ => (10, text),
    };
    let bytes = number.as_bytes();
    let is_digit = |at: usize| bytes.get(at).is_some_and(|byte| char::from(*byte).is_digit(radix));
    let length = (0..bytes.len()).take_while(|&at| is_digit(at) || (bytes[at] == b'_' && is_digit(at + 1))).count();
    let (digits, rest) = number.split_at(length);
    Split { radix, digits, rest }
}

fn out_of_range(text: &str, type_name: &str) -> Error {
    Error::new(
        ErrorKind::NumericOutOfRange,
        format!("value \"{}\" is out of range for type {type_name}", excerpt(text)),
    )
}

/// Writes an integer.
#[inline]
pub fn write_int<I: itoa::Integer>(value: I, out: &mut Vec<u8>) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::super::{parse_f32, parse_f64, write_f32, write_f64};
    use super::*;
    use crate::text::error::utf8;
    use proptest::prelude::*;

    fn f64_text(v: f64) -> String {
        let mut out = Vec::new();
        write_f64(v, &mut out);
        utf8(out)
    }
    fn f32_text(v: f32) -> String {
        let mut out = Vec::new();
        write_f32(v, &mut out);
        utf8(out)
    }

    #[test]
    fn integers() {
        assert_eq!(parse_i16(" -32768 ").ok(), Some(i16::MIN));
        assert_eq!(parse_i32("+2147483647").ok(), Some(i32::MAX));
        assert_eq!(parse_i32("-2147483648").ok(), Some(i32::MIN));
        assert_eq!(parse_i64("-9223372036854775808").ok(), Some(i64::MIN));
        let err = parse_i32("2147483648").map_err(|e| (e.kind(), e.message().to_string()));
        assert_eq!(
            err,
            Err((ErrorKind::NumericOutOfRange, "value \"2147483648\" is out of range for type integer".into()))
        );
        for (text, expected) in [("0x1f", 31), (" -0X8000 ", i16::MIN), ("0o_17", 15), ("+0b101", 5), ("1_000", 1000)] {
            assert_eq!(parse_i16(text).ok(), Some(expected), "{text}");
        }
        assert_eq!(parse_i16("0x8000").map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange));
        for bad in ["", "-", "1 2", "1.0", "0x", "0x1f_", "0b2", "_1", "1__0", "１"] {
            assert_eq!(parse_i64(bad).map_err(|e| e.kind()), Err(ErrorKind::InvalidText), "{bad}");
        }
    }

    #[test]
    fn canonical_floats_keep_their_stored_digits() {
        assert_eq!(f64_text(1e23), "1e+23");
        assert_eq!(f32_text(f32::from_bits(0x15ae_43fd)), "7.0385307e-26");
    }

    /// The right-hand sides were printed by PostgreSQL 15.
    #[test]
    fn floats_print_as_postgres_does() {
        for (v, expected) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (0.1, "0.1"),
            (100.0, "100"),
            (1234.5678, "1234.5678"),
            (1e14, "100000000000000"),
            (1e15, "1e+15"),
            (123456789012345.6, "123456789012345.6"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (1.5e-7, "1.5e-07"),
            (1.7976931348623157e308, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "Infinity"),
            (f64::NEG_INFINITY, "-Infinity"),
        ] {
            assert_eq!(f64_text(v), expected);
        }
        for (v, expected) in [
            (1e5f32, "100000"),
            (1e6, "1e+06"),
            (3.4028235e38, "3.4028235e+38"),
            (0.1, "0.1"),
            (-0.0, "-0"),
            (1e-45, "1e-45"),
            // Exactly halfway between two eight-digit numbers. PostgreSQL picks the even one.
            (f32::from_bits(0x482c_4228), "176392.62"),
            (102_056_384.0, "1.02056384e+08"),
        ] {
            assert_eq!(f32_text(v), expected);
        }
    }

    #[test]
    fn float_range() {
        assert_eq!(parse_f64(" 1e3 ").ok(), Some(1000.0));
        assert_eq!(parse_f64("-infinity").ok(), Some(f64::NEG_INFINITY));
        for text in ["1e400", "-1e400", "1e-400"] {
            assert_eq!(parse_f64(text).map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange), "{text}");
        }
        assert_eq!(parse_f32("1e39").map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange));
        assert_eq!(parse_f64("0e-999").ok(), Some(0.0));
        assert_eq!(parse_f64("abc").map_err(|e| e.kind()), Err(ErrorKind::InvalidText));
    }

    proptest! {
        #[test]
        fn floats_round_trip(bits: u64, bits32: u32) {
            let v = f64::from_bits(bits);
            prop_assert!(v.is_nan() || parse_f64(&f64_text(v)).ok().map(f64::to_bits) == Some(bits));
            let v = f32::from_bits(bits32);
            prop_assert!(v.is_nan() || parse_f32(&f32_text(v)).ok().map(f32::to_bits) == Some(bits32));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}", digits in "[-+]?[0-9]{0,60}[.]?[0-9]{0,60}(e[-+]?[0-9]{1,12})?") {
            for t in [&text, &digits] {
                let _ = (parse_i16(t), parse_i64(t), parse_f32(t), parse_f64(t));
            }
        }
    }
}

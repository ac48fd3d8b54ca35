//! The text format, precision and scale of `numeric`.
//!
//! Invariant: a value is an `i128` of at most 38 digits with a scale. Rounding is half away from zero.

use super::decimal::{NumericLiteral, write_decimal};
use crate::types::UNCONSTRAINED_SCALE;
use crate::{Error, ErrorKind, Result};

/// The number of decimal digits that always fit in an `i128`. This is also Arrow's limit.
const MAX_DIGITS: u32 = 38;

/// Parses a `numeric`, rounding half away from zero. Returns the unscaled value and the scale, which is the declared
/// one or [`UNCONSTRAINED_SCALE`].
///
/// # Errors
/// 22P02 for invalid syntax, 22003 if the value exceeds the precision (at most 38 digits), and 0A000 for NaN and
/// infinities.
pub fn parse_numeric(text: &str, limits: Option<(u8, i8)>) -> Result<(i128, i8)> {
    let scale = limits.map_or(UNCONSTRAINED_SCALE, |(_, s)| s);
    let NumericLiteral::Finite { negative, integer, fraction, exponent } = NumericLiteral::parse(text)? else {
        return Err(
            Error::unsupported(format!("numeric cannot hold {}", text.trim_ascii())).hint("Use double precision.")
        );
    };
    // The digits that fit, the number of those that do not, and the first of the latter, which decides the rounding.
    let mut mantissa = 0_u128;
    let mut dropped = 0_i64;
    let mut next = None;
    for digit in integer.bytes().chain(fraction.bytes()) {
        if mantissa < const { 10_u128.pow(MAX_DIGITS - 1) } {
            mantissa = mantissa * 10 + u128::from(digit - b'0');
        } else {
            next = next.or(Some(digit));
            dropped += 1;
        }
    }
    let overflow = || overflow(limits);
    let shift = i64::from(scale) + exponent + dropped - fraction.len() as i64;
    let magnitude = if mantissa == 0 {
        0
    } else if shift > 0 {
        let factor = u32::try_from(shift).ok().and_then(|s| 10u128.checked_pow(s)).ok_or_else(overflow)?;
        mantissa.checked_mul(factor).ok_or_else(overflow)?
    } else if shift == 0 {
        mantissa + u128::from(next.is_some_and(|d| d >= b'5'))
    } else {
        match u32::try_from(-shift).ok().and_then(|s| 10u128.checked_pow(s)) {
            Some(factor) => mantissa / factor + u128::from(mantissa % factor >= factor / 2),
            None => 0,
        }
    };
    let value = i128::try_from(magnitude).map_err(|_| overflow())?;
    if !fits_precision(value, limits.map_or(MAX_DIGITS as u8, |(p, _)| p)) {
        return Err(overflow());
    }
    Ok((if negative { -value } else { value }, scale))
}

/// Parses a `numeric` with all its digits, rounding only beyond 38. The scale is [`UNCONSTRAINED_SCALE`] if that
/// represents the number exactly.
///
/// # Errors
/// As [`parse_numeric`].
pub fn parse_numeric_exact(text: &str) -> Result<(i128, i8)> {
    let at_scale = |scale: i8| parse_numeric(text, Some((MAX_DIGITS as u8, scale)));
    // Count the digits before the decimal point. Rounding may have carried the integer part up to a power of ten, so
    // subtract one before counting. If that leaves too few digits for the integer part, retry with a smaller scale.
    let whole = at_scale(0)?.0.unsigned_abs().saturating_sub(1);
    let max_scale = (MAX_DIGITS - whole.checked_ilog10().map_or(0, |log| log + 1)) as i8;
    let (mut unscaled, mut scale) = at_scale(max_scale).or_else(|_| at_scale(max_scale - 1))?;
    while scale > UNCONSTRAINED_SCALE && unscaled % 10 == 0 {
        (unscaled, scale) = (unscaled / 10, scale - 1);
    }
    Ok((unscaled, scale))
}

/// Like [`parse_numeric_exact`], with the scale that the text has, as far as 38 digits allow. `1.50` has the scale 2.
///
/// # Errors
/// As [`parse_numeric`].
pub fn parse_numeric_as_written(text: &str) -> Result<(i128, i8)> {
    let exact = parse_numeric_exact(text)?;
    let NumericLiteral::Finite { fraction, exponent, .. } = NumericLiteral::parse(text)? else { return Ok(exact) };
    Ok(with_scale(exact, fraction.len() as i64 - exponent))
}

/// Adds or removes trailing zeros to give a number the scale `wanted`. Returns the number unchanged if that would lose
/// digits or need more than 38.
pub fn with_scale((unscaled, scale): (i128, i8), wanted: i64) -> (i128, i8) {
    let wanted = wanted.clamp(0, MAX_DIGITS.into()) as i8;
    rescale(unscaled, scale, wanted)
        .filter(|scaled| fits_precision(*scaled, MAX_DIGITS as u8) && rescale(*scaled, wanted, scale) == Some(unscaled))
        .map_or((unscaled, scale), |scaled| (scaled, wanted))
}

fn overflow(limits: Option<(u8, i8)>) -> Error {
    let error = Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow");
    match limits {
        Some((p, s)) => {
            let whole = i32::from(p) - i32::from(s);
            let limit = if whole == 0 { "1".to_string() } else { format!("10^{whole}") };
            error.detail(format!(
                "A field with precision {p}, scale {s} must round to an absolute value less than {limit}."
            ))
        }
        None => error.detail(format!(
            "A numeric without a declared precision holds {} digits, {UNCONSTRAINED_SCALE} of them after the \
decimal point.",
            MAX_DIGITS
        )),
    }
}

/// Returns true if `unscaled` has at most `precision` digits.
pub fn fits_precision(unscaled: i128, precision: u8) -> bool {
    match 10u128.checked_pow(u32::from(precision)) {
        Some(limit) => unscaled.unsigned_abs() < limit,
        None => true,
    }
}

/// Converts a number to another scale, rounding half away from zero. Returns `None` on overflow.
pub fn rescale(unscaled: i128, from: i8, to: i8) -> Option<i128> {
    let shift = i32::from(to) - i32::from(from);
    if shift >= 0 {
        return unscaled.checked_mul(10i128.checked_pow(shift.unsigned_abs())?);
    }
    let Some(factor) = 10u128.checked_pow(shift.unsigned_abs()) else { return Some(0) };
    let magnitude = unscaled.unsigned_abs();
    // After dividing by at least ten, the magnitude fits in an `i128`.
    let rounded = (magnitude / factor + u128::from(magnitude % factor >= factor / 2)) as i128;
    Some(if unscaled < 0 { -rounded } else { rounded })
}

/// Writes a `numeric` with exactly `digits` fractional digits, or without trailing zeros if `digits` is `None`.
pub fn write_numeric(unscaled: i128, scale: i8, digits: Option<i8>, out: &mut Vec<u8>) {
    if let Some(digits) = digits
        && digits < scale
        && let Some(rounded) = rescale(unscaled, scale, digits)
    {
        return write_numeric(rounded, digits, Some(digits), out);
    }
    let mut buffer = itoa::Buffer::new();
    let mut text = buffer.format(unscaled.unsigned_abs());
    let mut scale = i64::from(scale);
    if digits.is_none() {
        let length = text.bytes().rposition(|digit| digit != b'0').map_or(0, |last| last + 1);
        scale = if unscaled == 0 { 0 } else { scale - (text.len() - length) as i64 };
        text = &text[..length];
    }
    write_decimal(unscaled < 0, text, scale, digits.map_or(scale, i64::from), out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::error::utf8;
    use proptest::prelude::*;

    fn numeric(text: &str, limits: Option<(u8, i8)>) -> Result<String, ErrorKind> {
        let (v, s) = parse_numeric(text, limits).map_err(|e| e.kind())?;
        let mut out = Vec::new();
        write_numeric(v, s, limits.map(|(_, s)| s), &mut out);
        Ok(utf8(out))
    }

    #[test]
    fn numerics() {
        for (text, limits, expected) in [
            ("12.50", None, "12.5"),
            ("12.50", Some((10, 2)), "12.50"),
            ("-0.005", Some((10, 2)), "-0.01"),
            ("0.004999", Some((10, 2)), "0.00"),
            ("1e3", Some((10, 2)), "1000.00"),
            ("1.5e-3", None, "0.0015"),
            (".5", None, "0.5"),
            ("5.", None, "5"),
            ("-1200", None, "-1200"),
            ("12", Some((3, -2)), "0"),
            ("0", Some((5, 0)), "0"),
            ("-7", Some((5, 0)), "-7"),
            ("12345", Some((3, -2)), "12300"),
            ("0.00000000005", None, "0.0000000001"),
            ("99999999999999999999999999999999999999", Some((38, 0)), "99999999999999999999999999999999999999"),
            ("0e999999999999", None, "0"),
            ("1e-999999999999", None, "0"),
            ("0.000000000000000000000000000000000000000000000000001", Some((38, 2)), "0.00"),
        ] {
            assert_eq!(numeric(text, limits).as_deref(), Ok(expected), "{text}");
        }
        for (text, limits, expected) in [
            ("1000", Some((3, 0)), ErrorKind::NumericOutOfRange),
            ("999.995", Some((5, 2)), ErrorKind::NumericOutOfRange),
            ("100000000000000000000000000000000000000", Some((38, 0)), ErrorKind::NumericOutOfRange),
            ("1e40", None, ErrorKind::NumericOutOfRange),
            ("", None, ErrorKind::InvalidText),
            (".", None, ErrorKind::InvalidText),
            ("1e", None, ErrorKind::InvalidText),
            ("1.2.3", None, ErrorKind::InvalidText),
            ("NaN", None, ErrorKind::NotSupported),
        ] {
            assert_eq!(numeric(text, limits), Err(expected), "{text}");
        }
    }

    #[test]
    fn numerics_keep_the_written_scale() {
        let large = format!("1{}.000", "0".repeat(36));
        for (text, expected) in [
            ("42", (42, 0)),
            (" -1.50 ", (-150, 2)),
            ("0.000", (0, 3)),
            ("1.20e-3", (120, 5)),
            ("1.5E+3", (1500, 0)),
            ("1.000000000000", (10i128.pow(12), 12)),
            (large.as_str(), (10i128.pow(37), 1)),
        ] {
            assert_eq!(parse_numeric_as_written(text).ok(), Some(expected), "{text}");
        }
        assert_eq!(with_scale((125, 2), 1), (125, 2));
    }

    #[test]
    fn exact_numerics_keep_their_digits() {
        let nines = "9".repeat(38);
        for (text, expected) in [
            ("0", (0, 10)),
            ("1", (10i128.pow(10), 10)),
            ("-12.5", (-125 * 10i128.pow(9), 10)),
            ("0.123456789012345678", (123_456_789_012_345_678, 18)),
            ("1e-30", (1, 30)),
            (nines.as_str(), (10i128.pow(38) - 1, 0)),
            (format!("0.{nines}").as_str(), (10i128.pow(38) - 1, 38)),
            (format!("0.{nines}9").as_str(), (10i128.pow(10), 10)),
        ] {
            assert_eq!(parse_numeric_exact(text).ok(), Some(expected), "{text}");
        }
        assert_eq!(parse_numeric_exact("1e38").map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange));
    }

    #[test]
    fn rescaling_rounds_half_away_from_zero() {
        assert_eq!(rescale(125, 2, 1), Some(13));
        assert_eq!(rescale(-125, 2, 1), Some(-13));
        assert_eq!(rescale(-124, 2, 1), Some(-12));
        assert_eq!(rescale(5, 0, 3), Some(5000));
        assert_eq!(rescale(i128::MAX, 0, 1), None);
        assert_eq!(rescale(i128::MIN, 38, -38), Some(0));
    }

    proptest! {
        #[test]
        fn numerics_round_trip(v in -(10i128.pow(38) - 1)..10i128.pow(38), s in 0i8..=38) {
            let mut out = Vec::new();
            write_numeric(v, s, Some(s), &mut out);
            prop_assert_eq!(parse_numeric(&utf8(out), Some((38, s))).ok(), Some((v, s)));
            let mut out = Vec::new();
            write_numeric(v, s, None, &mut out);
            prop_assert_eq!(parse_numeric(&utf8(out), Some((38, s))).ok(), Some((v, s)));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}", digits in "[-+]?[0-9]{0,60}[.]?[0-9]{0,60}(e[-+]?[0-9]{1,12})?") {
            for t in [&text, &digits] {
                for limits in [None, Some((38, 38)), Some((38, 0)), Some((1, 1)), Some((3, -4))] {
                    let _ = parse_numeric(t, limits);
                }
            }
        }
    }
}

//! The text format of `numeric`.
//!
//! Invariant: parsing the output restores both the value and its scale.

use super::decimal::Decimal;
use super::digits::Digits;
use super::{Numeric, Repr, assemble, overflow};
use crate::types::float;
use atoll_model::Result;
use atoll_model::text::{NumericLiteral, write_decimal};
use std::fmt;

/// An exponent of this magnitude is an overflow even if the digits are zero.
const EXPONENT_LIMIT: i64 = (1 << 30) - 1;

/// The length up to which the digits of a text fit in an `i64`.
const MAX_SHORT_LENGTH: usize = 18;

/// The length from which a run of zeros is copied. Appending thousands of them one by one is slow.
const MIN_COPIED_ZEROS: i64 = 64;

/// The powers of ten that an `f64` represents exactly.
static EXACT_POWERS_OF_TEN: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19, 1e20,
    1e21, 1e22,
];

/// Parses a short number without spaces or an exponent, such as most stored values.
fn parse_short(text: &str) -> Option<Numeric> {
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    (1..=MAX_SHORT_LENGTH).contains(&unsigned.len()).then_some(())?;
    let mut magnitude = 0_i64;
    let mut scale = None;
    for (position, byte) in unsigned.bytes().enumerate() {
        match byte {
            b'0'..=b'9' => magnitude = magnitude * 10 + i64::from(byte - b'0'),
            b'.' if position > 0 && scale.is_none() => scale = Some(unsigned.len() - position - 1),
            _ => return None,
        }
    }
    let mantissa = if unsigned.len() < text.len() { -magnitude } else { magnitude };
    Numeric::inline(mantissa.into(), scale.unwrap_or(0) as i32)
}

pub(super) fn parse(text: &str) -> Result<Numeric> {
    if let Some(value) = parse_short(text) {
        return Ok(value);
    }
    let (negative, integer, fraction, exponent) = match NumericLiteral::parse(text)? {
        NumericLiteral::Finite { negative, integer, fraction, exponent } => (negative, integer, fraction, exponent),
        NumericLiteral::Infinity { negative } => return Ok(Numeric::infinity(negative)),
        NumericLiteral::NaN => return Ok(Numeric::nan()),
    };
    if exponent.abs() >= EXPONENT_LIMIT {
        return Err(overflow());
    }
    let exponent = exponent - fraction.len() as i64;
    let digits = integer.bytes().chain(fraction.bytes()).map(|digit| digit - b'0');
    assemble(negative, digits, exponent, (-exponent).max(0))
}

/// Converts a float by way of its first `precision` significant digits.
pub(super) fn from_float(value: f64, precision: usize) -> Result<Numeric> {
    if value == 0.0 || !value.is_finite() {
        return Ok(Numeric::from_class(value));
    }
    let rounded = float::DecimalForm::rounded(value.abs(), precision).trimmed();
    let exponent = i64::from(rounded.exponent);
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(rounded.digits).bytes().map(|digit| digit - b'0');
    assemble(value < 0.0, digits, exponent, (-exponent).max(0))
}

/// Formats the absolute value as `d.ddde+xx`. As in PostgreSQL, a significand that rounds to 10 is not normalized.
pub(super) fn scientific(value: Decimal, decimals: i32) -> String {
    let exponent = value.with_digits(|digits| digits.exponent());
    let significand = Decimal::new(value.mantissa, value.scale + exponent);
    let rounded = significand.round(decimals.min(significand.scale));
    let mut out = String::new();
    rounded.with_digits(|digits| write_decimal(false, digits.text, digits.scale.into(), decimals.into(), &mut out));
    format!("{out}e{exponent:+03}")
}

fn write_finite(negative: bool, digits: Digits<'_>, decimals: i64, out: &mut String) {
    let trailing_zeros = decimals - i64::from(digits.scale);
    let leading_zeros = i64::from(digits.scale) - digits.text.len() as i64;
    if leading_zeros.max(trailing_zeros) < MIN_COPIED_ZEROS {
        return write_decimal(negative, digits.text, digits.scale.into(), decimals, out);
    }
    let zeros = |count: i64| "0".repeat(count.max(0) as usize);
    let padded = zeros(leading_zeros) + digits.text + zeros(trailing_zeros).as_str();
    write_decimal(negative, &padded, decimals, decimals, out);
}

impl Numeric {
    /// Casts from `double precision`, which keeps 15 significant digits. Every float is in range.
    pub fn from_f64(value: f64) -> Result<Numeric> {
        from_float(value, 15)
    }

    /// Casts from `real`, which keeps 6 significant digits. Every float is in range.
    pub fn from_f32(value: f32) -> Result<Numeric> {
        from_float(f64::from(value), 6)
    }

    /// Parses the text format.
    ///
    /// # Errors
    /// 22P02 for invalid syntax, and 22003 if the value has too many digits.
    pub fn parse(text: &str) -> Result<Numeric> {
        parse(text)
    }

    /// Appends the text format.
    pub fn write(&self, out: &mut String) {
        match self.0 {
            Repr::NaN => out.push_str("NaN"),
            Repr::Infinity { negative } => out.push_str(if negative { "-Infinity" } else { "Infinity" }),
            _ => self.with_digits(|digits| write_finite(self.is_negative(), digits, self.scale().into(), out)),
        }
    }

    /// Returns the length of the text format of a finite number.
    pub(crate) fn text_size(&self) -> usize {
        let integer_digits = self.with_digits(|digits| digits.exponent().max(0)) as usize + 1;
        let scale = usize::from(self.scale());
        usize::from(self.is_negative()) + integer_digits + usize::from(scale > 0) + scale
    }

    /// Returns the absolute value of a finite number in scientific notation, with the given number of decimals.
    pub(crate) fn to_scientific(&self, decimals: i32) -> Option<String> {
        self.decimal().map(|value| scientific(value, decimals))
    }

    /// Casts to `double precision`.
    ///
    /// # Errors
    /// 22003 for overflow or underflow.
    #[inline]
    pub fn to_f64(&self) -> Result<f64> {
        // One division of two exactly represented numbers is correctly rounded.
        if let Some((mantissa, scale)) = self.inline_parts()
            && mantissa.unsigned_abs() < (1 << f64::MANTISSA_DIGITS)
            && let Some(divisor) = EXACT_POWERS_OF_TEN.get(scale as usize)
        {
            return Ok(mantissa as i64 as f64 / divisor);
        }
        float::parse_f64(&self.to_string())
    }

    /// Casts to `real`, with the errors of [`Numeric::to_f64`].
    pub fn to_f32(&self) -> Result<f32> {
        float::parse_f32(&self.to_string())
    }
}

impl fmt::Display for Numeric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}

impl fmt::Debug for Numeric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

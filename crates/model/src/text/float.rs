//! The text format of `real` and `double precision`.
//!
//! Invariant: results have PostgreSQL's digits. Canonical text differs from them in rare cases and must never change,
//! because stored arrays, digests and the keys of Kafka records contain it.

use super::error::invalid_text;
use super::excerpt;
use crate::{Error, ErrorKind, Result, Sink};
use num_bigint::BigUint;
use num_traits::Float;
use std::fmt::{self, LowerExp};
use std::io::Write;
use std::iter::repeat_n;
use std::str::FromStr;

/// Appends a `double precision`. If `extra_digits` is positive, the output is the shortest that identifies the value.
/// Otherwise it is rounded to `15 + extra_digits` significant digits.
pub fn write_f64(value: f64, extra_digits: i32, out: &mut impl Sink) {
    write_float(value, 15, extra_digits, DecimalForm::shortest, out);
}

/// Appends a `real` like [`write_f64`], with 6 digits instead of 15.
pub fn write_f32(value: f32, extra_digits: i32, out: &mut impl Sink) {
    write_float(value, 6, extra_digits, DecimalForm::shortest, out);
}

/// Appends the canonical text of a `double precision`. It has the standard library's digits, such as `1e+23`.
pub fn write_canonical_f64(value: f64, out: &mut Vec<u8>) {
    write_float(value, 15, 1, |value: f64| DecimalForm::read(format_args!("{value:e}")), out);
}

/// Appends the canonical text of a `real`. It identifies the value even if it is first read as a `double precision`.
pub fn write_canonical_f32(value: f32, out: &mut Vec<u8>) {
    let shortest = |value: f32| {
        let midpoints = [value.next_down(), value.next_up()].map(|next| f64::from(value).midpoint(next.into()));
        let mut form = DecimalForm::shortest(value);
        for precision in form.digits.ilog10() as usize + 2..=9 {
            if !format!("{}e{}", form.digits, form.exponent).parse::<f64>().is_ok_and(|read| midpoints.contains(&read))
            {
                break;
            }
            form = DecimalForm::rounded(value, precision);
        }
        form
    };
    write_float(value, 6, 1, shortest, out);
}

fn write_float<T: Float + LowerExp>(
    value: T,
    digits: i32,
    extra_digits: i32,
    shortest: impl FnOnce(T) -> DecimalForm,
    out: &mut impl Sink,
) {
    if value.is_nan() {
        return out.push_str("NaN");
    }
    if value.is_sign_negative() {
        out.push('-');
    }
    if value.is_infinite() {
        out.push_str("Infinity");
    } else if value == T::zero() {
        out.push('0');
    } else if extra_digits > 0 {
        DecimalForm::short(value.abs(), digits).unwrap_or_else(|| shortest(value.abs())).write(digits, out);
    } else {
        let precision = (digits + extra_digits).max(1);
        DecimalForm::rounded(value.abs(), precision as usize).trimmed().write(precision, out);
    }
}

/// The positive number `digits * 10^exponent`.
#[derive(Clone, Copy)]
pub struct DecimalForm {
    /// The significant digits.
    pub digits: u64,
    /// The power of ten.
    pub exponent: i32,
}

impl DecimalForm {
    /// Rounds a positive, finite float to `precision` significant digits, which must be from 1 to 17.
    pub fn rounded(value: impl LowerExp, precision: usize) -> DecimalForm {
        DecimalForm::read(format_args!("{:.*e}", precision - 1, value))
    }

    /// The fast path for a value with at most four decimals. No other number of `precision` digits rounds to it.
    fn short<T: Float>(value: T, precision: i32) -> Option<DecimalForm> {
        let factor: T = num_traits::cast(10_000_u32)?;
        let scaled = (value * factor).round();
        let digits = scaled.to_u64().filter(|digits| *digits < 10_u64.pow(precision.unsigned_abs()))?;
        (scaled / factor == value).then(|| DecimalForm { digits, exponent: -4 }.trimmed())
    }

    /// Returns the shortest number that is strictly closer to `value` than to its neighbors.
    ///
    /// The standard library differs in two rare cases. It accepts the midpoint between two floats, and it rounds up
    /// instead of to even if two candidates are equally close.
    fn shortest<T: Float + LowerExp + FromStr>(value: T) -> DecimalForm {
        let mut form = DecimalForm::read(format_args!("{value:e}"));
        let (mantissa, exponent, _) = value.integer_decode();
        let exponent = i32::from(exponent);
        for precision in form.digits.ilog10() as usize + 2..=17 {
            if !form.equals(2 * mantissa - 1, exponent - 1) && !form.equals(2 * mantissa + 1, exponent - 1) {
                break;
            }
            form = DecimalForm::rounded(value, precision);
        }
        let lower = form.digits - 1;
        let halfway = DecimalForm { digits: 10 * lower + 5, exponent: form.exponent - 1 };
        if lower.is_multiple_of(2)
            && halfway.equals(mantissa, exponent)
            && format!("{lower}e{}", form.exponent).parse::<T>().is_ok_and(|parsed| parsed == value)
        {
            form.digits = lower;
        }
        form.trimmed()
    }

    /// Reads the output of `{:e}`.
    fn read(scientific: fmt::Arguments<'_>) -> DecimalForm {
        let mut buffer = [0u8; 32];
        (&mut buffer[..]).write_fmt(scientific).expect("a float with 17 digits takes at most 24 bytes");
        let mut parts = buffer.split(|byte| *byte == b'e');
        let significand = parts.next().unwrap_or_default();
        let exponent = parts.next().unwrap_or_default();
        let number = |text: &[u8]| {
            text.iter().filter(|byte| byte.is_ascii_digit()).fold(0u64, |sum, byte| sum * 10 + u64::from(byte - b'0'))
        };
        let sign = if exponent.starts_with(b"-") { -1 } else { 1 };
        let decimals = significand.len().saturating_sub(2) as i32;
        DecimalForm { digits: number(significand), exponent: sign * number(exponent) as i32 - decimals }
    }

    /// Returns true if the number is exactly `mantissa * 2^exponent`, which must be positive.
    fn equals(self, mantissa: u64, exponent: i32) -> bool {
        let own_twos = self.digits.trailing_zeros();
        let other_twos = mantissa.trailing_zeros();
        if own_twos as i32 + self.exponent != other_twos as i32 + exponent {
            return false;
        }
        let own = self.digits >> own_twos;
        let other = mantissa >> other_twos;
        let (factor, product) = if self.exponent >= 0 { (own, other) } else { (other, own) };
        5u64.checked_pow(self.exponent.unsigned_abs()).and_then(|fives| fives.checked_mul(factor)) == Some(product)
    }

    /// Removes trailing zeros from the digits.
    pub fn trimmed(mut self) -> DecimalForm {
        while self.digits > 0 && self.digits.is_multiple_of(10) {
            self = DecimalForm { digits: self.digits / 10, exponent: self.exponent + 1 };
        }
        self
    }

    /// Uses the layout of C's `%g`: plain notation from `1e-4` up to `10^limit`, and otherwise an exponent.
    fn write(self, limit: i32, out: &mut impl Sink) {
        let mut buffer = itoa::Buffer::new();
        let text = buffer.format(self.digits);
        let leading = self.exponent + text.len() as i32 - 1;
        if !(-4..limit).contains(&leading) {
            let (first, rest) = text.split_at(1);
            let point = if rest.is_empty() { "" } else { "." };
            out.push_all([first, point, rest, if leading < 0 { "e-" } else { "e+" }]);
            out.push_all([if leading.abs() < 10 { "0" } else { "" }, itoa::Buffer::new().format(leading.abs())]);
        } else if leading < 0 {
            out.push_str("0.");
            out.push_all(repeat_n("0", (-leading - 1) as usize));
            out.push_str(text);
        } else if self.exponent >= 0 {
            out.push_str(text);
            out.push_all(repeat_n("0", self.exponent as usize));
        } else {
            let (integer, fraction) = text.split_at(leading as usize + 1);
            out.push_all([integer, ".", fraction]);
        }
    }
}

/// Parses a `double precision` in any form that C's `strtod` accepts.
///
/// # Errors
/// 22P02 for invalid syntax, and 22003 for overflow or underflow.
pub fn parse_f64(text: &str) -> Result<f64> {
    parse_float(text, "double precision", false)
}

/// Parses a `real`.
///
/// # Errors
/// As [`parse_f64`].
pub fn parse_f32(text: &str) -> Result<f32> {
    parse_float(text, "real", true)
}

/// `quotes_all` selects whether a range error quotes the whole input or only the number.
fn parse_float<T: Float + FromStr>(text: &str, type_name: &str, quotes_all: bool) -> Result<T> {
    if let Ok(value) = text.parse::<T>()
        && value.is_normal()
    {
        return Ok(value);
    }
    let invalid = || invalid_text(type_name, text);
    let trimmed = text.trim_matches(is_space);
    let (negative, unsigned) = split_sign(trimmed);
    let signed = |value: T| if negative { -value } else { value };
    let Some(literal) = Literal::scan(unsigned) else {
        return parse_special(unsigned).map(signed).ok_or_else(invalid);
    };
    let number = &trimmed[..trimmed.len() - literal.rest.len()];
    let value =
        if literal.is_hexadecimal { literal.to_decimal().parse::<T>().map(signed) } else { number.parse::<T>() };
    let value = value.map_err(|_| invalid())?;
    if value.is_infinite() || (value == T::zero() && literal.digits().any(|digit| digit != '0')) {
        let quoted = excerpt(if quotes_all { text } else { number });
        return Err(Error::new(
            ErrorKind::NumericOutOfRange,
            format!("\"{quoted}\" is out of range for type {type_name}"),
        ));
    }
    if literal.rest.is_empty() { Ok(value) } else { Err(invalid()) }
}

/// Parses `inf`, `infinity`, `nan` or `nan(payload)`.
fn parse_special<T: Float>(text: &str) -> Option<T> {
    let word = text.to_ascii_lowercase();
    if word == "inf" || word == "infinity" {
        return Some(T::infinity());
    }
    let suffix = word.strip_prefix("nan")?;
    let payload = if suffix.is_empty() { suffix } else { suffix.strip_prefix('(')?.strip_suffix(')')? };
    payload.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_').then(T::nan)
}

/// An unsigned decimal or hexadecimal number at the start of a string.
struct Literal<'a> {
    is_hexadecimal: bool,
    integer: &'a str,
    fraction: &'a str,
    exponent: i64,
    /// The text after the number.
    rest: &'a str,
}

impl<'a> Literal<'a> {
    fn scan(text: &'a str) -> Option<Literal<'a>> {
        let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
        let (radix, markers) = if hexadecimal.is_some() { (16, ['p', 'P']) } else { (10, ['e', 'E']) };
        let split = |text: &'a str| text.split_at(text.find(|c: char| !c.is_digit(radix)).unwrap_or(text.len()));
        let (integer, rest) = split(hexadecimal.unwrap_or(text));
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split);
        let (exponent, rest) = rest.strip_prefix(markers).and_then(split_exponent).unwrap_or((0, rest));
        let literal = Literal { is_hexadecimal: hexadecimal.is_some(), integer, fraction, exponent, rest };
        (!integer.is_empty() || !fraction.is_empty()).then_some(literal)
    }

    fn digits(&self) -> impl Iterator<Item = char> {
        self.integer.chars().chain(self.fraction.chars())
    }

    /// Converts a hexadecimal number to a decimal one that rounds to the same float.
    fn to_decimal(&self) -> String {
        let mut mantissa = 0u64;
        let mut exponent = self.exponent - 4 * self.fraction.len() as i64;
        for digit in self.digits().filter_map(|digit| digit.to_digit(16)) {
            if mantissa < (1 << 60) {
                mantissa = mantissa * 16 + u64::from(digit);
            } else {
                // Further digits can only break a tie.
                mantissa |= u64::from(digit != 0);
                exponent += 4;
            }
        }
        // Beyond these exponents, every mantissa overflows or underflows.
        let shift = exponent.unsigned_abs().min(1200) as u32;
        if exponent >= 0 {
            (BigUint::from(mantissa) << shift).to_string()
        } else {
            format!("{}e-{shift}", BigUint::from(5u32).pow(shift) * mantissa)
        }
    }
}

/// Returns true for the characters of C's `isspace`. Unlike Rust's ASCII whitespace, they include the vertical tab.
#[inline]
pub fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t'..='\r')
}

/// Removes an optional sign, and returns true if it is a minus.
#[inline]
pub fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['+', '-']).unwrap_or(text))
}

/// Splits `text` after its leading digits.
#[inline]
pub fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Reads a leading signed integer, whose magnitude saturates at `u32::MAX`, and returns it with the remaining text.
#[inline]
pub fn split_exponent(text: &str) -> Option<(i64, &str)> {
    let (negative, unsigned) = split_sign(text);
    let (digits, rest) = split_digits(unsigned);
    let magnitude = i64::from(digits.parse::<u32>().unwrap_or(u32::MAX));
    (!digits.is_empty()).then_some((if negative { -magnitude } else { magnitude }, rest))
}

//! `numeric` values of any precision, represented as text.
//!
//! Invariant: canonical text is `NaN`, `Infinity`, `-Infinity`, or digits with an optional minus sign and fraction. It
//! has no exponent, no redundant leading zeros and no negative zero.

use super::error::invalid_text;
use super::float::{is_space, split_digits, split_exponent, split_sign};
use crate::{Error, ErrorKind, Result, Sink};

/// PostgreSQL's limits on the digits before and after the decimal point.
const MAX_INTEGER_DIGITS: i64 = 131_072;
const MAX_SCALE: i64 = 16_383;

/// The syntax of a `numeric`, from which each representation builds its value.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum NumericLiteral<'a> {
    Finite { negative: bool, integer: &'a str, fraction: &'a str, exponent: i64 },
    Infinity { negative: bool },
    NaN,
}

impl<'a> NumericLiteral<'a> {
    /// Splits a number into its parts. The magnitude of the exponent saturates at `u32::MAX`.
    ///
    /// # Errors
    /// 22P02.
    #[inline]
    pub fn parse(text: &'a str) -> Result<Self> {
        let invalid = || invalid_text("numeric", text);
        let trimmed = text.trim_matches(is_space);
        let (negative, unsigned) = split_sign(trimmed);
        let (integer, rest) = split_digits(unsigned);
        let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        if integer.is_empty() && fraction.is_empty() {
            if unsigned.eq_ignore_ascii_case("inf") || unsigned.eq_ignore_ascii_case("infinity") {
                return Ok(Self::Infinity { negative });
            }
            return if trimmed.eq_ignore_ascii_case("nan") { Ok(Self::NaN) } else { Err(invalid()) };
        }
        let (exponent, rest) = match rest.strip_prefix(['e', 'E']) {
            Some(tail) => split_exponent(tail.trim_start_matches(is_space)).ok_or_else(invalid)?,
            None => (0, rest),
        };
        if rest.is_empty() { Ok(Self::Finite { negative, integer, fraction, exponent }) } else { Err(invalid()) }
    }
}

/// A finite number: `0.digits` times ten to the power of `point`.
struct Decimal {
    negative: bool,
    /// ASCII digits without leading zeros. Zero has none.
    digits: Vec<u8>,
    point: i64,
    /// The number of fractional digits to display, if it is positive.
    scale: i64,
}

impl Decimal {
    fn parse(text: &str) -> Option<Decimal> {
        let Ok(NumericLiteral::Finite { negative, integer, fraction, exponent }) = NumericLiteral::parse(text) else {
            return None;
        };
        let digits: Vec<u8> = integer.bytes().chain(fraction.bytes()).skip_while(|digit| *digit == b'0').collect();
        let scale = fraction.len() as i64 - exponent;
        Some(Decimal { negative, point: digits.len() as i64 - scale, digits, scale })
    }

    /// Rounds half away from zero.
    fn round(&mut self, scale: i64) {
        let kept = usize::try_from(self.point + scale).ok();
        let rounds_up = kept.and_then(|kept| self.digits.get(kept)).is_some_and(|digit| *digit >= b'5');
        self.digits.truncate(kept.unwrap_or(0));
        self.scale = scale;
        if !rounds_up {
            return;
        }
        if let Some(last) = self.digits.iter().rposition(|digit| *digit != b'9') {
            self.digits.truncate(last + 1);
            self.digits[last] += 1;
        } else {
            self.digits = vec![b'1'];
            self.point += 1;
        }
    }

    /// Returns true if the absolute value is at least ten to the power of `exponent`.
    fn reaches(&self, exponent: i64) -> bool {
        !self.digits.is_empty() && self.point > exponent
    }

    fn to_text(&self) -> String {
        let mut text = String::new();
        let digits = String::from_utf8_lossy(&self.digits);
        let scale = if digits.is_empty() { 0 } else { digits.len() as i64 - self.point };
        write_decimal(self.negative && !digits.is_empty(), &digits, scale, self.scale, &mut text);
        text
    }
}

/// Writes the number `digits / 10^scale`, padded to `decimals` fractional digits. All representations of `numeric` are
/// printed here. `digits` must have no redundant leading zeros, and a positive `scale` must not exceed `decimals`.
#[inline]
pub fn write_decimal<S: Sink>(negative: bool, digits: &str, scale: i64, decimals: i64, out: &mut S) {
    let write_zeros = |count: i64, out: &mut S| (0..count).for_each(|_| out.push('0'));
    let (integer, fraction) = digits.split_at(digits.len().saturating_sub(scale.max(0) as usize));
    if negative {
        out.push('-');
    }
    if matches!(integer, "" | "0") {
        out.push('0');
    } else {
        out.push_str(integer);
        write_zeros(-scale, out);
    }
    if decimals > 0 {
        out.push('.');
        write_zeros(scale - fraction.len() as i64, out);
        out.push_str(fraction);
        write_zeros(decimals - scale.max(0), out);
    }
}

fn split_point(unsigned: &str) -> (&str, &str) {
    unsigned.split_once('.').unwrap_or((unsigned, ""))
}

fn are_digits(whole: &str, fraction: &str) -> bool {
    !(whole.is_empty() && fraction.is_empty()) && whole.bytes().chain(fraction.bytes()).all(|b| b.is_ascii_digit())
}

/// Returns the canonical text of a number, rounded to the precision and scale if there are any.
pub(crate) fn canonicalize(text: &str, limits: Option<(u16, i16)>) -> Result<String> {
    let Some(mut number) = Decimal::parse(text) else { return special_value(text, limits) };
    if let Some(limits @ (precision, scale)) = limits {
        number.round(scale.into());
        let exponent = i64::from(precision) - i64::from(scale);
        if number.reaches(exponent) {
            let limit = if exponent == 0 { "1".to_owned() } else { format!("10^{exponent}") };
            return Err(field_overflow(limits, &format!("must round to an absolute value less than {limit}")));
        }
    }
    if number.reaches(MAX_INTEGER_DIGITS) || number.scale > MAX_SCALE {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format"));
    }
    Ok(number.to_text())
}

fn special_value(text: &str, limits: Option<(u16, i16)>) -> Result<String> {
    let NumericLiteral::Infinity { negative } = NumericLiteral::parse(text)? else { return Ok("NaN".to_owned()) };
    let infinity = if negative { "-Infinity" } else { "Infinity" };
    match limits {
        Some(limits) => Err(field_overflow(limits, "cannot hold an infinite value")),
        None => Ok(infinity.to_owned()),
    }
}

fn field_overflow((precision, scale): (u16, i16), requirement: &str) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "numeric field overflow")
        .detail(format!("A field with precision {precision}, scale {scale} {requirement}."))
}

/// Returns true for digits with an optional minus sign and decimal point.
pub(crate) fn is_plain(text: &str) -> bool {
    let (whole, fraction) = split_point(text.strip_prefix('-').unwrap_or(text));
    are_digits(whole, fraction)
}

/// Removes the trailing zeros of the fraction from a canonical text.
pub(crate) fn trim_scale(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

/// Returns the unscaled value without trailing zeros and its scale, if both fit.
pub(crate) fn to_unscaled(text: &str) -> Option<(i128, i8)> {
    let Decimal { negative, digits, point, .. } = Decimal::parse(text)?;
    let Some(last) = digits.iter().rposition(|digit| *digit != b'0') else { return Some((0, 0)) };
    let magnitude: i128 = std::str::from_utf8(&digits[..=last]).ok()?.parse().ok()?;
    Some((if negative { -magnitude } else { magnitude }, i8::try_from(last as i64 + 1 - point).ok()?))
}

/// The first byte of a key.
enum Class {
    NegativeInfinity,
    Negative,
    Zero,
    Positive,
    Infinity,
    NotANumber,
}

/// Appends the key of a canonical or [plain](is_plain) text: its class, the position of its decimal point, one byte for
/// each pair of significant digits, and a zero. The bytes after the class are inverted for a negative number.
pub(crate) fn append_key(text: &str, out: &mut Vec<u8>) {
    let (whole, fraction) = match text {
        "-Infinity" => return out.push(Class::NegativeInfinity as u8),
        "Infinity" => return out.push(Class::Infinity as u8),
        "NaN" => return out.push(Class::NotANumber as u8),
        _ => split_point(text.trim_start_matches('-')),
    };
    let all = whole.bytes().chain(fraction.bytes()).map(|digit| digit - b'0');
    let Some(leading) = all.clone().position(|digit| digit != 0) else { return out.push(Class::Zero as u8) };
    let trailing = all.clone().rev().take_while(|digit| *digit == 0).count();
    let (class, mask) = if text.starts_with('-') { (Class::Negative, 0xff_u8) } else { (Class::Positive, 0) };
    out.push(class as u8);
    out.extend(((whole.len() as i32 - leading as i32) ^ i32::MIN).to_be_bytes().map(|byte| byte ^ mask));
    let mut digits = all.take(whole.len() + fraction.len() - trailing).skip(leading);
    while let Some(high) = digits.next() {
        out.push((high * 10 + digits.next().unwrap_or(0) + 1) ^ mask);
    }
    out.push(mask);
}

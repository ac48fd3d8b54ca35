//! The binary wire format and the comparison key of `numeric`.
//!
//! Invariant: a key is a tag, followed for a finite value other than zero by a biased exponent in three bytes, one byte
//! for each pair of significant digits, and a terminator. A negative value inverts the bytes after the tag.

use super::decimal::{Rounding, divide_inline, scale_up};
use super::digits::{Digits, MAX_SCALE};
use super::{Numeric, Repr, assemble};
use atoll_model::binary::{NumericSign, RawNumeric};
use atoll_model::{Error, ErrorKind, Result};

/// The scale that PostgreSQL sends with an infinity.
const INFINITY_SCALE: u16 = 32;
/// The number of groups that any `i128` fits in.
const MAX_INLINE_GROUPS: usize = 10;

pub(super) fn encode(value: &Numeric, out: &mut Vec<u8>) {
    let (sign, scale) = match value.0 {
        Repr::NaN => (NumericSign::NaN, 0),
        Repr::Infinity { negative: false } => (NumericSign::Infinity, INFINITY_SCALE),
        Repr::Infinity { negative: true } => (NumericSign::NegativeInfinity, INFINITY_SCALE),
        _ if value.is_negative() => (NumericSign::Negative, value.scale()),
        _ => (NumericSign::Positive, value.scale()),
    };
    if let Some((mut rest, fraction_groups)) = aligned_to_groups(value) {
        let mut groups = [0_u16; MAX_INLINE_GROUPS];
        let mut start = MAX_INLINE_GROUPS;
        while rest > 0 {
            start -= 1;
            // A division of 128 bits is slow, even by a constant.
            (rest, groups[start]) = match u64::try_from(rest) {
                Ok(narrow) => (u128::from(narrow / 10_000), (narrow % 10_000) as u16),
                Err(_) => (rest / 10_000, (rest % 10_000) as u16),
            };
        }
        let weight = (MAX_INLINE_GROUPS - start) as i32 - fraction_groups - 1;
        let end = groups.iter().rposition(|group| *group != 0).map_or(start, |last| last + 1);
        for word in [(end - start) as u16, weight as u16, sign as u16, scale].iter().chain(&groups[start..end]) {
            out.extend_from_slice(&word.to_be_bytes());
        }
        return;
    }
    value.with_digits(|digits| {
        let weight = digits.weight();
        let count = group_count(digits);
        let groups = (0..count).map(|index| digits.group(weight - index));
        out.extend(
            [count as u16, weight as u16, sign as u16, scale].into_iter().chain(groups).flat_map(u16::to_be_bytes),
        );
    });
}

fn group_count(digits: Digits<'_>) -> i32 {
    if digits.is_zero() { 0 } else { digits.weight() - digits.last_exponent().div_euclid(4) + 1 }
}

impl Numeric {
    /// Returns the length of the binary format. Unlike encoding, this takes no longer for more digits.
    pub(crate) fn encoded_length(&self) -> usize {
        const HEADER_WORDS: usize = 4;
        (HEADER_WORDS + self.with_digits(group_count) as usize) * size_of::<u16>()
    }
}

/// Returns the magnitude of a value other than zero, padded to whole groups, and the number of groups in its fraction.
fn aligned_to_groups(value: &Numeric) -> Option<(u128, i32)> {
    let (mantissa, scale) = value.inline_parts().filter(|(mantissa, _)| *mantissa != 0)?;
    let fraction_groups = (scale + 3) / 4;
    Some((scale_up(mantissa, 4 * fraction_groups - scale)?.unsigned_abs(), fraction_groups))
}

/// Builds a finite number without going through its digits, if it is small enough.
fn from_few_groups(raw: &RawNumeric<'_>) -> Option<Numeric> {
    (raw.groups().len() < MAX_INLINE_GROUPS).then_some(())?;
    let digits = raw.groups().fold(0_i128, |sum, group| sum * 10_000 + i128::from(group));
    let shift = raw.exponent() + i32::from(raw.scale);
    let magnitude = if shift >= 0 {
        scale_up(digits, shift)?
    } else {
        divide_inline(digits, scale_up(1, -shift)?, Rounding::Truncate)
    };
    Numeric::inline(if raw.is_negative() { -magnitude } else { magnitude }, raw.scale.into())
}

pub(super) fn decode(bytes: &[u8]) -> Result<Numeric> {
    let raw = RawNumeric::parse(bytes)?;
    if i32::from(raw.scale) > MAX_SCALE {
        return Err(RawNumeric::invalid("scale"));
    }
    match raw.sign {
        NumericSign::NaN => Ok(Numeric::nan()),
        NumericSign::Infinity => Ok(Numeric::infinity(false)),
        NumericSign::NegativeInfinity => Ok(Numeric::infinity(true)),
        NumericSign::Positive | NumericSign::Negative => from_few_groups(&raw).map_or_else(
            || assemble(raw.is_negative(), raw.digits(), i64::from(raw.exponent()), i64::from(raw.scale)),
            Ok,
        ),
    }
}

const TAG_NEGATIVE_INFINITY: u8 = 1;
const TAG_NEGATIVE: u8 = 2;
const TAG_ZERO: u8 = 3;
const TAG_POSITIVE: u8 = 4;
const TAG_INFINITY: u8 = 5;
const TAG_NAN: u8 = 6;
const EXPONENT_BIAS: i32 = 1 << 16;

pub(super) fn append_key(value: &Numeric, out: &mut Vec<u8>) {
    if let Some((mantissa, scale)) = value.inline_parts()
        && (1..10_u128.pow(18)).contains(&mantissa.unsigned_abs())
    {
        return append_short(mantissa as i64, scale, out);
    }
    match value.0 {
        Repr::NaN => out.push(TAG_NAN),
        Repr::Infinity { negative: false } => out.push(TAG_INFINITY),
        Repr::Infinity { negative: true } => out.push(TAG_NEGATIVE_INFINITY),
        _ if value.is_zero() => out.push(TAG_ZERO),
        _ => value.with_digits(|digits| append_digits(digits, value.is_negative(), out)),
    }
}

/// Like [`append_digits`] for 1 to 18 digits, whose key is assembled in one integer from its end.
fn append_short(mantissa: i64, scale: i32, out: &mut Vec<u8>) {
    let log = mantissa.unsigned_abs().ilog10();
    let mut rest = mantissa.unsigned_abs() * if log.is_multiple_of(2) { 10 } else { 1 };
    // The tag, the exponent and the terminator take five bytes.
    let mut pairs = 0_u128;
    let mut end = out.len() + 5;
    while rest > 0 {
        let is_significant = pairs != 0 || !rest.is_multiple_of(100);
        pairs = (pairs << 8) | u128::from(rest % 100 + u64::from(is_significant));
        end += usize::from(is_significant);
        rest /= 100;
    }
    let body = (pairs << 24) | u128::from(((log as i32 - scale + EXPONENT_BIAS) as u32).swap_bytes() >> 8);
    let (tag, body) = if mantissa < 0 { (TAG_NEGATIVE, !body) } else { (TAG_POSITIVE, body) };
    out.extend_from_slice(&((body << 8) | u128::from(tag)).to_le_bytes());
    out.truncate(end);
}

fn append_digits(digits: Digits<'_>, negative: bool, out: &mut Vec<u8>) {
    let (tag, mask) = if negative { (TAG_NEGATIVE, u8::MAX) } else { (TAG_POSITIVE, 0) };
    let [_, exponent @ ..] = (digits.exponent() + EXPONENT_BIAS).to_be_bytes();
    // Pairs start at 1, so that the terminator sorts before any further digit.
    let pairs = digits.significant().as_bytes().chunks(2);
    let pairs = pairs.map(|pair| 1 + 10 * (pair[0] - b'0') + pair.get(1).map_or(0, |digit| digit - b'0'));
    out.push(tag);
    out.extend(exponent.into_iter().chain(pairs).chain([0]).map(|byte| byte ^ mask));
}

pub(super) fn from_key(bytes: &[u8], scale: u16) -> Option<Numeric> {
    match bytes {
        [TAG_NAN] => Some(Numeric::nan()),
        [TAG_INFINITY] => Some(Numeric::infinity(false)),
        [TAG_NEGATIVE_INFINITY] => Some(Numeric::infinity(true)),
        [TAG_ZERO] => Some(Numeric::from_scaled(0, scale)),
        [TAG_POSITIVE, body @ ..] => read_digits(body, false, scale),
        [TAG_NEGATIVE, body @ ..] => read_digits(body, true, scale),
        _ => None,
    }
}

fn read_digits(body: &[u8], negative: bool, scale: u16) -> Option<Numeric> {
    let mask = if negative { u8::MAX } else { 0 };
    let [high, middle, low, pairs @ .., terminator] = body else { return None };
    let first_exponent = i32::from_be_bytes([0, high ^ mask, middle ^ mask, low ^ mask]) - EXPONENT_BIAS;
    let exponent = i64::from(first_exponent) + 1 - 2 * pairs.len() as i64;
    let pairs = pairs.iter().map(|byte| (byte ^ mask).wrapping_sub(1));
    if *terminator != mask || pairs.clone().any(|pair| pair > 99) {
        return None;
    }
    let is_padded = pairs.clone().next_back()?.is_multiple_of(10);
    let scale = i64::from(scale).max(-exponent - i64::from(is_padded));
    assemble(negative, pairs.flat_map(|pair| [pair / 10, pair % 10]), exponent, scale).ok()
}

impl Numeric {
    /// Reads the binary format.
    ///
    /// # Errors
    /// 22P03.
    pub fn decode(bytes: &[u8]) -> Result<Numeric> {
        decode(bytes)
    }

    /// Appends the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode(self, out);
    }

    /// Appends the comparison key, which does not include the scale.
    pub fn append_key(&self, out: &mut Vec<u8>) {
        append_key(self, out);
    }

    /// Restores a value from exactly the bytes of its key. The scale exceeds `scale` only if the digits require it.
    ///
    /// # Errors
    /// XX001 if `bytes` is not a key.
    pub fn from_key(bytes: &[u8], scale: u16) -> Result<Numeric> {
        from_key(bytes, scale).ok_or_else(|| Error::new(ErrorKind::DataCorrupted, "invalid numeric key"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_keys_equal_the_keys_of_their_digits() {
        let powers = (0..18).flat_map(|log| [10_i64.pow(log), 10_i64.pow(log) + 1, 10_i64.pow(log + 1) - 1]);
        for mantissa in (1..1200).chain(powers).flat_map(|magnitude: i64| [magnitude, -magnitude]) {
            for scale in [0, 1, 2, 300, 16_383] {
                let value = Numeric::from_scaled(mantissa.into(), scale);
                let mut short = vec![7];
                let mut long = vec![7];
                append_key(&value, &mut short);
                value.with_digits(|digits| append_digits(digits, mantissa < 0, &mut long));
                assert_eq!(short, long, "{mantissa} {scale}");
            }
        }
    }
}

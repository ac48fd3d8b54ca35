//! Numbers as sequences of decimal digits, and the rules that derive a result's scale from them.
//!
//! Invariant: groups are the base-10000 digits that PostgreSQL stores, aligned at the decimal point. They determine the
//! binary format and the scale of inexact results.

use super::decimal::{Decimal, POWERS_OF_TEN, count_bit_pairs};
use std::cmp::Ordering;

/// The number of significant digits that an inexact result should have.
const SIGNIFICANT_DIGITS: i32 = 16;
/// The maximum scale of an inexact result.
pub(super) const MAX_RESULT_SCALE: i32 = 1000;

/// The maximum number of digits after the decimal point.
pub(super) const MAX_SCALE: i32 = 16_383;

/// The absolute value of a finite number.
#[derive(Clone, Copy)]
pub(super) struct Digits<'a> {
    /// The mantissa, without leading zeros. Zero is `0`.
    pub(super) text: &'a str,
    /// The value is `text / 10^scale`. If `text` omits trailing zeros, this is less than the displayed scale.
    pub(super) scale: i32,
}

impl<'a> Digits<'a> {
    pub(super) fn is_zero(self) -> bool {
        self.text == "0"
    }

    /// Returns the digits without trailing zeros.
    pub(super) fn significant(self) -> &'a str {
        self.text.trim_end_matches('0')
    }

    /// Returns the power of ten of the first digit, or 0 for zero.
    pub(super) fn exponent(self) -> i32 {
        if self.is_zero() { 0 } else { self.text.len() as i32 - 1 - self.scale }
    }

    /// Returns the power of ten of the last digit that is not zero, or 1 for zero.
    pub(super) fn last_exponent(self) -> i32 {
        self.exponent() + 1 - self.significant().len() as i32
    }

    /// Compares two numbers, of which both or neither are zero.
    pub(super) fn compare(self, other: Digits<'_>) -> Ordering {
        self.exponent().cmp(&other.exponent()).then_with(|| self.significant().cmp(other.significant()))
    }

    pub(super) fn min_scale(self) -> i32 {
        (-self.last_exponent()).max(0)
    }

    /// Returns the power of 10000 of the first group.
    pub(super) fn weight(self) -> i32 {
        self.exponent().div_euclid(4)
    }

    /// Returns the group that is multiplied by `10000^weight`.
    pub(super) fn group(self, weight: i32) -> u16 {
        let start = self.exponent() - (4 * weight + 3);
        (start..start + 4).fold(0, |group, index| {
            let digit = usize::try_from(index).ok().and_then(|index| self.text.as_bytes().get(index));
            group * 10 + digit.map_or(0, |digit| u16::from(digit - b'0'))
        })
    }

    pub(super) fn head(self) -> Head {
        Head { weight: self.weight(), group: self.group(self.weight()), scale: self.scale }
    }

    /// Approximates the decimal logarithm.
    pub(super) fn log10(self) -> f64 {
        let leading =
            self.text.bytes().take(17).rev().fold(0.0, |rest: f64, digit| rest / 10.0 + f64::from(digit - b'0'));
        leading.log10() + f64::from(self.exponent())
    }
}

/// The first group of a number with its weight, and the number's scale.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Head {
    weight: i32,
    group: u16,
    scale: i32,
}

impl Head {
    pub(super) fn with_scale(self, scale: i32) -> Head {
        Head { scale, ..self }
    }

    /// Returns the head of `magnitude / 10^scale` without printing its digits.
    #[inline]
    pub(super) fn new(magnitude: u64, scale: i32) -> Head {
        let Some(log) = magnitude.checked_ilog10() else { return Head { weight: 0, group: 0, scale } };
        let exponent = log as i32 - scale;
        let later_digits = log as i32 - exponent.rem_euclid(4);
        let power = POWERS_OF_TEN[later_digits.unsigned_abs() as usize] as u64;
        let group = if later_digits < 0 { magnitude * power } else { magnitude / power };
        Head { weight: exponent.div_euclid(4), group: group as u16, scale }
    }
}

/// Returns the scale of an inexact result, given an estimate of its power of ten and the largest scale of its operands.
#[inline]
pub(super) fn result_scale(exponent: i32, operand_scale: i32) -> i32 {
    (SIGNIFICANT_DIGITS - exponent).max(operand_scale).min(MAX_RESULT_SCALE)
}

/// Returns the scale of a quotient.
#[inline]
pub(super) fn quotient_scale(dividend: Head, divisor: Head) -> i32 {
    let may_be_smaller = dividend.group <= divisor.group;
    let weight = dividend.weight - divisor.weight - i32::from(may_be_smaller);
    result_scale(4 * weight, dividend.scale.max(divisor.scale))
}

impl Decimal {
    pub(super) fn with_digits<T>(&self, read: impl FnOnce(Digits<'_>) -> T) -> T {
        count_bit_pairs(self.mantissa.bits(), self.mantissa.bits());
        read(Digits { text: &self.mantissa.magnitude().to_string(), scale: self.scale })
    }
}

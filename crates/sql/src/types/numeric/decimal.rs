//! Decimal arithmetic without limits, for operands and intermediate results that do not fit in an `i128`.
//!
//! Invariant: a scale is never negative. Callers bound the sizes of operands and rule out division by zero.

use atoll_model::effort;
use num_bigint::BigInt;
use num_integer::Integer;
use num_traits::Signed;
use std::cmp::Ordering;

/// The direction in which an inexact result is rounded.
#[derive(Clone, Copy, Debug)]
pub enum Rounding {
    /// To the nearest value, and away from zero in a tie.
    Nearest,
    /// Toward zero.
    Truncate,
    /// Down.
    Floor,
    /// Up.
    Ceiling,
}

/// Returns the rounded quotient of two integers.
#[inline]
pub(super) fn divide<T: Integer + Signed>(dividend: &T, divisor: &T, rounding: Rounding) -> T {
    let (quotient, remainder) = dividend.div_rem(divisor);
    let negative = dividend.is_negative() != divisor.is_negative();
    let away_from_zero = match rounding {
        _ if remainder.is_zero() => false,
        Rounding::Nearest => remainder.abs() >= divisor.abs() - remainder.abs(),
        Rounding::Truncate => false,
        Rounding::Floor => negative,
        Rounding::Ceiling => !negative,
    };
    match (away_from_zero, negative) {
        (false, _) => quotient,
        (true, false) => quotient + T::one(),
        (true, true) => quotient - T::one(),
    }
}

/// Like [`divide`], but avoids the slow division of 128 bits if it can.
#[inline]
pub(super) fn divide_inline(dividend: i128, divisor: i128, rounding: Rounding) -> i128 {
    let narrow = |value: i128| i64::try_from(value).ok().filter(|value| *value != i64::MIN);
    match (narrow(dividend), narrow(divisor)) {
        (Some(dividend), Some(divisor)) => i128::from(divide(&dividend, &divisor, rounding)),
        _ => divide(&dividend, &divisor, rounding),
    }
}

/// The powers of ten that fit in an `i128`.
pub(super) static POWERS_OF_TEN: [i128; 39] = {
    let mut powers = [1; 39];
    let mut exponent = 1;
    while exponent < 39 {
        powers[exponent] = powers[exponent - 1] * 10;
        exponent += 1;
    }
    powers
};

/// Returns `mantissa * 10^digits`, or `None` if the result or the power does not fit.
#[inline(always)]
pub(super) fn scale_up(mantissa: i128, digits: i32) -> Option<i128> {
    multiply(mantissa, *POWERS_OF_TEN.get(usize::try_from(digits).ok()?)?)
}

/// Like `checked_mul`, but one instruction if both factors fit in 64 bits.
#[inline(always)]
pub(super) fn multiply(a: i128, b: i128) -> Option<i128> {
    match (i64::try_from(a), i64::try_from(b)) {
        (Ok(a), Ok(b)) => Some(i128::from(a).wrapping_mul(b.into())),
        _ => a.checked_mul(b),
    }
}

/// Returns `10^exponent`, or 1 if `exponent` is negative.
pub(super) fn power_of_ten(exponent: i32) -> BigInt {
    BigInt::from(10u32).pow(exponent.max(0).unsigned_abs())
}

/// Counts the steps for multiplying or dividing two integers, which grow faster than their lengths.
pub(super) fn count_product(a: &BigInt, b: &BigInt) {
    effort::add_steps(1);
    count_bit_pairs(a.bits(), b.bits());
}

/// Counts the steps of an operation that combines each bit of one integer with each bit of another.
pub(super) fn count_bit_pairs(a: u64, b: u64) {
    // A step takes about as long as 64 products of two 64-bit words.
    const BIT_PAIRS_PER_STEP: u64 = 64 * 64 * 64;
    effort::add_unchecked_steps(a.saturating_mul(b) / BIT_PAIRS_PER_STEP);
}

/// The number `mantissa / 10^scale`.
#[derive(Clone, Default)]
pub(super) struct Decimal {
    pub(super) mantissa: BigInt,
    pub(super) scale: i32,
}

impl Decimal {
    pub(super) fn new(mantissa: impl Into<BigInt>, scale: i32) -> Decimal {
        Decimal { mantissa: mantissa.into(), scale }
    }

    /// Returns the quotient of two integers, rounded to `scale` decimals.
    pub(super) fn from_ratio(numerator: BigInt, denominator: BigInt, scale: i32) -> Decimal {
        Decimal::new(numerator, 0).div(&Decimal::new(denominator, 0), scale, Rounding::Nearest)
    }

    /// Returns the nearest float, which may be zero or infinite.
    pub(super) fn approximate(&self) -> f64 {
        format!("{}e-{}", self.mantissa, self.scale).parse().unwrap_or(f64::NAN)
    }

    /// Returns both mantissas at the common scale, and that scale.
    fn aligned(&self, other: &Decimal) -> (BigInt, BigInt, i32) {
        let scale = self.scale.max(other.scale);
        (&self.mantissa * power_of_ten(scale - self.scale), &other.mantissa * power_of_ten(scale - other.scale), scale)
    }

    pub(super) fn compare(&self, other: &Decimal) -> Ordering {
        let (a, b, _) = self.aligned(other);
        a.cmp(&b)
    }

    pub(super) fn negate(self) -> Decimal {
        Decimal::new(-self.mantissa, self.scale)
    }

    pub(super) fn abs(&self) -> Decimal {
        Decimal::new(self.mantissa.abs(), self.scale)
    }

    pub(super) fn add(&self, other: &Decimal) -> Decimal {
        let (a, b, scale) = self.aligned(other);
        Decimal::new(a + b, scale)
    }

    pub(super) fn mul(&self, other: &Decimal) -> Decimal {
        count_product(&self.mantissa, &other.mantissa);
        Decimal::new(&self.mantissa * &other.mantissa, self.scale + other.scale)
    }

    pub(super) fn div(&self, other: &Decimal, scale: i32, rounding: Rounding) -> Decimal {
        let shift = scale + other.scale - self.scale;
        let dividend = &self.mantissa * power_of_ten(shift);
        let divisor = &other.mantissa * power_of_ten(-shift);
        count_product(&dividend, &divisor);
        Decimal::new(divide(&dividend, &divisor, rounding), scale)
    }

    pub(super) fn rem(&self, other: &Decimal) -> Decimal {
        let (a, b, scale) = self.aligned(other);
        count_product(&a, &b);
        Decimal::new(a % b, scale)
    }

    /// Rounds or pads to `scale` decimals. A negative `scale` rounds to a multiple of a power of ten.
    pub(super) fn rescale(&self, scale: i32, rounding: Rounding) -> Decimal {
        if scale >= self.scale {
            return Decimal::new(&self.mantissa * power_of_ten(scale - self.scale), scale);
        }
        let rounded = divide(&self.mantissa, &power_of_ten(self.scale - scale), rounding);
        Decimal::new(rounded * power_of_ten(-scale), scale.max(0))
    }

    pub(super) fn round(&self, scale: i32) -> Decimal {
        self.rescale(scale, Rounding::Nearest)
    }

    /// Returns the square root of a number that is not negative, rounded to `scale` decimals.
    pub(super) fn sqrt(&self, scale: i32) -> Decimal {
        // One more truncated digit determines the rounding.
        let square = self.rescale(2 * (scale + 1), Rounding::Truncate);
        count_product(&square.mantissa, &square.mantissa);
        Decimal::new(square.mantissa.sqrt(), scale + 1).round(scale)
    }
}

//! Arithmetic on the values that `Numeric` stores inline. Batch kernels use it directly.
//!
//! Invariant: an operation returns the result of the same operation of `Numeric`, or `None` if that fails or needs
//! more digits.

use super::decimal::{Rounding, divide_inline, multiply, scale_up};
use super::digits::MAX_SCALE;
use std::cmp::Ordering;

/// The number `mantissa / 10^scale`. `==` also compares the scale.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SmallNumeric {
    pub(super) mantissa: i128,
    pub(super) scale: i32,
}

impl SmallNumeric {
    /// Returns `None` if either part is out of range.
    #[inline]
    pub fn new(mantissa: i128, scale: i32) -> Option<Self> {
        (mantissa != i128::MIN && (0..=MAX_SCALE).contains(&scale)).then_some(SmallNumeric { mantissa, scale })
    }

    /// Returns the digits as an integer.
    #[inline]
    pub fn mantissa(self) -> i128 {
        self.mantissa
    }

    /// Returns the number of digits after the decimal point.
    #[inline]
    pub fn scale(self) -> i32 {
        self.scale
    }

    /// Returns both mantissas at their common scale, and that scale.
    #[inline(always)]
    fn aligned(self, other: Self) -> Option<(i128, i128, i32)> {
        let scale = self.scale.max(other.scale);
        Some((scale_up(self.mantissa, scale - self.scale)?, scale_up(other.mantissa, scale - other.scale)?, scale))
    }

    /// See [`Numeric::compare`](super::Numeric::compare).
    #[inline]
    pub fn compare(self, other: Self) -> Option<Ordering> {
        self.aligned(other).map(|(a, b, _)| a.cmp(&b))
    }

    /// See [`Numeric::negate`](super::Numeric::negate).
    #[inline]
    pub fn negate(self) -> Self {
        SmallNumeric { mantissa: -self.mantissa, scale: self.scale }
    }

    /// See [`Numeric::add`](super::Numeric::add).
    #[inline(always)]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        let (a, b, scale) = self.aligned(other)?;
        Self::new(a.checked_add(b)?, scale)
    }

    /// See [`Numeric::mul`](super::Numeric::mul).
    #[inline]
    pub fn checked_mul(self, other: Self) -> Option<Self> {
        Self::new(multiply(self.mantissa, other.mantissa)?, self.scale + other.scale)
    }

    /// See [`Numeric::rem`](super::Numeric::rem).
    pub fn checked_rem(self, other: Self) -> Option<Self> {
        let (a, b, scale) = self.aligned(other)?;
        Self::new(a.checked_rem(b)?, scale)
    }

    #[inline]
    pub(super) fn quotient(self, other: Self, scale: i32, rounding: Rounding) -> Option<Self> {
        let shift = scale + other.scale - self.scale;
        let divisor = scale_up(other.mantissa, (-shift).max(0)).filter(|divisor| *divisor != 0)?;
        Self::new(divide_inline(scale_up(self.mantissa, shift.max(0))?, divisor, rounding), scale)
    }

    /// Rounds or pads to `scale` decimals, which may be negative.
    #[inline]
    pub fn rescale(self, scale: i32, rounding: Rounding) -> Option<Self> {
        if scale >= self.scale {
            return Self::new(scale_up(self.mantissa, scale - self.scale)?, scale);
        }
        let rounded = divide_inline(self.mantissa, scale_up(1, self.scale.checked_sub(scale)?)?, rounding);
        Self::new(scale_up(rounded, (-scale).max(0))?, scale.max(0))
    }
}

impl From<i64> for SmallNumeric {
    #[inline]
    fn from(value: i64) -> Self {
        SmallNumeric { mantissa: value.into(), scale: 0 }
    }
}

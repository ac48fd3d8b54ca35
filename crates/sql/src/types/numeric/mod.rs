//! The type `numeric`: decimal numbers of arbitrary precision with a display scale.
//!
//! Invariant: each pair of value and scale has one representation. A mantissa that fits in 127 bits and a sign is
//! stored inline, and arithmetic on such values does not allocate.

mod binary;
mod decimal;
mod digits;
mod magnitude;
pub(crate) mod math;
mod modifier;
mod small;
pub(crate) mod statistics;
#[cfg(test)]
mod tests;
mod text;

pub use decimal::Rounding;
pub use small::SmallNumeric;

use super::float::{self, division_by_zero};
use atoll_model::{Error, ErrorKind, Result};
use decimal::{Decimal, power_of_ten};
use digits::{Digits, Head, MAX_SCALE, quotient_scale};
use magnitude::Magnitude;
use num_bigint::{BigInt, Sign};
use num_traits::ToPrimitive;
use std::cmp::Ordering;
use std::sync::Arc;

/// The maximum number of digits before the decimal point.
const MAX_INTEGER_DIGITS: i32 = 131_072;

/// The number of digits in the longest mantissa that is stored inline.
const MAX_INLINE_DIGITS: i32 = 39;

/// A value of type `numeric`. `==` also compares the scale, so use [`Numeric::compare`] for SQL's equality.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Numeric(Repr);

/// A finite value is `mantissa / 10^scale`.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Repr {
    /// The mantissa is split because an `i128` would raise the alignment to 16. It is never `i128::MIN`.
    Inline {
        high: i64,
        low: u64,
        scale: u16,
    },
    Heap {
        negative: bool,
        magnitude: Arc<Magnitude>,
        scale: u16,
    },
    Infinity {
        negative: bool,
    },
    NaN,
}

impl Numeric {
    /// Returns the number of bytes that the mantissa occupies outside the value itself, once it is used in arithmetic.
    pub(crate) fn heap_size(&self) -> usize {
        match &self.0 {
            Repr::Heap { magnitude, .. } => (magnitude.estimated_bits() / 8) as usize,
            _ => 0,
        }
    }

    /// Zero with the scale 0.
    pub const ZERO: Numeric = Numeric(Repr::Inline { high: 0, low: 0, scale: 0 });
    /// One with the scale 0.
    pub const ONE: Numeric = Numeric(Repr::Inline { high: 0, low: 1, scale: 0 });

    /// Returns NaN.
    pub fn nan() -> Numeric {
        Numeric(Repr::NaN)
    }

    /// Returns positive or negative infinity.
    pub fn infinity(negative: bool) -> Numeric {
        Numeric(Repr::Infinity { negative })
    }

    /// Returns `mantissa / 10^scale`.
    #[inline]
    pub fn from_scaled(mantissa: i128, scale: u16) -> Numeric {
        let scale = i32::from(scale);
        Numeric::inline(mantissa, scale).unwrap_or_else(|| Numeric::pack(Decimal::new(mantissa, scale)))
    }

    /// Like [`Numeric::from_scaled`] for an Arrow decimal, whose scale may be negative.
    #[inline]
    pub fn from_decimal(mantissa: i128, scale: i8) -> Numeric {
        match u16::try_from(scale) {
            Ok(scale) => Numeric::from_scaled(mantissa, scale),
            Err(_) => Numeric::pack(Decimal::new(mantissa, scale.into()).round(0)),
        }
    }

    /// Returns the value times `10^scale`, if that is an integer that fits.
    pub fn to_scaled(&self, scale: u16) -> Option<i128> {
        let scaled = self.rescale(i32::from(scale), Rounding::Truncate);
        let mantissa = match &scaled.0 {
            Repr::Heap { magnitude, .. } if magnitude.estimated_bits() > 128 => return None,
            Repr::Heap { .. } => scaled.decimal()?.mantissa.to_i128()?,
            _ => scaled.inline_parts()?.0,
        };
        (scaled.scale() == scale && (scale >= self.scale() || scaled.compare(self).is_eq())).then_some(mantissa)
    }

    /// Casts to `smallint`, with the errors of [`Numeric::to_i64`].
    pub fn to_i16(&self) -> Result<i16> {
        self.to_integer("smallint")
    }

    /// Casts to `integer`, with the errors of [`Numeric::to_i64`].
    pub fn to_i32(&self) -> Result<i32> {
        self.to_integer("integer")
    }

    /// Casts to `bigint`, rounding half away from zero.
    ///
    /// # Errors
    /// 22003 if the value is out of range, and 0A000 if it is not finite.
    pub fn to_i64(&self) -> Result<i64> {
        self.to_integer("bigint")
    }

    /// Returns true for NaN.
    pub fn is_nan(&self) -> bool {
        matches!(self.0, Repr::NaN)
    }

    /// Returns true for both infinities.
    pub fn is_infinite(&self) -> bool {
        matches!(self.0, Repr::Infinity { .. })
    }

    /// Returns true if the value is neither NaN nor infinite.
    pub fn is_finite(&self) -> bool {
        !self.is_nan() && !self.is_infinite()
    }

    /// Returns true if the value is less than zero.
    pub fn is_negative(&self) -> bool {
        self.class() < 0.0
    }

    /// Returns true for zero with any scale.
    pub fn is_zero(&self) -> bool {
        self.class() == 0.0
    }

    /// Returns the number of displayed digits after the decimal point, which is 0 if the value is not finite.
    pub fn scale(&self) -> u16 {
        match self.0 {
            Repr::Inline { scale, .. } | Repr::Heap { scale, .. } => scale,
            Repr::Infinity { .. } | Repr::NaN => 0,
        }
    }

    /// Returns the smallest scale that represents the value exactly.
    pub(crate) fn min_scale(&self) -> i32 {
        self.with_digits(|digits| digits.min_scale())
    }

    /// Compares as SQL does. NaN equals itself and is greater than all other values.
    #[inline]
    pub fn compare(&self, other: &Numeric) -> Ordering {
        if let Some(order) = self.if_small(other, SmallNumeric::compare) {
            return order;
        }
        float::compare(self.class(), other.class()).then_with(|| self.compare_within_class(other))
    }

    fn compare_within_class(&self, other: &Numeric) -> Ordering {
        let has_only_digits =
            |value: &Numeric| matches!(&value.0, Repr::Heap { magnitude, .. } if !magnitude.has_integer());
        // Aligning the scales would compute a large power of ten.
        let has_distant_scale = i32::from(self.scale().abs_diff(other.scale())) > MAX_INLINE_DIGITS;
        if !has_only_digits(self) && !has_only_digits(other) && !has_distant_scale {
            return self.decimal().zip(other.decimal()).map_or(Ordering::Equal, |(a, b)| a.compare(&b));
        }
        let order = self.with_digits(|a| other.with_digits(|b| a.compare(b)));
        if self.is_negative() { order.reverse() } else { order }
    }

    /// Returns the sum.
    ///
    /// # Errors
    /// 22003 if the result has too many digits.
    pub fn add(&self, other: &Numeric) -> Result<Numeric> {
        let inline = self.if_small(other, SmallNumeric::checked_add).map(Numeric::from);
        inline.map_or_else(|| self.combine(other, Decimal::add, |a, b| a + b), Ok)
    }

    /// Returns the difference, with the errors of [`Numeric::add`].
    pub fn sub(&self, other: &Numeric) -> Result<Numeric> {
        self.add(&other.negate())
    }

    /// Returns the product, with the errors of [`Numeric::add`].
    pub fn mul(&self, other: &Numeric) -> Result<Numeric> {
        let inline = self.if_small(other, SmallNumeric::checked_mul).map(Numeric::from);
        inline.map_or_else(|| self.combine(other, Decimal::mul, |a, b| a * b), Ok)
    }

    /// Returns the quotient with at least 16 significant digits.
    ///
    /// # Errors
    /// 22012 if `other` is zero, and 22003 if the result has too many digits.
    pub fn div(&self, other: &Numeric) -> Result<Numeric> {
        self.quotient(other, quotient_scale(self.head(), other.head()), Rounding::Nearest)
    }

    /// Returns the integer part of the quotient, with the errors of [`Numeric::div`].
    pub(crate) fn div_truncated(&self, other: &Numeric) -> Result<Numeric> {
        self.quotient(other, 0, Rounding::Truncate)
    }

    /// Returns the remainder, which has the sign of `self`.
    ///
    /// # Errors
    /// 22012 if `other` is zero.
    pub fn rem(&self, other: &Numeric) -> Result<Numeric> {
        self.check_divisor(other)?;
        if self.is_finite() && other.is_infinite() {
            return Ok(self.clone());
        }
        let inline = self.if_small(other, SmallNumeric::checked_rem).map(Numeric::from);
        inline.map_or_else(|| self.combine(other, Decimal::rem, |_, _| f64::NAN), Ok)
    }

    /// Returns the value with the opposite sign.
    pub fn negate(&self) -> Numeric {
        if let Some((mantissa, _)) = self.inline_parts() {
            return Numeric::from_scaled(-mantissa, self.scale());
        }
        match self.0.clone() {
            Repr::Heap { negative, magnitude, scale } => Numeric(Repr::Heap { negative: !negative, magnitude, scale }),
            _ => Numeric::from_class(-self.class()),
        }
    }

    /// Returns the absolute value.
    pub fn abs(&self) -> Numeric {
        if self.is_negative() { self.negate() } else { self.clone() }
    }

    /// Returns the smallest integer that is not less than the value. It may have one digit more than the limit.
    pub fn ceil(&self) -> Numeric {
        self.rescale(0, Rounding::Ceiling)
    }

    /// Returns the largest integer that is not greater than the value. It may have one digit more than the limit.
    pub fn floor(&self) -> Numeric {
        self.rescale(0, Rounding::Floor)
    }

    /// Rounds half away from zero to `scale` decimals, which may be negative.
    ///
    /// # Errors
    /// 22003 if the result has too many digits.
    pub fn round(&self, scale: i32) -> Result<Numeric> {
        self.rescale(scale, Rounding::Nearest).checked()
    }

    /// Like [`Numeric::round`], but rounds toward zero.
    pub fn truncate(&self, scale: i32) -> Result<Numeric> {
        self.rescale(scale, Rounding::Truncate).checked()
    }

    /// Returns the value, or 22003 if it has too many digits before the decimal point.
    pub(crate) fn checked(self) -> Result<Numeric> {
        if let Repr::Heap { magnitude, scale, .. } = &self.0 {
            let limit = MAX_INTEGER_DIGITS + i32::from(*scale);
            // A digit takes more than 3.32 bits, so only values near the limit need the exact comparison.
            if magnitude.estimated_bits() > limit as u64 * 332 / 100
                && magnitude.integer() >= power_of_ten(limit).magnitude()
            {
                return Err(overflow());
            }
        }
        Ok(self)
    }

    #[inline]
    fn inline(mantissa: i128, scale: i32) -> Option<Numeric> {
        SmallNumeric::new(mantissa, scale).map(Numeric::from)
    }

    /// Returns the mantissa and the scale of an inline value.
    #[inline]
    fn inline_parts(&self) -> Option<(i128, i32)> {
        let Repr::Inline { high, low, scale } = self.0 else { return None };
        Some(((i128::from(high) << 64) | i128::from(low), i32::from(scale)))
    }

    /// Applies an operation if both values are stored inline.
    #[inline]
    fn if_small<T>(&self, other: &Numeric, apply: impl FnOnce(SmallNumeric, SmallNumeric) -> Option<T>) -> Option<T> {
        apply(self.small()?, other.small()?)
    }

    /// Returns the canonical form of `value`, rounded to the maximum scale.
    fn pack(value: Decimal) -> Numeric {
        let Decimal { mantissa, scale } = if value.scale > MAX_SCALE { value.round(MAX_SCALE) } else { value };
        let inline = mantissa.to_i128().and_then(|small| Numeric::inline(small, scale));
        inline.unwrap_or_else(|| {
            let (sign, integer) = mantissa.into_parts();
            let magnitude = Magnitude::from_integer(integer);
            Numeric(Repr::Heap { negative: sign == Sign::Minus, magnitude, scale: scale as u16 })
        })
    }

    fn decimal(&self) -> Option<Decimal> {
        match &self.0 {
            Repr::Heap { negative, magnitude, scale } => {
                let sign = if *negative { Sign::Minus } else { Sign::Plus };
                Some(Decimal::new(BigInt::from_biguint(sign, magnitude.integer().clone()), i32::from(*scale)))
            }
            _ => self.inline_parts().map(|(mantissa, scale)| Decimal::new(mantissa, scale)),
        }
    }

    /// Calls `read` with the digits of the value, or with those of zero if it is not finite.
    fn with_digits<T>(&self, read: impl FnOnce(Digits<'_>) -> T) -> T {
        let scale = i32::from(self.scale());
        if let Repr::Heap { magnitude, .. } = &self.0 {
            return read(magnitude.digits(scale));
        }
        let magnitude = self.inline_parts().map_or(0, |(mantissa, _)| mantissa.unsigned_abs());
        read(Digits { text: itoa::Buffer::new().format(magnitude), scale })
    }

    #[inline]
    fn head(&self) -> Head {
        if let Some((mantissa, scale)) = self.inline_parts()
            && let Ok(magnitude) = u64::try_from(mantissa.unsigned_abs())
        {
            return Head::new(magnitude, scale);
        }
        self.with_digits(|digits| digits.head()).with_scale(self.scale().into())
    }

    /// Returns -1, 0 or 1 for a finite value, and otherwise the same special value. NaN and the infinities follow the
    /// rules of IEEE 754, so float arithmetic on classes gives their results.
    fn class(&self) -> f64 {
        match &self.0 {
            Repr::Inline { high: 0, low: 0, .. } => 0.0,
            Repr::Inline { high, .. } if *high < 0 => -1.0,
            Repr::Heap { negative: true, .. } => -1.0,
            Repr::Inline { .. } | Repr::Heap { .. } => 1.0,
            Repr::Infinity { negative: true } => f64::NEG_INFINITY,
            Repr::Infinity { negative: false } => f64::INFINITY,
            Repr::NaN => f64::NAN,
        }
    }

    fn from_class(class: f64) -> Numeric {
        match class {
            _ if class.is_nan() => Numeric::nan(),
            _ if class.is_infinite() => Numeric::infinity(class < 0.0),
            _ => Numeric::from(class as i64),
        }
    }

    /// Applies `finite` if both operands are finite, and otherwise `special` to their classes.
    fn combine(
        &self,
        other: &Numeric,
        finite: impl FnOnce(&Decimal, &Decimal) -> Decimal,
        special: fn(f64, f64) -> f64,
    ) -> Result<Numeric> {
        match (self.decimal(), other.decimal()) {
            (Some(a), Some(b)) => Numeric::pack(finite(&a, &b)).checked(),
            _ => Ok(Numeric::from_class(special(self.class(), other.class()))),
        }
    }

    fn check_divisor(&self, divisor: &Numeric) -> Result<()> {
        if divisor.is_zero() && !self.is_nan() { Err(division_by_zero()) } else { Ok(()) }
    }

    fn quotient(&self, other: &Numeric, scale: i32, rounding: Rounding) -> Result<Numeric> {
        self.check_divisor(other)?;
        let inline = self.if_small(other, |a, b| a.quotient(b, scale, rounding)).map(Numeric::from);
        inline.map_or_else(|| self.combine(other, |a, b| a.div(b, scale, rounding), |a, b| a / b), Ok)
    }

    fn rescale(&self, scale: i32, rounding: Rounding) -> Numeric {
        let scale = scale.clamp(-MAX_INTEGER_DIGITS - 1, MAX_SCALE);
        if scale == i32::from(self.scale()) {
            return self.clone();
        }
        if let Some((mantissa, own_scale)) = self.inline_parts()
            && own_scale > scale.max(0) + MAX_INLINE_DIGITS
        {
            // Of a value below a tenth of the last digit, only the sign matters.
            return Numeric::from_scaled(mantissa.signum(), scale.max(0) as u16 + 1).rescale(scale, rounding);
        }
        self.small()
            .and_then(|small| small.rescale(scale, rounding))
            .map(Numeric::from)
            .or_else(|| self.decimal().map(|value| Numeric::pack(value.rescale(scale, rounding))))
            .unwrap_or_else(|| self.clone())
    }

    fn to_integer<T: TryFrom<i128>>(&self, type_name: &str) -> Result<T> {
        if !self.is_finite() {
            let value = if self.is_nan() { "NaN" } else { "infinity" };
            return Err(Error::unsupported(format!("cannot convert {value} to {type_name}")));
        }
        let integer = self.rescale(0, Rounding::Nearest).inline_parts().and_then(|(value, _)| T::try_from(value).ok());
        integer.ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, format!("{type_name} out of range")))
    }

    /// Returns the value if it is stored inline.
    #[inline]
    pub fn small(&self) -> Option<SmallNumeric> {
        self.inline_parts().map(|(mantissa, scale)| SmallNumeric { mantissa, scale })
    }
}

impl From<i64> for Numeric {
    fn from(value: i64) -> Numeric {
        Numeric::from_scaled(i128::from(value), 0)
    }
}

impl From<i128> for Numeric {
    fn from(value: i128) -> Numeric {
        Numeric::from_scaled(value, 0)
    }
}

/// Returns the error for a value with too many digits.
pub(crate) fn overflow() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format")
}

impl From<SmallNumeric> for Numeric {
    #[inline]
    fn from(SmallNumeric { mantissa, scale }: SmallNumeric) -> Self {
        Numeric(Repr::Inline { high: (mantissa >> 64) as i64, low: mantissa as u64, scale: scale as u16 })
    }
}

impl SmallNumeric {
    /// See [`Numeric::div`].
    #[inline]
    pub fn checked_div(self, other: Self) -> Option<Self> {
        let scale = quotient_scale(Numeric::from(self).head(), Numeric::from(other).head());
        self.quotient(other, scale, Rounding::Nearest)
    }
}

/// Builds the number `digits * 10^exponent` from digit values, truncated or padded to `scale` decimals. The limits are
/// checked before any arithmetic.
fn assemble(negative: bool, digits: impl Iterator<Item = u8> + Clone, exponent: i64, scale: i64) -> Result<Numeric> {
    let digits = digits.skip_while(|digit| *digit == 0);
    let count = digits.clone().count() as i64;
    if scale > i64::from(MAX_SCALE) || (count > 0 && count + exponent > i64::from(MAX_INTEGER_DIGITS)) {
        return Err(overflow());
    }
    let length = if count == 0 { 0 } else { (count + exponent + scale).max(0) };
    let digits = digits.take(length as usize);
    let padding = (length - count).max(0);
    if length <= 38 {
        let magnitude = digits.fold(0, |sum: i128, digit| sum * 10 + i128::from(digit)) * 10i128.pow(padding as u32);
        return Ok(Numeric::from_scaled(if negative { -magnitude } else { magnitude }, scale as u16));
    }
    if length > i64::from(MAX_INLINE_DIGITS) {
        let digits: String = digits.map(|digit| char::from(b'0' + digit)).collect();
        let magnitude = Arc::new(Magnitude::from_digits(&digits, padding as i32));
        return Ok(Numeric(Repr::Heap { negative, magnitude, scale: scale as u16 }));
    }
    let sign = if negative { Sign::Minus } else { Sign::Plus };
    let mantissa = BigInt::from_radix_be(sign, &digits.collect::<Vec<u8>>(), 10).ok_or_else(overflow)?;
    Ok(Numeric::pack(Decimal::new(mantissa * power_of_ten(padding as i32), scale as i32)))
}

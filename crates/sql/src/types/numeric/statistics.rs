//! Sums, averages and variances of `numeric` values.
//!
//! Invariant: running totals are exact and may exceed the limits of the type. Only results are rounded and checked.

use super::Numeric;
use super::decimal::{Decimal, Rounding, multiply, scale_up};
use super::digits::quotient_scale;
use atoll_model::Result;
use atoll_model::binary::Reader;
use num_bigint::BigInt;
use num_traits::{Signed, Zero};

/// An exact sum of finite values. Small values are added to `recent` without allocation until it overflows.
#[derive(Default)]
struct Total {
    recent: i128,
    recent_scale: i32,
    earlier: Decimal,
}

impl Total {
    fn add_inline(&mut self, mantissa: i128, scale: i32) {
        let common = self.recent_scale.max(scale);
        let aligned = scale_up(self.recent, common - self.recent_scale).zip(scale_up(mantissa, common - scale));
        (self.recent, self.recent_scale) = match aligned.and_then(|(a, b)| a.checked_add(b)) {
            Some(sum) => (sum, common),
            None => {
                self.earlier = self.value();
                (mantissa, scale)
            }
        };
    }

    fn add_decimal(&mut self, value: &Decimal) {
        self.earlier = self.earlier.add(value);
    }

    fn merge(&mut self, other: &Total) {
        self.add_inline(other.recent, other.recent_scale);
        if other.has_earlier() {
            self.add_decimal(&other.earlier);
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        let earlier = if self.has_earlier() { self.earlier.mantissa.to_signed_bytes_le() } else { Vec::new() };
        out.extend(self.recent.to_le_bytes());
        out.extend(self.recent_scale.to_le_bytes());
        out.extend(self.earlier.scale.to_le_bytes());
        out.extend(earlier.len().to_le_bytes());
        out.extend(earlier);
    }

    fn read(bytes: &mut Reader<'_>) -> Result<Total> {
        let recent = i128::from_le_bytes(bytes.array()?);
        let recent_scale = i32::from_le_bytes(bytes.array()?);
        let scale = i32::from_le_bytes(bytes.array()?);
        let length = usize::from_le_bytes(bytes.array()?);
        let mantissa = bytes.take(length)?;
        Ok(Total { recent, recent_scale, earlier: Decimal::new(BigInt::from_signed_bytes_le(mantissa), scale) })
    }

    fn has_earlier(&self) -> bool {
        // Even a zero can increase the scale of the sum.
        !self.earlier.mantissa.is_zero() || self.earlier.scale > 0
    }

    fn to_numeric(&self) -> Result<Numeric> {
        let inline = Numeric::inline(self.recent, self.recent_scale).filter(|_| !self.has_earlier());
        inline.map_or_else(|| Numeric::pack(self.value()).checked(), Ok)
    }

    fn value(&self) -> Decimal {
        self.earlier.add(&Decimal::new(self.recent, self.recent_scale))
    }
}

/// The state of `sum` and `avg`.
#[derive(Default)]
pub(crate) struct Sum {
    count: i64,
    finite: Total,
    /// The float sum of the values that are not finite.
    special: f64,
}

impl Sum {
    pub(crate) fn push(&mut self, value: &Numeric) {
        self.count += 1;
        if let Some((mantissa, scale)) = value.inline_parts() {
            self.finite.add_inline(mantissa, scale);
        } else if let Some(value) = value.decimal() {
            self.finite.add_decimal(&value);
        } else {
            self.special += value.class();
        }
    }

    pub(crate) fn merge(&mut self, other: &Sum) {
        self.count += other.count;
        self.finite.merge(&other.finite);
        self.special += other.special;
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.count.to_le_bytes());
        out.extend(self.special.to_le_bytes());
        self.finite.write(out);
    }

    pub(crate) fn read(bytes: &mut Reader<'_>) -> Result<Sum> {
        let count = i64::from_le_bytes(bytes.array()?);
        let special = f64::from_le_bytes(bytes.array()?);
        Ok(Sum { count, finite: Total::read(bytes)?, special })
    }

    /// Returns the sum, or `None` if there are no values.
    pub(crate) fn total(&self) -> Result<Option<Numeric>> {
        match self.count {
            0 => Ok(None),
            _ if self.special.is_finite() => self.finite.to_numeric().map(Some),
            _ => Ok(Some(Numeric::from_class(self.special))),
        }
    }

    /// Returns the average, or `None` if there are no values.
    pub(crate) fn average(&self) -> Result<Option<Numeric>> {
        self.total()?.map(|total| total.div(&Numeric::from(self.count))).transpose()
    }
}

/// The state of variances and standard deviations.
#[derive(Default)]
pub(crate) struct SumOfSquares {
    values: Sum,
    squares: Total,
}

impl SumOfSquares {
    pub(crate) fn push(&mut self, value: &Numeric) {
        self.values.push(value);
        if let Some((mantissa, scale)) = value.inline_parts()
            && let Some(square) = multiply(mantissa, mantissa)
        {
            self.squares.add_inline(square, 2 * scale);
        } else if let Some(value) = value.decimal() {
            self.squares.add_decimal(&value.mul(&value));
        }
    }

    pub(crate) fn merge(&mut self, other: &SumOfSquares) {
        self.values.merge(&other.values);
        self.squares.merge(&other.squares);
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        self.values.write(out);
        self.squares.write(out);
    }

    pub(crate) fn read(bytes: &mut Reader<'_>) -> Result<SumOfSquares> {
        Ok(SumOfSquares { values: Sum::read(bytes)?, squares: Total::read(bytes)? })
    }

    /// Returns the variance of a sample or a population, or `None` if there are too few values.
    pub(crate) fn variance(&self, sample: bool) -> Result<Option<Numeric>> {
        self.finish(sample, |variance| variance)
    }

    /// Returns the square root of the rounded variance, with the same scale.
    pub(crate) fn deviation(&self, sample: bool) -> Result<Option<Numeric>> {
        self.finish(sample, |variance| variance.sqrt(variance.scale))
    }

    fn finish(&self, sample: bool, from_variance: fn(Decimal) -> Decimal) -> Result<Option<Numeric>> {
        let degrees_of_freedom = self.values.count - i64::from(sample);
        if degrees_of_freedom <= 0 {
            return Ok(None);
        }
        if !self.values.special.is_finite() {
            return Ok(Some(Numeric::nan()));
        }
        let count = Decimal::new(self.values.count, 0);
        let sum = self.values.finite.value();
        let numerator = count.mul(&self.squares.value()).add(&sum.mul(&sum).negate());
        if !numerator.mantissa.is_positive() {
            return Ok(Some(Numeric::ZERO));
        }
        let denominator = count.mul(&Decimal::new(degrees_of_freedom, 0));
        let scale = numerator.with_digits(|a| denominator.with_digits(|b| quotient_scale(a.head(), b.head())));
        Numeric::pack(from_variance(numerator.div(&denominator, scale, Rounding::Nearest))).checked().map(Some)
    }
}

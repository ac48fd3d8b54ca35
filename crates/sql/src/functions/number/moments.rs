//! Running sums for the statistical aggregates of floats, by the algorithm of Youngs and Cramer (1971).
//!
//! Invariant: the order of the floating-point operations is PostgreSQL's, because it determines the last digits. A
//! value that is not finite makes the sums of squares NaN, and an overflow of finite values is an error.

use super::float::overflow;
use atoll_model::Result;

/// The count and the sum of one variable, and the sum of its squared deviations from the mean.
#[derive(Clone, Copy, Default)]
pub(super) struct Moments {
    count: f64,
    sum: f64,
    squares: f64,
}

impl Moments {
    pub(super) fn push(&mut self, value: f64) -> Result<()> {
        self.update(value, |deviation, pairs| deviation * deviation / pairs).map(drop)
    }

    /// Adds `value` and returns its deviation from the mean times the count. `increment` receives that product and
    /// `n * (n - 1)`, and returns the growth of the sum of squares.
    fn update(&mut self, value: f64, increment: fn(f64, f64) -> f64) -> Result<f64> {
        let previous = *self;
        self.count += 1.0;
        self.sum += value;
        let deviation = value * self.count - self.sum;
        if previous.count > 0.0 {
            self.squares += increment(deviation, self.count * previous.count);
        }
        let is_infinite = self.sum.is_infinite() || self.squares.is_infinite();
        if is_infinite && previous.sum.is_finite() && value.is_finite() {
            return Err(overflow());
        }
        if is_infinite || !value.is_finite() {
            self.squares = f64::NAN;
        }
        Ok(deviation)
    }

    pub(super) fn mean(&self) -> Option<f64> {
        self.per_value(self.sum, false)
    }

    pub(super) fn sum_of_squares(&self) -> Option<f64> {
        (self.count > 0.0).then_some(self.squares)
    }

    pub(super) fn variance(&self, sample: bool) -> Option<f64> {
        self.per_value(self.squares, sample)
    }

    pub(super) fn deviation(&self, sample: bool) -> Option<f64> {
        self.variance(sample).map(f64::sqrt)
    }

    /// Divides `total` by the degrees of freedom, if there are any.
    fn per_value(&self, total: f64, sample: bool) -> Option<f64> {
        let degrees_of_freedom = if sample { self.count - 1.0 } else { self.count };
        (degrees_of_freedom > 0.0).then(|| total / degrees_of_freedom)
    }
}

/// The moments of an independent variable `x` and a dependent variable `y`.
#[derive(Default)]
pub(super) struct Regression {
    pub(super) x: Moments,
    pub(super) y: Moments,
    /// The sum of the products of both deviations.
    products: f64,
}

impl Regression {
    pub(super) fn push(&mut self, y: f64, x: f64) -> Result<()> {
        let increment: fn(f64, f64) -> f64 = |deviation, pairs| deviation * deviation * (1.0 / pairs);
        let previous_count = self.x.count;
        let product = self.x.update(x, increment)? * self.y.update(y, increment)?;
        if previous_count > 0.0 {
            self.products += product * (1.0 / (self.x.count * previous_count));
        }
        if !self.x.sum.is_finite() || !self.y.sum.is_finite() {
            self.products = f64::NAN;
        }
        if self.products.is_infinite() { Err(overflow()) } else { Ok(()) }
    }

    pub(super) fn sum_of_products(&self) -> Option<f64> {
        (self.x.count > 0.0).then_some(self.products)
    }

    pub(super) fn covariance(&self, sample: bool) -> Option<f64> {
        self.x.per_value(self.products, sample)
    }

    pub(super) fn correlation(&self) -> Option<f64> {
        let (xx, yy) = (self.x.squares, self.y.squares);
        (xx != 0.0 && yy != 0.0).then(|| self.products / (xx * yy).sqrt())
    }

    /// Returns the coefficient of determination. A horizontal line is a perfect fit.
    pub(super) fn r_squared(&self) -> Option<f64> {
        let (xx, yy) = (self.x.squares, self.y.squares);
        (xx != 0.0).then(|| if yy == 0.0 { 1.0 } else { self.products * self.products / (xx * yy) })
    }

    pub(super) fn slope(&self) -> Option<f64> {
        (self.x.squares != 0.0).then(|| self.products / self.x.squares)
    }

    pub(super) fn intercept(&self) -> Option<f64> {
        (self.x.squares != 0.0).then(|| (self.y.sum - self.x.sum * self.products / self.x.squares) / self.x.count)
    }
}

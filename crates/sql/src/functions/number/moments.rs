//! Running sums for the statistical aggregates of floats, by the algorithm of Youngs and Cramer (1971).
//!
//! Invariant: the order of the floating-point operations is PostgreSQL's, because it determines the last digits. A
//! value that is not finite makes the sums of squares NaN, and an overflow of finite values is an error.

use super::float::overflow;
use atoll_model::Result;
use atoll_model::binary::Reader;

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
        let is_infinite = previous.count > 0.0 && (self.sum.is_infinite() || self.squares.is_infinite());
        if is_infinite && previous.sum.is_finite() && value.is_finite() {
            return Err(overflow());
        }
        if is_infinite || !value.is_finite() {
            self.squares = f64::NAN;
        }
        Ok(deviation)
    }

    /// Adds the values of another state, and returns the difference of the two means.
    pub(super) fn combine(&mut self, other: &Moments) -> Result<f64> {
        let own = *self;
        if own.count == 0.0 || other.count == 0.0 {
            *self = if own.count == 0.0 { *other } else { own };
            return Ok(0.0);
        }
        let count = own.count + other.count;
        let sum = own.sum + other.sum;
        let distance = own.sum / own.count - other.sum / other.count;
        let squares = own.squares + other.squares + own.count * other.count * distance * distance / count;
        *self = Moments { count, sum, squares };
        let overflows = (sum.is_infinite() || squares.is_infinite()) && own.sum.is_finite() && other.sum.is_finite();
        if overflows { Err(overflow()) } else { Ok(distance) }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend([self.count, self.sum, self.squares].into_iter().flat_map(f64::to_le_bytes));
    }

    pub(super) fn read(bytes: &mut Reader<'_>) -> Result<Moments> {
        let mut next = || bytes.array::<8>().map(f64::from_le_bytes);
        Ok(Moments { count: next()?, sum: next()?, squares: next()? })
    }

    /// Converts from the array that PostgreSQL's transition functions use.
    pub(super) fn from_state([count, sum, squares]: [f64; 3]) -> Moments {
        Moments { count, sum, squares }
    }

    pub(super) fn state(&self) -> [f64; 3] {
        [self.count, self.sum, self.squares]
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
        let has_none = if sample { self.count <= 1.0 } else { self.count == 0.0 };
        (!has_none).then(|| total / degrees_of_freedom)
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

    pub(super) fn combine(&mut self, other: &Regression) -> Result<()> {
        let pairs = self.x.count * other.x.count;
        let x_distance = self.x.combine(&other.x)?;
        let y_distance = self.y.combine(&other.y)?;
        self.products += other.products;
        if pairs > 0.0 {
            self.products += pairs * x_distance * y_distance / self.x.count;
        }
        if self.products.is_infinite() { Err(overflow()) } else { Ok(()) }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.x.write(out);
        self.y.write(out);
        out.extend(self.products.to_le_bytes());
    }

    pub(super) fn read(bytes: &mut Reader<'_>) -> Result<Regression> {
        let x = Moments::read(bytes)?;
        let y = Moments::read(bytes)?;
        Ok(Regression { x, y, products: f64::from_le_bytes(bytes.array()?) })
    }

    /// Converts from the array that PostgreSQL's transition functions use.
    pub(super) fn from_state([count, x, xx, y, yy, products]: [f64; 6]) -> Regression {
        Regression { x: Moments::from_state([count, x, xx]), y: Moments::from_state([count, y, yy]), products }
    }

    pub(super) fn state(&self) -> [f64; 6] {
        [self.x.count, self.x.sum, self.x.squares, self.y.sum, self.y.squares, self.products]
    }

    pub(super) fn sum_of_products(&self) -> Option<f64> {
        (self.x.count > 0.0).then_some(self.products)
    }

    pub(super) fn covariance(&self, sample: bool) -> Option<f64> {
        self.x.per_value(self.products, sample)
    }

    pub(super) fn correlation(&self) -> Option<f64> {
        let xx = self.x.squares;
        let yy = self.y.squares;
        (xx != 0.0 && yy != 0.0).then(|| self.products / (xx * yy).sqrt())
    }

    /// Returns the coefficient of determination. A horizontal line is a perfect fit.
    pub(super) fn r_squared(&self) -> Option<f64> {
        let xx = self.x.squares;
        let yy = self.y.squares;
        (xx != 0.0).then(|| if yy == 0.0 { 1.0 } else { self.products * self.products / (xx * yy) })
    }

    pub(super) fn slope(&self) -> Option<f64> {
        (self.x.squares != 0.0).then(|| self.products / self.x.squares)
    }

    pub(super) fn intercept(&self) -> Option<f64> {
        (self.x.squares != 0.0).then(|| (self.y.sum - self.x.sum * self.products / self.x.squares) / self.x.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regression(points: &[(f64, f64)]) -> Result<Regression> {
        let mut state = Regression::default();
        points.iter().try_for_each(|(y, x)| state.push(*y, *x)).map(|()| state)
    }

    #[test]
    fn written_states_combine_to_that_of_all_rows() -> Result<()> {
        let points = [(1.0, 2.0), (4.0, 3.0), (-2.0, 7.0), (9.0, 11.0), (5.0, 0.5)];
        let results = |state: &Regression| [state.x.squares, state.y.squares, state.y.sum, state.products];
        for split in 0..=points.len() {
            let mut state = regression(&points[..split])?;
            let mut bytes = Vec::new();
            regression(&points[split..])?.write(&mut bytes);
            state.combine(&Regression::read(&mut Reader::new(&bytes))?)?;
            for (combined, whole) in results(&state).into_iter().zip(results(&regression(&points)?)) {
                assert!((combined - whole).abs() < 1e-9, "{combined} and {whole} after {split} points");
            }
        }
        Ok(())
    }
}

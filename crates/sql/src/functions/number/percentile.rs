//! The ordered-set aggregate `percentile_cont` for `double precision` and `interval`.
//!
//! Invariant: the values arrive in sorted order and without NULLs.

use super::errors::out_of_range;
use super::float::abbreviate;
use crate::catalog::TypeId;
use crate::functions::registry::Registry;
use crate::functions::{Accumulator, Call};
use crate::types::{Datum, FromDatum, Interval};
use atoll_model::Result;

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate(&["percentile_cont(float8,float8)", "percentile_cont(_float8,float8)"], percentile::<f64>);
    registry
        .aggregate(&["percentile_cont(float8,interval)", "percentile_cont(_float8,interval)"], percentile::<Interval>);
}

/// A type with linear interpolation.
trait Continuous: for<'a> FromDatum<'a> + Into<Datum> + Copy + Send + 'static {
    const TYPE: TypeId;

    /// Returns the value at `fraction` of the distance from `self` to `next`.
    fn interpolate(self, next: Self, fraction: f64) -> Result<Self>;
}

impl Continuous for f64 {
    const TYPE: TypeId = TypeId::FLOAT8;

    fn interpolate(self, next: f64, fraction: f64) -> Result<f64> {
        Ok(self + fraction * (next - self))
    }
}

impl Continuous for Interval {
    const TYPE: TypeId = TypeId::INTERVAL;

    fn interpolate(self, next: Interval, fraction: f64) -> Result<Interval> {
        next.checked_sub(self)?.multiply(fraction)?.checked_add(self)
    }
}

struct Percentile<T> {
    values: Vec<T>,
}

fn percentile<T: Continuous>() -> Box<dyn Accumulator> {
    Box::new(Percentile::<T> { values: Vec::new() })
}

impl<T: Continuous> Percentile<T> {
    fn value_at(&self, fraction: &Datum) -> Result<Datum> {
        let Some(fraction) = fraction.get::<Option<f64>>()? else { return Ok(Datum::Null) };
        if !(0.0..=1.0).contains(&fraction) {
            return Err(out_of_range(format!("percentile value {} is not between 0 and 1", abbreviate(fraction))));
        }
        let position = fraction * self.values.len().saturating_sub(1) as f64;
        let below = position.floor() as usize;
        let above = position.ceil() as usize;
        match (self.values.get(below).copied(), self.values.get(above).copied()) {
            (Some(low), Some(high)) if below < above => low.interpolate(high, position.fract()).map(Into::into),
            (value, _) => Ok(value.map_or(Datum::Null, Into::into)),
        }
    }
}

impl<T: Continuous> Accumulator for Percentile<T> {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.values.push(call.argument(0)?);
        Ok(())
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        match call.argument::<&Datum>(0)? {
            Datum::Array(_) if self.values.is_empty() => Ok(Datum::Null),
            Datum::Array(fractions) => fractions.map(T::TYPE, |fraction| self.value_at(fraction)).map(Datum::Array),
            fraction => self.value_at(fraction),
        }
    }
}

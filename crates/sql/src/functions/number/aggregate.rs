//! Sums, averages, statistics and bitwise aggregates of numbers.
//!
//! Invariant: all of these skip rows with a NULL argument, and all but `regr_count` return NULL if no row remains.

use super::float::add;
use super::integer::fit;
use super::moments::{Moments, Regression};
use crate::functions::registry::{Registry, state_of};
use crate::functions::{Accumulator, Call};
use crate::types::numeric::statistics::{Sum, SumOfSquares};
use crate::types::{Datum, FromDatum, Numeric};
use atoll_model::Result;
use atoll_model::binary::Reader;
use std::any::Any;

/// Expands to the keys of the named aggregates for the exact or the floating-point types.
macro_rules! keys {
    (exact: $($name:literal),+) => {
        &[$(
            concat!($name, "(int2)"), concat!($name, "(int4)"), concat!($name, "(int8)"), concat!($name, "(numeric)")
        ),+]
    };
    (float: $($name:literal),+) => {
        &[$(concat!($name, "(float4)"), concat!($name, "(float8)")),+]
    };
}

pub(super) fn register(registry: &mut Registry) {
    register_folds(registry);
    register_statistics(registry);
    register_regressions(registry);
}

fn register_folds(registry: &mut Registry) {
    registry.aggregate(&["sum(int2)", "sum(int4)"], || fold::<i64>(|a, b| fit(a.checked_add(b))));
    registry.aggregate(&["sum(float4)"], || Box::new(Fold::<f32> { value: None, combine: add, is_exact: false }));
    registry.aggregate(&["sum(float8)"], || Box::new(Fold::<f64> { value: None, combine: add, is_exact: false }));
    registry.aggregate(&["bit_and(int2)"], || fold::<i16>(|a, b| Ok(a & b)));
    registry.aggregate(&["bit_and(int4)"], || fold::<i32>(|a, b| Ok(a & b)));
    registry.aggregate(&["bit_and(int8)"], || fold::<i64>(|a, b| Ok(a & b)));
    registry.aggregate(&["bit_or(int2)"], || fold::<i16>(|a, b| Ok(a | b)));
    registry.aggregate(&["bit_or(int4)"], || fold::<i32>(|a, b| Ok(a | b)));
    registry.aggregate(&["bit_or(int8)"], || fold::<i64>(|a, b| Ok(a | b)));
    registry.aggregate(&["bit_xor(int2)"], || fold::<i16>(|a, b| Ok(a ^ b)));
    registry.aggregate(&["bit_xor(int4)"], || fold::<i32>(|a, b| Ok(a ^ b)));
    registry.aggregate(&["bit_xor(int8)"], || fold::<i64>(|a, b| Ok(a ^ b)));
}

fn register_statistics(registry: &mut Registry) {
    registry.aggregate(&["sum(int8)", "sum(numeric)"], || summary(Sum::total));
    registry.aggregate(keys!(exact: "avg"), || summary(Sum::average));
    registry.aggregate(keys!(exact: "var_pop"), || summary(|s: &SumOfSquares| s.variance(false)));
    registry.aggregate(keys!(exact: "var_samp", "variance"), || summary(|s: &SumOfSquares| s.variance(true)));
    registry.aggregate(keys!(exact: "stddev_pop"), || summary(|s: &SumOfSquares| s.deviation(false)));
    registry.aggregate(keys!(exact: "stddev_samp", "stddev"), || summary(|s: &SumOfSquares| s.deviation(true)));

    registry.aggregate(keys!(float: "avg"), || summary(|s: &Moments| Ok(s.mean())));
    registry.aggregate(keys!(float: "var_pop"), || summary(|s: &Moments| Ok(s.variance(false))));
    registry.aggregate(keys!(float: "var_samp", "variance"), || summary(|s: &Moments| Ok(s.variance(true))));
    registry.aggregate(keys!(float: "stddev_pop"), || summary(|s: &Moments| Ok(s.deviation(false))));
    registry.aggregate(keys!(float: "stddev_samp", "stddev"), || summary(|s: &Moments| Ok(s.deviation(true))));
}

fn register_regressions(registry: &mut Registry) {
    registry.aggregate(&["regr_count(float8,float8)"], || summary(|s: &RowCount| Ok(s.0)));
    registry.aggregate(&["regr_avgx(float8,float8)"], || summary(|s: &Regression| Ok(s.x.mean())));
    registry.aggregate(&["regr_avgy(float8,float8)"], || summary(|s: &Regression| Ok(s.y.mean())));
    registry.aggregate(&["regr_sxx(float8,float8)"], || summary(|s: &Regression| Ok(s.x.sum_of_squares())));
    registry.aggregate(&["regr_syy(float8,float8)"], || summary(|s: &Regression| Ok(s.y.sum_of_squares())));
    registry.aggregate(&["regr_sxy(float8,float8)"], || summary(|s: &Regression| Ok(s.sum_of_products())));
    registry.aggregate(&["regr_r2(float8,float8)"], || summary(|s: &Regression| Ok(s.r_squared())));
    registry.aggregate(&["regr_slope(float8,float8)"], || summary(|s: &Regression| Ok(s.slope())));
    registry.aggregate(&["regr_intercept(float8,float8)"], || summary(|s: &Regression| Ok(s.intercept())));
    registry.aggregate(&["covar_pop(float8,float8)"], || summary(|s: &Regression| Ok(s.covariance(false))));
    registry.aggregate(&["covar_samp(float8,float8)"], || summary(|s: &Regression| Ok(s.covariance(true))));
    registry.aggregate(&["corr(float8,float8)"], || summary(|s: &Regression| Ok(s.correlation())));
}

/// An aggregate that starts with its first value and combines the others with it.
struct Fold<T> {
    value: Option<T>,
    combine: fn(T, T) -> Result<T>,
    /// False if `combine` rounds, so that the grouping of the values matters.
    is_exact: bool,
}

impl<T: Copy> Fold<T> {
    fn push(&mut self, next: T) -> Result<()> {
        self.value = Some(self.value.map_or(Ok(next), |value| (self.combine)(value, next))?);
        Ok(())
    }
}

fn fold<T>(combine: fn(T, T) -> Result<T>) -> Box<dyn Accumulator>
where
    T: for<'a> FromDatum<'a> + Into<Datum> + Copy + Send + 'static,
{
    Box::new(Fold { value: None, combine, is_exact: true })
}

impl<T: for<'a> FromDatum<'a> + Into<Datum> + Copy + Send + 'static> Accumulator for Fold<T> {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.push(call.argument::<T>(0)?)
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        Ok(self.value.map_or(Datum::Null, Into::into))
    }

    fn mergeable_state(&self) -> Option<&dyn Any> {
        if self.is_exact { Some(&self.value) } else { None }
    }

    fn merge(&mut self, later: &dyn Accumulator) -> Result<()> {
        state_of::<Option<T>>(later)?.map_or(Ok(()), |next| self.push(next))
    }
}

/// A state from which several aggregates derive their results.
trait State: Default + Send + 'static {
    /// Adds the rows of another state, if that is exact.
    const MERGE: Option<fn(&mut Self, &Self)> = None;

    fn add_row(&mut self, call: &Call<'_>) -> Result<()>;

    fn write_partial(&self, out: &mut Vec<u8>);

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()>;
}

/// An aggregate that applies `result` to a [`State`].
struct Summary<S, R> {
    state: S,
    result: fn(&S) -> Result<R>,
}

fn summary<S: State, R: Into<Datum> + 'static>(result: fn(&S) -> Result<R>) -> Box<dyn Accumulator> {
    Box::new(Summary { state: S::default(), result })
}

impl<S: State, R: Into<Datum>> Accumulator for Summary<S, R> {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.state.add_row(call)
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        (self.result)(&self.state).map(Into::into)
    }

    fn mergeable_state(&self) -> Option<&dyn Any> {
        if S::MERGE.is_some() { Some(&self.state) } else { None }
    }

    fn merge(&mut self, later: &dyn Accumulator) -> Result<()> {
        let later = state_of::<S>(later)?;
        if let Some(merge) = S::MERGE {
            merge(&mut self.state, later);
        }
        Ok(())
    }

    fn write_partial_state(&self, out: &mut Vec<u8>) -> bool {
        self.state.write_partial(out);
        true
    }

    fn add_partial_state(&mut self, bytes: &[u8]) -> Result<()> {
        self.state.add_partial(&mut Reader::new(bytes))
    }
}

/// Returns the first argument, which is an integer or a `numeric`.
fn exact_argument(call: &Call<'_>) -> Result<Numeric> {
    match call.arguments.first() {
        Some(Datum::Numeric(value)) => Ok(value.clone()),
        _ => call.argument::<i64>(0).map(Numeric::from),
    }
}

impl State for Sum {
    const MERGE: Option<fn(&mut Self, &Self)> = Some(Self::merge);

    fn add_row(&mut self, call: &Call<'_>) -> Result<()> {
        exact_argument(call).map(|value| self.push(&value))
    }

    fn write_partial(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()> {
        Sum::read(bytes).map(|other| self.merge(&other))
    }
}

impl State for SumOfSquares {
    const MERGE: Option<fn(&mut Self, &Self)> = Some(Self::merge);

    fn add_row(&mut self, call: &Call<'_>) -> Result<()> {
        exact_argument(call).map(|value| self.push(&value))
    }

    fn write_partial(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()> {
        SumOfSquares::read(bytes).map(|other| self.merge(&other))
    }
}

impl State for Moments {
    fn add_row(&mut self, call: &Call<'_>) -> Result<()> {
        self.push(call.argument(0)?)
    }

    fn write_partial(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()> {
        self.combine(&Moments::read(bytes)?).map(drop)
    }
}

impl State for Regression {
    fn add_row(&mut self, call: &Call<'_>) -> Result<()> {
        self.push(call.argument(0)?, call.argument(1)?)
    }

    fn write_partial(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()> {
        self.combine(&Regression::read(bytes)?)
    }
}

/// The state of `regr_count`, which cannot overflow as [`Regression`] can.
#[derive(Default)]
struct RowCount(i64);

impl State for RowCount {
    fn add_row(&mut self, _: &Call<'_>) -> Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn write_partial(&self, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn add_partial(&mut self, bytes: &mut Reader<'_>) -> Result<()> {
        self.0 += i64::from_le_bytes(bytes.array()?);
        Ok(())
    }
}

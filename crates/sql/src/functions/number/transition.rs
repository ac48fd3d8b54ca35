//! The transition and final functions of the aggregates of floats, from which users build their own aggregates.
//!
//! Invariant: a state is the same array as in PostgreSQL.

use super::moments::{Moments, Regression};
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Array, Datum};
use atoll_model::{Error, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "float4_accum" | "float8_accum" (state: &Array, value: f64) => next_moments(state, |own| own.push(value))?;
        "float8_combine" (a: &Array, b: &Array) => next_moments(a, |own| own.combine(&moments(b)?).map(drop))?;
        "float8_regr_accum" (state: &Array, y: f64, x: f64) => next_regression(state, |own| own.push(y, x))?;
        "float8_regr_combine" (a: &Array, b: &Array) => next_regression(a, |own| own.combine(&regression(b)?))?;
        "float8_avg" (state: &Array) => moments(state)?.mean();
        "float8_var_pop" (state: &Array) => moments(state)?.variance(false);
        "float8_var_samp" (state: &Array) => moments(state)?.variance(true);
        "float8_stddev_pop" (state: &Array) => moments(state)?.deviation(false);
        "float8_stddev_samp" (state: &Array) => moments(state)?.deviation(true);
        "float8_regr_sxx" (state: &Array) => regression(state)?.x.sum_of_squares();
        "float8_regr_syy" (state: &Array) => regression(state)?.y.sum_of_squares();
        "float8_regr_sxy" (state: &Array) => regression(state)?.sum_of_products();
        "float8_regr_avgx" (state: &Array) => regression(state)?.x.mean();
        "float8_regr_avgy" (state: &Array) => regression(state)?.y.mean();
        "float8_regr_r2" (state: &Array) => regression(state)?.r_squared();
        "float8_regr_slope" (state: &Array) => regression(state)?.slope();
        "float8_regr_intercept" (state: &Array) => regression(state)?.intercept();
        "float8_covar_pop" (state: &Array) => regression(state)?.covariance(false);
        "float8_covar_samp" (state: &Array) => regression(state)?.covariance(true);
        "float8_corr" (state: &Array) => regression(state)?.correlation();
    }
}

fn read<const N: usize>(state: &Array) -> Result<[f64; N]> {
    let values: Option<Vec<f64>> = state.elements().iter().map(|value| value.try_get()).collect();
    let values = values.filter(|_| state.dimensions().len() == 1).and_then(|values| <[f64; N]>::try_from(values).ok());
    values.ok_or_else(|| Error::invalid_value(format!("expected {N}-element float8 array")))
}

fn moments(state: &Array) -> Result<Moments> {
    read(state).map(Moments::from_state)
}

fn next_moments(state: &Array, step: impl FnOnce(&mut Moments) -> Result<()>) -> Result<Array> {
    let mut own = moments(state)?;
    step(&mut own)?;
    Ok(Array::from_elements(TypeId::FLOAT8, own.state().map(Datum::Float8).into()))
}

fn regression(state: &Array) -> Result<Regression> {
    read(state).map(Regression::from_state)
}

fn next_regression(state: &Array, step: impl FnOnce(&mut Regression) -> Result<()>) -> Result<Array> {
    let mut own = regression(state)?;
    step(&mut own)?;
    Ok(Array::from_elements(TypeId::FLOAT8, own.state().map(Datum::Float8).into()))
}

//! Random numbers in a range or with a normal distribution, and random samples of arrays.
//!
//! Invariant: all use the session's generator, so `setseed` makes them repeatable.

use super::Environment;
use super::registry::{Registry, scalar_functions};
use crate::types::{Array, Datum, Dimension, Numeric};
use atoll_model::{Error, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "int4random" (min: i32, max: i32) => between(min.into(), max.into(), call.environment)? as i32;
        "int8random" (min: i64, max: i64) => between(min.into(), max.into(), call.environment)? as i64;
        "numeric_random" (min: &Numeric, max: &Numeric) => numeric_between(min, max, call.environment)?;
        "drandom_normal" (mean: f64, deviation: f64) => mean + deviation * standard_normal(call.environment);
        "array_sample" (array: &Array, count: Option<i32>) => sample(array, count, call.environment)?;
    }
}

/// Returns a uniformly distributed integer. Both bounds are inclusive.
fn between(min: i128, max: i128, environment: &dyn Environment) -> Result<i128> {
    if min > max {
        return Err(Error::invalid_value("lower bound must be less than or equal to upper bound"));
    }
    let width = max.abs_diff(min);
    loop {
        let bits = (u128::from(environment.random()) << 64) | u128::from(environment.random());
        let offset = bits.checked_shr(width.leading_zeros()).unwrap_or(0);
        if offset <= width {
            return Ok(min.wrapping_add_unsigned(offset));
        }
    }
}

fn numeric_between(min: &Numeric, max: &Numeric, environment: &dyn Environment) -> Result<Numeric> {
    if !min.is_finite() || !max.is_finite() {
        return Err(Error::invalid_value("bounds cannot be NaN or infinity"));
    }
    let scale = min.scale().max(max.scale());
    let (Some(min), Some(max)) = (min.to_scaled(scale), max.to_scaled(scale)) else {
        return Err(Error::unsupported("random with bounds of more than 38 digits is not supported"));
    };
    Ok(Numeric::from_scaled(between(min, max, environment)?, scale))
}

/// The Box-Muller transform.
fn standard_normal(environment: &dyn Environment) -> f64 {
    let positive = || 1.0 - (environment.random() >> 12) as f64 * f64::EPSILON;
    (-2.0 * positive().ln()).sqrt() * (std::f64::consts::TAU * positive()).sin()
}

/// Returns `count` items of the first dimension in random order. `None` keeps all items and the lower bound.
fn sample(array: &Array, count: Option<i32>, environment: &dyn Environment) -> Result<Array> {
    let mut dimensions = array.dimensions().to_vec();
    let available = dimensions.first().map_or(0, |first| first.length);
    let length = count.unwrap_or(available);
    if !(0..=available).contains(&length) {
        return Err(Error::invalid_value(format!("sample size must be between 0 and {available}")));
    }
    if length == 0 {
        return Ok(Array::from_elements(array.element_type(), Vec::new()));
    }
    let mut items: Vec<&[Datum]> = array.elements().chunks(array.elements().len() / available as usize).collect();
    for index in 0..length {
        items.swap(index as usize, between(index.into(), (available - 1).into(), environment)? as usize);
    }
    if count.is_some() {
        dimensions[0] = Dimension { lower: 1, length };
    }
    Array::new(array.element_type(), dimensions, items[..length as usize].concat())
}

//! Functions over a range of numbers: `generate_series`, `width_bucket`, and `in_range` for window frames.
//!
//! Invariant: a series or a frame that reaches the limit of an integer type ends there instead of overflowing.

use super::float::to_integer;
use super::integer::fit;
use crate::functions::Rows;
use crate::functions::registry::{Registry, scalar_functions, set_functions, single_column};
use crate::types::Numeric;
use crate::types::float::compare;
use atoll_model::{Error, ErrorKind, Result};
use std::cmp::Ordering;
use std::iter::successors;

pub(super) fn register(registry: &mut Registry) {
    set_functions! { registry, call;
        "generate_series_int4" | "generate_series_step_int4" (start: i64, stop: i64, step: Option<i64>) =>
            single_column(integer_series(start, stop, step.unwrap_or(1))?.map(|value| value as i32));
        "generate_series_int8" | "generate_series_step_int8" (start: i64, stop: i64, step: Option<i64>) =>
            single_column(integer_series(start, stop, step.unwrap_or(1))?);
        "generate_series_numeric" | "generate_series_step_numeric"
            (start: &Numeric, stop: &Numeric, step: Option<&Numeric>) =>
            numeric_series(start.clone(), stop.clone(), step.cloned().unwrap_or(Numeric::ONE))?;
    }
    scalar_functions! { registry, call;
        "width_bucket_float8" (value: f64, first: f64, last: f64, count: i32) =>
            float_bucket(value, first, last, count)?;
        "width_bucket_numeric" (value: &Numeric, first: &Numeric, last: &Numeric, count: i32) =>
            numeric_bucket(value, first, last, count)?;
        "in_range_int2_int2" | "in_range_int2_int4" | "in_range_int2_int8" | "in_range_int4_int2"
            | "in_range_int4_int4" | "in_range_int4_int8" | "in_range_int8_int8"
            (value: i64, base: i64, offset: i64, subtract: bool, less: bool) =>
            in_range(compare_integer_bound(value, base, offset, subtract)?, less);
        "in_range_float4_float8" | "in_range_float8_float8"
            (value: f64, base: f64, offset: f64, subtract: bool, less: bool) =>
            in_range(compare_float_bound(value, base, offset, subtract)?, less);
        "in_range_numeric_numeric" (value: &Numeric, base: &Numeric, offset: &Numeric, subtract: bool, less: bool) =>
            in_range(compare_numeric_bound(value, base, offset, subtract)?, less);
    }
}

fn zero_step() -> Error {
    Error::invalid_value("step size cannot equal zero")
}

fn integer_series(start: i64, stop: i64, step: i64) -> Result<impl Iterator<Item = i64> + Send + 'static> {
    if step == 0 {
        return Err(zero_step());
    }
    let values = successors(Some(start), move |value: &i64| value.checked_add(step));
    Ok(values.take_while(move |value| value.cmp(&stop) != step.cmp(&0)))
}

fn numeric_series(start: Numeric, stop: Numeric, step: Numeric) -> Result<Rows> {
    for (name, value) in [("start value", &start), ("stop value", &stop), ("step size", &step)] {
        if !value.is_finite() {
            let special = if value.is_nan() { "NaN" } else { "infinity" };
            return Err(Error::invalid_value(format!("{name} cannot be {special}")));
        }
    }
    let direction = step.compare(&Numeric::ZERO);
    if direction.is_eq() {
        return Err(zero_step());
    }
    // A sum that overflows is beyond `stop`.
    let values = successors(Some(start), move |value: &Numeric| value.add(&step).ok());
    Ok(single_column(values.take_while(move |value| value.compare(&stop) != direction)))
}

/// Validates the arguments of `width_bucket`. `direction` is the order of the first bound relative to the last.
fn check_buckets(count: i32, has_nan: bool, has_infinite_bound: bool, direction: Ordering) -> Result<()> {
    let problems = [
        (count <= 0, "count must be greater than zero"),
        (has_nan, "operand, lower bound, and upper bound cannot be NaN"),
        (has_infinite_bound, "lower and upper bounds must be finite"),
        (direction.is_eq(), "lower bound cannot equal upper bound"),
    ];
    match problems.into_iter().find(|(applies, _)| *applies) {
        Some((_, message)) => Err(Error::new(ErrorKind::InvalidWidthBucket, message)),
        None => Ok(()),
    }
}

fn float_bucket(value: f64, first: f64, last: f64, count: i32) -> Result<i32> {
    let direction = compare(first, last);
    let has_nan = value.is_nan() || first.is_nan() || last.is_nan();
    check_buckets(count, has_nan, first.is_infinite() || last.is_infinite(), direction)?;
    if compare(value, first) == direction {
        Ok(0)
    } else if compare(value, last) != direction {
        fit(Some(i64::from(count) + 1))
    } else {
        to_integer((f64::from(count) * (value - first) / (last - first) + 1.0).trunc())
    }
}

fn numeric_bucket(value: &Numeric, first: &Numeric, last: &Numeric, count: i32) -> Result<i32> {
    let direction = first.compare(last);
    let has_nan = value.is_nan() || first.is_nan() || last.is_nan();
    check_buckets(count, has_nan, first.is_infinite() || last.is_infinite(), direction)?;
    if value.compare(first) == direction {
        Ok(0)
    } else if value.compare(last) != direction {
        fit(Some(i64::from(count) + 1))
    } else {
        let position = value.sub(first)?.mul(&Numeric::from(i64::from(count)))?.div(&last.sub(first)?)?;
        position.floor().add(&Numeric::ONE)?.to_i32()
    }
}

/// Returns true if a value with the given order relative to a frame's bound is inside the frame.
pub(in crate::functions) fn in_range(order: Ordering, less: bool) -> bool {
    if less { order.is_le() } else { order.is_ge() }
}

pub(in crate::functions) fn check_offset(is_invalid: bool) -> Result<()> {
    if is_invalid {
        return Err(Error::new(
            ErrorKind::InvalidFrameOffset,
            "invalid preceding or following size in window function",
        ));
    }
    Ok(())
}

fn compare_integer_bound(value: i64, base: i64, offset: i64, subtract: bool) -> Result<Ordering> {
    check_offset(offset < 0)?;
    let bound = i128::from(base) + i128::from(if subtract { -offset } else { offset });
    Ok(i128::from(value).cmp(&bound))
}

/// An infinite offset from the opposite infinity has no defined bound. Such a frame includes every value but NaN.
fn compare_float_bound(value: f64, base: f64, offset: f64, subtract: bool) -> Result<Ordering> {
    check_offset(offset.is_nan() || offset < 0.0)?;
    let bound = if subtract { base - offset } else { base + offset };
    Ok(if bound.is_nan() && !base.is_nan() { value.is_nan().cmp(&false) } else { compare(value, bound) })
}

/// Follows the rules of [`compare_float_bound`].
fn compare_numeric_bound(value: &Numeric, base: &Numeric, offset: &Numeric, subtract: bool) -> Result<Ordering> {
    check_offset(offset.is_nan() || offset.is_negative())?;
    let bound = if subtract { base.sub(offset)? } else { base.add(offset)? };
    Ok(if bound.is_nan() && !base.is_nan() { value.is_nan().cmp(&false) } else { value.compare(&bound) })
}

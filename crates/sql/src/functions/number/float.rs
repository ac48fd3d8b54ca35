//! Arithmetic, casts and elementary functions of `real` and `double precision`.
//!
//! Invariant: finite operands never produce an infinity, and a result that is rounded to zero is an underflow.

use super::errors::out_of_range;
use super::integer::{SqlInteger, fit};
use crate::functions::Environment;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use crate::types::float::{check_logarithm, check_power, check_square_root, compare, division_by_zero, write_f64};
use atoll_model::{Error, Result};
use num_traits::Float;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "float4pl" (a: f32, b: f32) => add(a, b)?;
        "float4mi" (a: f32, b: f32) => add(a, -b)?;
        "float4mul" (a: f32, b: f32) => multiply(a, b)?;
        "float4div" (a: f32, b: f32) => divide(a, b)?;
        "float4um" (a: f32) => -a;
        "float4up" (a: f32) => a;
        "float4abs" (a: f32) => a.abs();
        "float4larger" (a: f32, b: f32) => if compare(a.into(), b.into()).is_gt() { a } else { b };
        "float4smaller" (a: f32, b: f32) => if compare(a.into(), b.into()).is_lt() { a } else { b };

        "float8pl" | "float48pl" | "float84pl" (a: f64, b: f64) => add(a, b)?;
        "float8mi" | "float48mi" | "float84mi" (a: f64, b: f64) => add(a, -b)?;
        "float8mul" | "float48mul" | "float84mul" (a: f64, b: f64) => multiply(a, b)?;
        "float8div" | "float48div" | "float84div" (a: f64, b: f64) => divide(a, b)?;
        "float8um" (a: f64) => -a;
        "float8up" | "ftod" (a: f64) => a;
        "float8abs" (a: f64) => a.abs();
        "float8larger" (a: f64, b: f64) => if compare(a, b).is_gt() { a } else { b };
        "float8smaller" (a: f64, b: f64) => if compare(a, b).is_lt() { a } else { b };

        "dtof" (a: f64) => check_range(a as f32, a.is_infinite(), a == 0.0)?;
        "i2tof" | "i4tof" | "i8tof" (a: i64) => a as f32;
        "i2tod" | "i4tod" | "i8tod" (a: i64) => a as f64;
        "ftoi2" | "dtoi2" (a: f64) => to_integer::<i16>(a)?;
        "ftoi4" | "dtoi4" (a: f64) => to_integer::<i32>(a)?;
        "ftoi8" | "dtoi8" (a: f64) => to_integer::<i64>(a)?;

        "dround" (a: f64) => a.round_ties_even();
        "dtrunc" (a: f64) => a.trunc();
        "dceil" (a: f64) => a.ceil();
        "dfloor" (a: f64) => a.floor();
        "dsign" (a: f64) => if a == 0.0 || a.is_nan() { 0.0f64 } else { a.signum() };
        "dsqrt" (a: f64) => check_square_root(a).map(|()| a.sqrt())?;
        "dcbrt" (a: f64) => a.cbrt();
        "dpow" (a: f64, b: f64) => power(a, b)?;
        "dexp" (a: f64) => check_range(a.exp(), a.is_infinite(), a.is_infinite())?;
        "dlog1" (a: f64) => check_logarithm(a).map(|()| a.ln())?;
        "dlog10" (a: f64) => check_logarithm(a).map(|()| a.log10())?;

        "drandom" () => (call.environment.random() >> 12) as f64 * f64::EPSILON;
        "setseed" (seed: f64) => set_seed(seed, call.environment)?;
    }
}

pub(super) fn overflow() -> Error {
    out_of_range("value out of range: overflow")
}

/// Returns `result`, unless it is infinite or zero where the operands do not allow that.
fn check_range<T: Float>(result: T, may_be_infinite: bool, may_be_zero: bool) -> Result<T> {
    if result.is_infinite() && !may_be_infinite {
        return Err(overflow());
    }
    if result == T::zero() && !may_be_zero {
        return Err(out_of_range("value out of range: underflow"));
    }
    Ok(result)
}

pub(super) fn add<T: Float>(a: T, b: T) -> Result<T> {
    check_range(a + b, a.is_infinite() || b.is_infinite(), true)
}

pub(super) fn multiply<T: Float>(a: T, b: T) -> Result<T> {
    check_range(a * b, a.is_infinite() || b.is_infinite(), a == T::zero() || b == T::zero())
}

pub(super) fn divide<T: Float>(a: T, b: T) -> Result<T> {
    if b == T::zero() && !a.is_nan() {
        return Err(division_by_zero());
    }
    check_range(a / b, a.is_infinite(), a == T::zero() || b.is_infinite())
}

fn power(base: f64, exponent: f64) -> Result<f64> {
    if !base.is_nan() && !exponent.is_nan() {
        check_power(base, exponent, exponent.floor() == exponent)?;
    }
    let has_infinity = base.is_infinite() || exponent.is_infinite();
    check_range(base.powf(exponent), has_infinity, has_infinity || base == 0.0)
}

/// Rounds half to even, and fails with 22003 if the result does not fit in `T`.
pub(super) fn to_integer<T: SqlInteger>(value: f64) -> Result<T> {
    let rounded = value.round_ties_even();
    let limit = -(i64::MIN as f64);
    fit((-limit..limit).contains(&rounded).then_some(rounded as i64))
}

fn set_seed(seed: f64, environment: &dyn Environment) -> Result<Datum> {
    if !(-1.0..=1.0).contains(&seed) {
        return Err(Error::invalid_value(format!(
            "setseed parameter {} is out of allowed range [-1,1]",
            abbreviate(seed)
        )));
    }
    // PostgreSQL derives the same integer, so the same generator yields the same sequence.
    environment.set_seed((seed * ((1u64 << 52) - 1) as f64) as i64 as u64);
    Ok(Datum::Void)
}

/// Formats a value with six significant digits, for an error message.
pub(super) fn abbreviate(value: f64) -> String {
    let mut text = String::new();
    write_f64(value, 6 - 15, &mut text);
    text
}

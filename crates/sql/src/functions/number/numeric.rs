//! Operators, casts and mathematical functions of `numeric`.
//!
//! Invariant: the loops of `gcd` and `factorial` can run for seconds on large operands, so they check for interrupts.

use super::errors::out_of_range;
use crate::functions::Environment;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Numeric;
use crate::types::numeric::{math, overflow};
use atoll_model::Result;

/// The largest number whose factorial is within the limits of `numeric`.
const MAX_FACTORIAL: i64 = 32_177;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "numeric_add" (a: &Numeric, b: &Numeric) => a.add(b)?;
        "numeric_sub" (a: &Numeric, b: &Numeric) => a.sub(b)?;
        "numeric_mul" (a: &Numeric, b: &Numeric) => a.mul(b)?;
        "numeric_div" (a: &Numeric, b: &Numeric) => a.div(b)?;
        "numeric_div_trunc" (a: &Numeric, b: &Numeric) => a.div_truncated(b)?;
        "numeric_mod" (a: &Numeric, b: &Numeric) => a.rem(b)?;
        "numeric_inc" (a: &Numeric) => a.add(&Numeric::ONE)?;
        "numeric_uminus" (a: &Numeric) => a.negate();
        "numeric_uplus" (a: &Numeric) => a.clone();
        "numeric_abs" (a: &Numeric) => a.abs();
        "numeric_sign" (a: &Numeric) => sign(a);
        "numeric_larger" (a: &Numeric, b: &Numeric) => if a.compare(b).is_gt() { a.clone() } else { b.clone() };
        "numeric_smaller" (a: &Numeric, b: &Numeric) => if a.compare(b).is_lt() { a.clone() } else { b.clone() };

        "numeric_round" | "round(numeric)" (a: &Numeric, scale: Option<i32>) => a.round(scale.unwrap_or(0))?;
        "numeric_trunc" | "trunc(numeric)" (a: &Numeric, scale: Option<i32>) => a.truncate(scale.unwrap_or(0))?;
        "numeric_ceil" (a: &Numeric) => a.ceil().checked()?;
        "numeric_floor" (a: &Numeric) => a.floor().checked()?;
        "numeric_scale" (a: &Numeric) => a.is_finite().then(|| i32::from(a.scale()));
        "numeric_min_scale" (a: &Numeric) => a.is_finite().then(|| a.min_scale());
        "numeric_trim_scale" (a: &Numeric) => a.truncate(a.min_scale())?;

        "numeric_gcd" (a: &Numeric, b: &Numeric) => gcd(a, b, call.environment)?;
        "numeric_lcm" (a: &Numeric, b: &Numeric) => lcm(a, b, call.environment)?;
        "numeric_fac" (n: i64) => factorial(n, call.environment)?;
        "numeric_sqrt" (a: &Numeric) => math::sqrt(a)?;
        "numeric_exp" (a: &Numeric) => math::exp(a)?;
        "numeric_ln" (a: &Numeric) => math::ln(a)?;
        "numeric_log" (base: &Numeric, a: &Numeric) => math::log(base, a)?;
        "log(numeric)" | "log10(numeric)" (a: &Numeric) => math::log(&Numeric::from(10i64), a)?;
        "numeric_power" (a: &Numeric, b: &Numeric) => math::power(a, b)?;

        "numeric" (a: &Numeric, modifier: i32) => a.with_modifier(modifier)?;
        "int2_numeric" | "int4_numeric" | "int8_numeric" (a: i64) => Numeric::from(a);
        "float4_numeric" (a: f32) => Numeric::from_f32(a)?;
        "float8_numeric" (a: f64) => Numeric::from_f64(a)?;
        "numeric_int2" (a: &Numeric) => a.to_i16()?;
        "numeric_int4" (a: &Numeric) => a.to_i32()?;
        "numeric_int8" (a: &Numeric) => a.to_i64()?;
        "numeric_float4" (a: &Numeric) => a.to_f32()?;
        "numeric_float8" (a: &Numeric) => a.to_f64()?;
    }
}

fn sign(value: &Numeric) -> Numeric {
    if value.is_nan() { Numeric::nan() } else { Numeric::from(value.compare(&Numeric::ZERO) as i64) }
}

fn gcd(a: &Numeric, b: &Numeric, environment: &dyn Environment) -> Result<Numeric> {
    if !a.is_finite() || !b.is_finite() {
        return Ok(Numeric::nan());
    }
    let mut dividend = a.abs();
    let mut divisor = b.abs();
    while !divisor.is_zero() {
        environment.check_interrupt()?;
        let remainder = dividend.rem(&divisor)?;
        (dividend, divisor) = (divisor, remainder);
    }
    dividend.round(i32::from(a.scale().max(b.scale())))
}

fn lcm(a: &Numeric, b: &Numeric, environment: &dyn Environment) -> Result<Numeric> {
    let divisor = gcd(a, b, environment)?;
    if divisor.is_zero() {
        return Ok(divisor);
    }
    a.div_truncated(&divisor)?.mul(b)?.abs().round(i32::from(divisor.scale()))
}

fn factorial(n: i64, environment: &dyn Environment) -> Result<Numeric> {
    if n < 0 {
        return Err(out_of_range("factorial of a negative number is undefined"));
    }
    if n > MAX_FACTORIAL {
        return Err(overflow());
    }
    (2..=n).try_fold(Numeric::ONE, |product, factor| {
        environment.check_interrupt()?;
        product.mul(&Numeric::from(factor))
    })
}

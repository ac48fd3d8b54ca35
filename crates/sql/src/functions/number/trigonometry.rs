//! Trigonometric and hyperbolic functions.
//!
//! Invariant: the functions in degrees are exact where the result is a simple number, such as `sind(30)`. To that end
//! each is scaled by its own value at a reference angle, which keeps it monotonic.

use super::errors::out_of_range;
use super::float::{divide, multiply};
use crate::functions::registry::{Registry, scalar_functions};
use atoll_model::Result;
use std::f64::consts::{LN_2, PI};

const RADIANS_PER_DEGREE: f64 = PI / 180.0;
/// Above this magnitude, `x * x + 1` and `x * x - 1` round to `x * x`.
const LARGE: f64 = (1u32 << 28) as f64;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "dpi" () => PI;
        "degrees" (x: f64) => divide(x, RADIANS_PER_DEGREE)?;
        "radians" (x: f64) => multiply(x, RADIANS_PER_DEGREE)?;

        "dsin" (x: f64) => finite(x)?.sin();
        "dcos" (x: f64) => finite(x)?.cos();
        "dtan" (x: f64) => finite(x)?.tan();
        "dcot" (x: f64) => finite(x)?.tan().recip();
        "dasin" (x: f64) => within(x, -1.0, 1.0)?.asin();
        "dacos" (x: f64) => within(x, -1.0, 1.0)?.acos();
        "datan" (x: f64) => x.atan();
        "datan2" (y: f64, x: f64) => y.atan2(x);

        "dsind" (x: f64) => sin_cos_degrees(finite(x)?).0;
        "dcosd" (x: f64) => sin_cos_degrees(finite(x)?).1;
        "dtand" (x: f64) => ratio_degrees(finite(x)?, |(sin, cos)| sin / cos);
        "dcotd" (x: f64) => ratio_degrees(finite(x)?, |(sin, cos)| cos / sin);
        "dasind" (x: f64) => asin_degrees(within(x, -1.0, 1.0)?);
        "dacosd" (x: f64) => acos_degrees(within(x, -1.0, 1.0)?);
        "datand" (x: f64) => x.atan() / 1f64.atan() * 45.0;
        "datan2d" (y: f64, x: f64) => y.atan2(x) / 1f64.atan() * 45.0;

        "dsinh" (x: f64) => x.sinh();
        "dcosh" (x: f64) => x.cosh();
        "dtanh" (x: f64) => x.tanh();
        "dasinh" (x: f64) => asinh(x.abs()).copysign(x);
        "dacosh" (x: f64) => acosh(within(x, 1.0, f64::INFINITY)?);
        "datanh" (x: f64) => atanh(within(x, -1.0, 1.0)?.abs()).copysign(x);
    }
}

/// Returns `x` if it is NaN or within the bounds.
fn within(x: f64, low: f64, high: f64) -> Result<f64> {
    if x < low || x > high { Err(out_of_range("input is out of range")) } else { Ok(x) }
}

fn finite(x: f64) -> Result<f64> {
    within(x, f64::MIN, f64::MAX)
}

fn sin_cos_degrees(angle: f64) -> (f64, f64) {
    let mut angle = angle % 360.0;
    let mut sin_sign = 1.0f64;
    let mut cos_sign = 1.0f64;
    if angle < 0.0 {
        (angle, sin_sign) = (-angle, -sin_sign);
    }
    if angle > 180.0 {
        (angle, sin_sign) = (360.0 - angle, -sin_sign);
    }
    if angle > 90.0 {
        (angle, cos_sign) = (180.0 - angle, -cos_sign);
    }
    let sin = if angle <= 30.0 { sin_up_to_30(angle) } else { cos_up_to_60(90.0 - angle) };
    let cos = if angle <= 60.0 { cos_up_to_60(angle) } else { sin_up_to_30(90.0 - angle) };
    (sin_sign * sin, cos_sign * cos)
}

fn sin_up_to_30(angle: f64) -> f64 {
    let sine = |degrees: f64| (degrees * RADIANS_PER_DEGREE).sin();
    sine(angle) / sine(30.0) / 2.0
}

fn cos_up_to_60(angle: f64) -> f64 {
    let versine = |degrees: f64| 1.0 - (degrees * RADIANS_PER_DEGREE).cos();
    1.0 - versine(angle) / versine(60.0) / 2.0
}

/// Returns the tangent or the cotangent, as selected by `ratio`. A zero result is positive.
fn ratio_degrees(angle: f64, ratio: fn((f64, f64)) -> f64) -> f64 {
    let result = ratio(sin_cos_degrees(angle)) / ratio(sin_cos_degrees(45.0));
    if result == 0.0 { 0.0 } else { result }
}

fn asin_degrees(x: f64) -> f64 {
    match x {
        _ if x < 0.0 => -asin_degrees(-x),
        _ if x > 0.5 => 90.0 - acos_degrees(x),
        _ => x.asin() / 0.5f64.asin() * 30.0,
    }
}

fn acos_degrees(x: f64) -> f64 {
    if x > 0.5 { x.acos() / 0.5f64.acos() * 60.0 } else { 90.0 - asin_degrees(x) }
}

// The standard library computes the inverse hyperbolic functions with other formulas than the C library, so its last
// digits differ from PostgreSQL's. The following functions take an argument that is not negative.

fn asinh(x: f64) -> f64 {
    let square = x * x;
    match x {
        _ if x < 1.0 / LARGE => x,
        _ if x > LARGE => x.ln() + LN_2,
        _ if x > 2.0 => (2.0 * x + 1.0 / ((square + 1.0).sqrt() + x)).ln(),
        _ => (x + square / (1.0 + (1.0 + square).sqrt())).ln_1p(),
    }
}

fn acosh(x: f64) -> f64 {
    let excess = x - 1.0;
    match x {
        _ if x >= LARGE => x.ln() + LN_2,
        _ if x > 2.0 => (2.0 * x - 1.0 / (x + (x * x - 1.0).sqrt())).ln(),
        _ => (excess + (2.0 * excess + excess * excess).sqrt()).ln_1p(),
    }
}

fn atanh(x: f64) -> f64 {
    let twice = 2.0 * x;
    match x {
        _ if x < 1.0 / LARGE => x,
        _ if x < 0.5 => 0.5 * (twice + twice * x / (1.0 - x)).ln_1p(),
        _ => 0.5 * (twice / (1.0 - x)).ln_1p(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_angles_are_exact() {
        assert_eq!([30.0, 90.0, 180.0, -150.0].map(|angle| sin_cos_degrees(angle).0), [0.5, 1.0, 0.0, -0.5]);
        assert_eq!([60.0, 90.0, 240.0].map(|angle| sin_cos_degrees(angle).1), [0.5, 0.0, -0.5]);
        let tangents = [45.0, 135.0, 270.0].map(|angle| ratio_degrees(angle, |(sin, cos)| sin / cos));
        assert_eq!(tangents, [1.0, -1.0, f64::NEG_INFINITY]);
        assert_eq!([-1.0, -0.5, 0.0, 0.5, 1.0].map(acos_degrees), [180.0, 120.0, 90.0, 60.0, 0.0]);
    }
}

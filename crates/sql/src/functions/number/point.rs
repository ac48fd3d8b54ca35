//! The operators on two `point` values.
//!
//! Invariant: as in PostgreSQL, coordinates that differ by at most [`TOLERANCE`] count as equal.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::extended::Point;
use crate::types::float;
use atoll_model::{Error, ErrorKind, Result};

const TOLERANCE: f64 = 1e-6;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "construct_point" (x: f64, y: f64) => Point([x, y]);
        "point_left" (a: &Point, b: &Point) => a.0[0] + TOLERANCE < b.0[0];
        "point_right" (a: &Point, b: &Point) => a.0[0] > b.0[0] + TOLERANCE;
        "point_below" (a: &Point, b: &Point) => a.0[1] + TOLERANCE < b.0[1];
        "point_above" (a: &Point, b: &Point) => a.0[1] > b.0[1] + TOLERANCE;
        "point_vert" (a: &Point, b: &Point) => is_close(a.0[0], b.0[0]);
        "point_horiz" (a: &Point, b: &Point) => is_close(a.0[1], b.0[1]);
        "point_eq" (a: &Point, b: &Point) => is_same(a, b);
        "point_ne" (a: &Point, b: &Point) => !is_same(a, b);
        "point_add" (a: &Point, b: &Point) => Point([add(a.0[0], b.0[0])?, add(a.0[1], b.0[1])?]);
        "point_sub" (a: &Point, b: &Point) => Point([add(a.0[0], -b.0[0])?, add(a.0[1], -b.0[1])?]);
        "point_mul" (a: &Point, b: &Point) => Point(product(a.0, b.0)?);
        "point_div" (a: &Point, b: &Point) => quotient(a.0, b.0)?;
        "point_slope" (a: &Point, b: &Point) => slope(a.0, b.0)?;
        "point_distance" (a: &Point, b: &Point) => length(add(a.0[0], -b.0[0])?, add(a.0[1], -b.0[1])?)?;
    }
}

fn is_close(a: f64, b: f64) -> bool {
    a == b || (a - b).abs() <= TOLERANCE
}

fn is_same(a: &Point, b: &Point) -> bool {
    a.0.into_iter().zip(b.0).all(|(a, b)| is_close(a, b) || float::compare(a, b).is_eq())
}

/// Rejects an infinite result of finite operands.
fn checked(result: f64, a: f64, b: f64) -> Result<f64> {
    if result.is_infinite() && a.is_finite() && b.is_finite() {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow"));
    }
    Ok(result)
}

fn add(a: f64, b: f64) -> Result<f64> {
    checked(a + b, a, b)
}

fn multiply(a: f64, b: f64) -> Result<f64> {
    if a * b == 0.0 && a != 0.0 && b != 0.0 { Err(underflow()) } else { checked(a * b, a, b) }
}

fn divide(a: f64, b: f64) -> Result<f64> {
    if b == 0.0 && !a.is_nan() {
        return Err(float::division_by_zero());
    }
    if a / b == 0.0 && a != 0.0 && b.is_finite() { Err(underflow()) } else { checked(a / b, a, b) }
}

fn underflow() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "value out of range: underflow")
}

/// Multiplies points as complex numbers.
fn product([a, b]: [f64; 2], [c, d]: [f64; 2]) -> Result<[f64; 2]> {
    Ok([add(multiply(a, c)?, -multiply(b, d)?)?, add(multiply(a, d)?, multiply(b, c)?)?])
}

fn quotient(dividend: [f64; 2], [c, d]: [f64; 2]) -> Result<Point> {
    let (norm, [x, y]) = (add(multiply(c, c)?, multiply(d, d)?)?, product(dividend, [c, -d])?);
    Ok(Point([divide(x, norm)?, divide(y, norm)?]))
}

fn slope(a: [f64; 2], b: [f64; 2]) -> Result<f64> {
    match (is_close(a[0], b[0]), is_close(a[1], b[1])) {
        (true, _) => Ok(f64::INFINITY),
        (_, true) => Ok(0.0),
        _ => divide(add(a[1], -b[1])?, add(a[0], -b[0])?),
    }
}

/// Returns the length of a vector. The formula rounds as PostgreSQL does, which `f64::hypot` does not.
fn length(x: f64, y: f64) -> Result<f64> {
    let (long, short) = (x.abs().max(y.abs()), x.abs().min(y.abs()));
    let is_plain = x.is_finite() && y.is_finite() && short > 0.0;
    checked(if is_plain { long * (1.0 + (short / long).powi(2)).sqrt() } else { x.hypot(y) }, x, y)
}

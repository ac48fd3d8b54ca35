//! Arithmetic on coordinates and points, which fails on overflow and underflow.
//!
//! Invariant: as in PostgreSQL, coordinates that differ by at most [`TOLERANCE`] count as equal.

use crate::types::float;
use atoll_model::{Error, ErrorKind, Result};

pub(crate) const TOLERANCE: f64 = 1e-6;

/// The coordinates of a point.
pub(crate) type Xy = [f64; 2];

pub(crate) fn is_close(a: f64, b: f64) -> bool {
    a == b || (a - b).abs() <= TOLERANCE
}

pub(crate) fn is_same(a: Xy, b: Xy) -> bool {
    a.into_iter().zip(b).all(|(a, b)| is_close(a, b) || float::compare(a, b).is_eq())
}

/// Rejects an infinite result of finite operands.
fn checked(result: f64, a: f64, b: f64) -> Result<f64> {
    if result.is_infinite() && a.is_finite() && b.is_finite() {
        return Err(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow"));
    }
    Ok(result)
}

pub(crate) fn add(a: f64, b: f64) -> Result<f64> {
    checked(a + b, a, b)
}

pub(crate) fn multiply(a: f64, b: f64) -> Result<f64> {
    if a * b == 0.0 && a != 0.0 && b != 0.0 { Err(underflow()) } else { checked(a * b, a, b) }
}

pub(crate) fn divide(a: f64, b: f64) -> Result<f64> {
    if b == 0.0 && !a.is_nan() {
        return Err(float::division_by_zero());
    }
    if a / b == 0.0 && a != 0.0 && b.is_finite() { Err(underflow()) } else { checked(a / b, a, b) }
}

fn underflow() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "value out of range: underflow")
}

/// Multiplies points as complex numbers.
pub(crate) fn product([a, b]: Xy, [c, d]: Xy) -> Result<Xy> {
    Ok([add(multiply(a, c)?, -multiply(b, d)?)?, add(multiply(a, d)?, multiply(b, c)?)?])
}

pub(crate) fn quotient(dividend: Xy, [c, d]: Xy) -> Result<Xy> {
    let norm = add(multiply(c, c)?, multiply(d, d)?)?;
    let [x, y] = product(dividend, [c, -d])?;
    Ok([divide(x, norm)?, divide(y, norm)?])
}

pub(crate) fn slope(a: Xy, b: Xy) -> Result<f64> {
    match (is_close(a[0], b[0]), is_close(a[1], b[1])) {
        (true, _) => Ok(f64::INFINITY),
        (_, true) => Ok(0.0),
        _ => divide(add(a[1], -b[1])?, add(a[0], -b[0])?),
    }
}

/// Returns the length of a vector. The formula rounds as PostgreSQL does, which `f64::hypot` does not.
pub(crate) fn length([x, y]: Xy) -> Result<f64> {
    let long = x.abs().max(y.abs());
    let short = x.abs().min(y.abs());
    let is_plain = x.is_finite() && y.is_finite() && short > 0.0;
    checked(if is_plain { long * (1.0 + (short / long).powi(2)).sqrt() } else { x.hypot(y) }, x, y)
}

pub(crate) fn is_zero(value: f64) -> bool {
    is_close(value, 0.0)
}

pub(crate) fn is_less(a: f64, b: f64) -> bool {
    a + TOLERANCE < b
}

pub(crate) fn is_at_most(a: f64, b: f64) -> bool {
    a <= b + TOLERANCE
}

pub(crate) fn sum(a: Xy, b: Xy) -> Result<Xy> {
    Ok([add(a[0], b[0])?, add(a[1], b[1])?])
}

pub(crate) fn difference(a: Xy, b: Xy) -> Result<Xy> {
    sum(a, [-b[0], -b[1]])
}

pub(crate) fn midpoint(a: Xy, b: Xy) -> Result<Xy> {
    Ok(sum(a, b)?.map(|total| total / 2.0))
}

pub(crate) fn distance(a: Xy, b: Xy) -> Result<f64> {
    length(difference(a, b)?)
}

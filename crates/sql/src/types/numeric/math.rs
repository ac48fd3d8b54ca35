//! Roots, logarithms and powers of `numeric` values.
//!
//! Invariant: the scale of a result follows from PostgreSQL's estimate of its magnitude. Series are summed in binary
//! fixed point with guard bits, and the size of a result is checked before it is computed.

use super::decimal::{Decimal, Rounding, count_product, power_of_ten};
use super::digits::{MAX_RESULT_SCALE, result_scale};
use super::{MAX_INTEGER_DIGITS, Numeric, overflow};
use crate::types::float::{check_logarithm, check_power, check_square_root, division_by_zero};
use atoll_model::Result;
use num_bigint::BigInt;
use num_traits::{Signed, Zero};
use std::f64::consts::{LN_10, LOG2_10};

/// `exp` overflows from this argument on, and is zero from its negation on.
const EXP_LIMIT: f64 = 6000.0;
/// The decimal logarithm of e, to the 15 digits that PostgreSQL's estimates use.
const DIGITS_PER_E: f64 = 434_294_481_903_252.0 / 1e15;
/// The extra decimals of a logarithm that is an intermediate result.
const GUARD_DIGITS: i32 = 8;

/// Returns the square root, or 2201F for a negative number.
pub(crate) fn sqrt(value: &Numeric) -> Result<Numeric> {
    check_square_root(value.class())?;
    let Some(x) = value.decimal() else { return Ok(value.clone()) };
    let exponent = 2 * value.with_digits(|digits| digits.weight()) + 1;
    Ok(Numeric::pack(x.sqrt(result_scale(exponent, x.scale))))
}

/// Returns e to the power of `value`, or 22003 if that is too large.
pub(crate) fn exp(value: &Numeric) -> Result<Numeric> {
    let Some(x) = value.decimal() else { return Ok(Numeric::from_class(value.class().exp())) };
    let exponent = (x.approximate() * DIGITS_PER_E).clamp(-EXP_LIMIT, EXP_LIMIT) as i32;
    exponential(&x, result_scale(exponent, x.scale)).map(Numeric::pack)
}

/// Returns the natural logarithm, or 2201E if `value` is not positive.
pub(crate) fn ln(value: &Numeric) -> Result<Numeric> {
    check_logarithm(value.class())?;
    let Some(x) = value.decimal() else { return Ok(value.clone()) };
    Ok(Numeric::pack(logarithm(&x, result_scale(logarithm_exponent(&x), x.scale))))
}

/// Returns the logarithm of `value` to `base`, 2201E if either is not positive, or 22012 if `base` is 1.
pub(crate) fn log(base: &Numeric, value: &Numeric) -> Result<Numeric> {
    if base.is_nan() || value.is_nan() {
        return Ok(Numeric::nan());
    }
    let (Some(b), Some(x)) = (base.decimal(), value.decimal()) else {
        check_logarithm(base.class().min(value.class()))?;
        return Ok(Numeric::from_class(value.class() / base.class()));
    };
    check_logarithm(base.class())?;
    check_logarithm(value.class())?;
    let base_exponent = logarithm_exponent(&b);
    let value_exponent = logarithm_exponent(&x);
    let exponent = value_exponent - base_exponent;
    let scale = result_scale(exponent, b.scale.max(x.scale));
    let precision = (scale + exponent).max(0) + GUARD_DIGITS;
    let divisor = logarithm(&b, precision - base_exponent);
    if divisor.mantissa.is_zero() {
        return Err(division_by_zero());
    }
    Ok(Numeric::pack(logarithm(&x, precision - value_exponent).div(&divisor, scale, Rounding::Nearest)))
}

/// Returns `base` to the power of `exponent`, 2201F if that is not a real number, or 22003 if it is too large.
pub(crate) fn power(base: &Numeric, exponent: &Numeric) -> Result<Numeric> {
    let is_integer = exponent.min_scale() == 0;
    if !base.is_nan() && !exponent.is_nan() {
        check_power(base.class(), exponent.class(), is_integer)?;
    }
    let is_odd = exponent.is_finite() && exponent.rem(&Numeric::from(2i64))?.abs().compare(&Numeric::ONE).is_eq();
    let (Some(x), Some(y)) = (base.decimal(), exponent.decimal()) else {
        return Ok(special_power(base, exponent, is_odd));
    };
    let result = match exponent.to_i32() {
        Ok(count) if is_integer => integer_power(&x, count)?,
        _ if base.is_zero() => Decimal::new(0, result_scale(0, 0)),
        _ if base.is_negative() && is_odd => real_power(&x.abs(), &y)?.negate(),
        _ => real_power(&x.abs(), &y)?,
    };
    Numeric::pack(result).checked()
}

/// Returns a power with an operand that is not finite. It equals the float power of operands of the same kind.
fn special_power(base: &Numeric, exponent: &Numeric, is_odd: bool) -> Numeric {
    let magnitude = 2f64.powi(base.abs().compare(&Numeric::ONE) as i32);
    let parity = if is_odd { 1.0 } else { 2.0 };
    Numeric::from_class((base.class() * magnitude).powf(exponent.class() * parity))
}

/// Raises to an integer power by repeated squaring.
fn integer_power(base: &Decimal, exponent: i32) -> Result<Decimal> {
    let scale = result_scale(0, base.scale);
    let magnitude = if exponent == 0 { 0.0 } else { f64::from(exponent) * base.with_digits(|digits| digits.log10()) };
    if magnitude > f64::from(MAX_INTEGER_DIGITS + 1) {
        return Err(overflow());
    }
    if magnitude + 1.0 < f64::from(-scale) {
        return Ok(Decimal::new(0, scale));
    }
    // Rounding errors grow with the exponent, which has at most 10 digits.
    let precision = scale + magnitude as i32 + 40;
    let shorten = |value: Decimal| {
        let excess = (value.mantissa.bits() as f64 / LOG2_10) as i32 - precision;
        if excess > 0 { value.round((value.scale - excess).max(0)) } else { value }
    };
    let one = Decimal::new(1, 0);
    let count = exponent.unsigned_abs();
    let mut product = one.clone();
    for bit in (0..u32::BITS - count.leading_zeros()).rev() {
        product = shorten(product.mul(&product));
        if (count >> bit) & 1 == 1 {
            product = shorten(product.mul(base));
        }
    }
    Ok(if exponent < 0 { one.div(&product, scale, Rounding::Nearest) } else { product.round(scale) })
}

/// Computes `exp(exponent * ln(base))` for a positive base.
fn real_power(base: &Decimal, exponent: &Decimal) -> Result<Decimal> {
    let leading = logarithm_exponent(base);
    let product = |precision: i32| {
        let scale = (precision + GUARD_DIGITS - leading).max(0);
        logarithm(base, scale).mul(exponent).round(scale)
    };
    let estimate = product(0).approximate();
    // The margin allows for the error of the estimate.
    if estimate.abs() > EXP_LIMIT + 20.0 {
        return if estimate > 0.0 { Err(overflow()) } else { Ok(Decimal::new(0, MAX_RESULT_SCALE)) };
    }
    let magnitude = (estimate * DIGITS_PER_E) as i32;
    let scale = result_scale(magnitude, base.scale.max(exponent.scale));
    exponential(&product((scale + magnitude).max(0)), scale)
}

/// Estimates the power of ten of `ln(x)` for a positive `x`.
fn logarithm_exponent(x: &Decimal) -> i32 {
    let distance = x.add(&Decimal::new(-1, 0)).abs();
    if distance.compare(&Decimal::new(1, 1)).is_le() {
        return distance.with_digits(|digits| digits.exponent());
    }
    x.with_digits(|digits| {
        let weight = digits.weight();
        let leading = f64::from(digits.group(weight)) * 10_000.0 + f64::from(digits.group(weight - 1));
        (leading.ln() + f64::from(4 * (weight - 1)) * LN_10).abs().log10() as i32
    })
}

/// Returns the number of fractional bits with which `digits` decimals are computed.
fn working_bits(digits: i32) -> u32 {
    (f64::from(digits) * LOG2_10) as u32 + 128
}

/// Returns `e^x` with `scale` decimals.
fn exponential(x: &Decimal, scale: i32) -> Result<Decimal> {
    let estimate = x.approximate();
    if estimate.abs() >= EXP_LIMIT {
        return if estimate > 0.0 { Err(overflow()) } else { Ok(Decimal::new(0, scale)) };
    }
    // The Taylor series converges quickly for a small argument, and each squaring undoes one halving.
    let halvings = estimate.abs().max(1.0).log2() as u32 + 8;
    let bits = working_bits(scale + (estimate.max(0.0) * DIGITS_PER_E) as i32) + halvings;
    let one = BigInt::ONE << bits;
    let reduced = (x.mantissa.abs() << (bits - halvings)) / power_of_ten(x.scale);
    let mut sum = BigInt::ZERO;
    let mut term = one.clone();
    let mut index = 0u32;
    while !term.is_zero() {
        sum += &term;
        index += 1;
        count_product(&term, &reduced);
        term = ((term * &reduced) >> bits) / index;
    }
    for _ in 0..halvings {
        sum = (&sum * &sum) >> bits;
    }
    Ok(if x.mantissa.is_negative() {
        Decimal::from_ratio(one, sum, scale)
    } else {
        Decimal::from_ratio(sum, one, scale)
    })
}

/// Returns `ln(x)` with `scale` decimals, for a positive `x`.
fn logarithm(x: &Decimal, scale: i32) -> Decimal {
    // Square roots bring the argument within `2^-closeness` of 1. This choice balances their cost against the series.
    let closeness = working_bits(scale).isqrt() / 4;
    let bits = working_bits(scale) + closeness;
    let one = BigInt::ONE << bits;
    let denominator = power_of_ten(x.scale);
    let negative = x.mantissa < denominator;
    let mut reduced = if negative { (denominator << bits) / &x.mantissa } else { (&x.mantissa << bits) / denominator };
    let threshold = &one + (&one >> closeness);
    let mut roots = 0u32;
    while reduced > threshold {
        let radicand = reduced << bits;
        count_product(&radicand, &radicand);
        reduced = radicand.sqrt();
        roots += 1;
    }
    // ln(r) = 2 * (z + z^3/3 + z^5/5 + ...), where z = (r - 1) / (r + 1).
    let mut odd_power = ((&reduced - &one) << bits) / (&reduced + &one);
    let square = (&odd_power * &odd_power) >> bits;
    let mut sum = BigInt::ZERO;
    let mut index = 1u32;
    while !odd_power.is_zero() {
        sum += &odd_power / index;
        count_product(&odd_power, &square);
        odd_power = (odd_power * &square) >> bits;
        index += 2;
    }
    let result = Decimal::from_ratio(sum << (roots + 1), one, scale);
    if negative { result.negate() } else { result }
}

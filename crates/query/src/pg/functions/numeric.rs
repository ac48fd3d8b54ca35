//! `numeric` arithmetic, rounding, and mathematical functions with PostgreSQL's domain checks.
//!
//! Invariant: a quotient of numerics has scale [`QUOTIENT_SCALE`] and is rounded half away from zero. A result that
//! exceeds 38 digits, or a nonzero result that would round to zero, raises 22003 instead of being rounded or wrapped. A
//! literal second argument of `round` or `trunc` determines the scale of the result.

use super::datetime::float;
use super::powers::{self, Fixed};
use super::scalar::{Scalar, integer};
use atoll_model::text::rescale;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use datafusion::arrow::datatypes::i256;
use datafusion::common::ScalarValue;

/// Scale of a quotient.
pub const QUOTIENT_SCALE: i8 = 20;
/// Scale of roots, powers and logarithms of numerics. If the arguments are constants, the scale is increased so that a
/// small result retains this many significant digits.
const POWER_SCALE: i8 = 16;
/// Maximum scale of a numeric.
const MAX_SCALE: i8 = 38;

pub(super) fn out_of_range() -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "value out of range")
        .detail("Computed numeric values have at most 38 digits, of which up to 20 follow the decimal point.")
}

pub(super) fn division_by_zero() -> Error {
    Error::new(ErrorKind::DivisionByZero, "division by zero")
}

/// Returns a number's unscaled value and scale.
fn decimal(value: &Value) -> (i128, i8) {
    match value {
        Value::Numeric(v, s) => (*v, *s),
        other => (i128::from(integer(other)), 0),
    }
}

fn power_of_ten(power: u32) -> Option<i256> {
    i256::from_i128(10).checked_pow(power)
}

/// Computes `a / b` at the given scale, rounded half away from zero.
fn divide(a: &Value, b: &Value, scale: i8) -> Result<i128> {
    let ((a, sa), (b, sb)) = (decimal(a), decimal(b));
    if b == 0 {
        return Err(division_by_zero());
    }
    ratio(i256::from_i128(a), i256::from_i128(b), i32::from(scale) - i32::from(sa) + i32::from(sb))
}

/// Computes `a * b` at the given scale, rounded half away from zero.
fn multiply(a: &Value, b: &Value, scale: i8) -> Result<i128> {
    let ((a, sa), (b, sb)) = (decimal(a), decimal(b));
    let product = i256::from_i128(a).checked_mul(i256::from_i128(b)).ok_or_else(out_of_range)?;
    ratio(product, i256::ONE, i32::from(scale) - i32::from(sa) - i32::from(sb))
}

/// Computes `n * 10^shift / d`, rounded half away from zero.
fn ratio(mut n: i256, mut d: i256, shift: i32) -> Result<i128> {
    let by = power_of_ten(shift.unsigned_abs()).ok_or_else(out_of_range)?;
    if shift >= 0 {
        n = n.checked_mul(by).ok_or_else(out_of_range)?;
    } else {
        d = d.checked_mul(by).ok_or_else(out_of_range)?;
    }
    let (q, r) = (n.checked_div(d).ok_or_else(out_of_range)?, n.checked_rem(d).ok_or_else(out_of_range)?);
    let twice = r.wrapping_abs().checked_mul(i256::from_i128(2)).ok_or_else(out_of_range)?;
    let q = if twice >= d.wrapping_abs() {
        let away = if n.is_negative() == d.is_negative() { i256::ONE } else { i256::MINUS_ONE };
        q.checked_add(away).ok_or_else(out_of_range)?
    } else {
        q
    };
    if q == i256::ZERO && n != i256::ZERO {
        return Err(underflow(QUOTIENT_SCALE));
    }
    check_precision(q.to_i128())
}

/// Returns a larger scale for the quotient of two literals, if [`QUOTIENT_SCALE`] would keep fewer than ten significant
/// digits.
pub(super) fn scale_of_small_quotient(a: &ScalarValue, b: &ScalarValue) -> Option<i8> {
    let number = |literal: &ScalarValue| match literal {
        ScalarValue::Decimal128(Some(unscaled), _, scale) => Some(Value::Numeric(*unscaled, *scale)),
        ScalarValue::Int64(Some(n)) => Some(Value::Int8(*n)),
        ScalarValue::Int32(Some(n)) => Some(Value::Int4(*n)),
        _ => None,
    };
    let digits = divide(&number(a)?, &number(b)?, MAX_SCALE).ok()?.unsigned_abs().checked_ilog10()? + 1;
    let zeros = MAX_SCALE - i8::try_from(digits).ok()?;
    (zeros > QUOTIENT_SCALE - 10).then(|| (zeros + POWER_SCALE).min(MAX_SCALE))
}

/// Returns true if the scale of the exact product exceeds the maximum.
pub(super) fn product_exceeds_max_scale(a: &SqlType, b: &SqlType) -> bool {
    scale_of(a) + scale_of(b) > MAX_SCALE
}

fn underflow(scale: i8) -> Error {
    Error::new(ErrorKind::NumericOutOfRange, "value out of range: underflow")
        .detail(format!("The result is too small to represent with {scale} digits after the decimal point."))
        .hint("Use double precision.")
}

fn check_precision(value: Option<i128>) -> Result<i128> {
    value.filter(|v| atoll_model::text::fits_precision(*v, 38)).ok_or_else(out_of_range)
}

/// Converts a float to a numeric with 15 significant digits, as PostgreSQL does.
pub(crate) fn from_float(value: f64, scale: i8) -> Result<i128> {
    if !value.is_finite() {
        return Err(Error::unsupported(format!("cannot convert {value} to numeric")));
    }
    let (unscaled, input_scale) = atoll_model::text::parse_numeric_exact(&format!("{value:.14e}"))?;
    check_precision(rescale(unscaled, input_scale, scale))
}

#[derive(Clone, Copy)]
enum Rounding {
    Nearest,
    TowardZero,
}

fn round_to(value: &Value, places: i64, result: i8, rounding: Rounding) -> Result<Value> {
    let (v, s) = decimal(value);
    let dropped_digits = i64::from(s) - places;
    let rounded = if dropped_digits <= 0 {
        rescale(v, s, result)
    } else if dropped_digits > 38 {
        Some(0)
    } else {
        let unit = 10i128.checked_pow(u32::try_from(dropped_digits).unwrap_or(38)).unwrap_or(i128::MAX);
        let (q, r) = (v / unit, v % unit);
        let q = match rounding {
            Rounding::Nearest if r.unsigned_abs() >= unit.unsigned_abs() - r.unsigned_abs() => q + v.signum(),
            _ => q,
        };
        q.checked_mul(unit).and_then(|v| rescale(v, s, result))
    };
    check_precision(rounded).map(|v| Value::Numeric(v, result))
}

fn scale_of(ty: &SqlType) -> i8 {
    match ty {
        SqlType::Numeric(Some((_, s))) => *s,
        SqlType::Numeric(None) => atoll_model::UNCONSTRAINED_SCALE,
        _ => 0,
    }
}

fn is_float(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Float4 | SqlType::Float8)
}

/// Returns a result type rule: `numeric` for numeric arguments, and `double precision` for integers and floats.
fn float_or_numeric(scale: i8) -> impl Fn(&[SqlType]) -> Result<SqlType> + Send + Sync + 'static {
    move |types| {
        let numeric = types.iter().any(|t| matches!(t, SqlType::Numeric(_))) && !types.iter().any(is_float);
        Ok(if numeric { SqlType::Numeric(Some((38, scale))) } else { SqlType::Float8 })
    }
}

fn check_number(name: &str, types: &[SqlType]) -> Result<()> {
    let number = |t: &SqlType| {
        matches!(
            t,
            SqlType::Int2 | SqlType::Int4 | SqlType::Int8 | SqlType::Numeric(_) | SqlType::Float4 | SqlType::Float8
        )
    };
    if types.iter().all(number) {
        return Ok(());
    }
    let type_names: Vec<String> = types.iter().map(ToString::to_string).collect();
    Err(Error::new(ErrorKind::UndefinedFunction, format!("function {name}({}) does not exist", type_names.join(", ")))
        .hint("No function matches the given name and argument types. You might need to add explicit type casts."))
}

fn rounding(name: &'static str, kind: Rounding) -> Scalar {
    let float_of = move |x: f64| match kind {
        Rounding::Nearest => x.round_ties_even(),
        Rounding::TowardZero => x.trunc(),
    };
    Scalar::new(name, 1..=2, SqlType::Float8, move |call, args| {
        if args.len() == 1 && !matches!(call.types[0], SqlType::Numeric(_)) {
            return Ok(Value::Float8(float_of(float(&args[0]))));
        }
        let places = args.get(1).map_or(0, integer);
        let result = match call.result {
            SqlType::Numeric(Some((_, s))) => *s,
            _ => 0,
        };
        round_to(&args[0], places, result, kind)
    })
    .returning_by_literal(move |types, literals| {
        check_number(name, types)?;
        if types.len() == 2 && is_float(&types[0]) {
            return Err(Error::new(
                ErrorKind::UndefinedFunction,
                format!("function {name}({}, integer) does not exist", types[0]),
            )
            .hint(
                "No function matches the given name and argument types. You might need to add explicit type casts.",
            ));
        }
        if types.len() == 1 {
            return Ok(match types[0] {
                SqlType::Numeric(_) => SqlType::Numeric(Some((38, 0))),
                _ => SqlType::Float8,
            });
        }
        let input_scale = scale_of(&types[0]);
        let scale = match literals.get(1) {
            Some(Some(ScalarValue::Int64(Some(n)))) => i8::try_from((*n).clamp(0, 30)).unwrap_or(input_scale),
            Some(Some(ScalarValue::Int32(Some(n)))) => i8::try_from((*n).clamp(0, 30)).unwrap_or(input_scale),
            _ => input_scale,
        };
        Ok(SqlType::Numeric(Some((38, scale))))
    })
}

/// Defines a function with a floating-point implementation and a `numeric` one.
fn math_function(
    name: &'static str,
    arity: std::ops::RangeInclusive<usize>,
    f: impl Fn(&[f64]) -> Result<f64> + Send + Sync + 'static,
    numeric_impl: impl Fn(&[Fixed]) -> Result<Fixed> + Copy + Send + Sync + 'static,
) -> Scalar {
    let constant_impl = numeric_impl;
    Scalar::new(name, arity, SqlType::Float8, move |call, args| {
        if let SqlType::Numeric(_) = call.result {
            let inputs = args.iter().map(decimal).map(|(v, s)| Fixed::new(v, s)).collect::<Result<Vec<_>>>()?;
            let (result, scale) = (numeric_impl(&inputs)?, scale_of(call.result));
            let rounded = check_precision(Some(result.round(scale)?))?;
            if rounded == 0 && !result.is_zero() && !is_integer_power(name, &inputs) {
                return Err(underflow(scale));
            }
            return Ok(Value::Numeric(rounded, scale));
        }
        let inputs: Vec<f64> = args.iter().map(float).collect();
        let y = f(&inputs)?;
        if y.is_infinite() && inputs.iter().all(|x| x.is_finite()) {
            return Err(Error::new(ErrorKind::NumericOutOfRange, "value out of range: overflow"));
        }
        Ok(Value::Float8(y))
    })
    .returning_by_literal(move |types, literals| {
        check_number(name, types)?;
        let constants: Option<Vec<Fixed>> = literals.iter().map(|literal| constant((*literal)?)).collect();
        let result = constants
            .filter(|constants| constants.len() == types.len())
            .and_then(|x| constant_impl(&x).ok().map(|result| (x, result)));
        let scale = result.map_or(POWER_SCALE, |(inputs, result)| match is_integer_power(name, &inputs) {
            true => POWER_SCALE,
            false => result.scale_of_digits(POWER_SCALE),
        });
        float_or_numeric(scale)(types)
    })
}

/// Returns true for `power` with an integer exponent, where PostgreSQL does not add digits for small results.
fn is_integer_power(name: &str, inputs: &[Fixed]) -> bool {
    name == "power" && inputs.get(1).is_some_and(|exponent| exponent.to_integer().is_some())
}

/// Converts a numeric literal exactly.
fn constant(literal: &ScalarValue) -> Option<Fixed> {
    match literal {
        ScalarValue::Decimal128(Some(unscaled), _, scale) => Fixed::new(*unscaled, *scale).ok(),
        ScalarValue::Int64(Some(n)) => Fixed::new(i128::from(*n), 0).ok(),
        ScalarValue::Int32(Some(n)) => Fixed::new(i128::from(*n), 0).ok(),
        _ => None,
    }
}

fn integer_rounding(name: &'static str, f: fn(f64) -> f64, up: i128) -> Scalar {
    Scalar::new(name, 1..=1, SqlType::Float8, move |_, args| match &args[0] {
        Value::Numeric(v, s) => {
            let unit = 10i128.checked_pow(u32::from(s.unsigned_abs())).unwrap_or(i128::MAX);
            let (q, r) = (v.div_euclid(unit), v.rem_euclid(unit));
            Ok(Value::Numeric(if r == 0 { q } else { q + up }, 0))
        }
        other => Ok(Value::Float8(f(float(other)))),
    })
    .returning(move |types| {
        check_number(name, types)?;
        float_or_numeric(0)(types)
    })
}

fn logarithm(x: f64) -> Result<f64> {
    if x == 0.0 {
        return Err(Error::new(ErrorKind::InvalidLogarithm, "cannot take logarithm of zero"));
    }
    if x < 0.0 {
        return Err(Error::new(ErrorKind::InvalidLogarithm, "cannot take logarithm of a negative number"));
    }
    Ok(x)
}

pub(super) fn functions() -> Vec<Scalar> {
    vec![
        // The optional third argument is the scale.
        Scalar::new("atoll_div", 2..=3, SqlType::Numeric(None), |call, args| {
            let scale = scale_of(call.result);
            divide(&args[0], &args[1], scale).map(|v| Value::Numeric(v, scale))
        })
        .returning_by_literal(|_, literals| match literals.get(2) {
            Some(Some(ScalarValue::Int16(Some(scale)))) => {
                Ok(SqlType::Numeric(Some((38, i8::try_from(*scale).unwrap_or(MAX_SCALE)))))
            }
            _ => Ok(SqlType::Numeric(Some((38, QUOTIENT_SCALE)))),
        }),
        Scalar::new("atoll_mul", 2..=2, SqlType::Numeric(Some((38, QUOTIENT_SCALE))), |_, args| {
            multiply(&args[0], &args[1], QUOTIENT_SCALE).map(|v| Value::Numeric(v, QUOTIENT_SCALE))
        }),
        Scalar::new("div", 2..=2, SqlType::Numeric(Some((38, 0))), |_, args| {
            let ((a, sa), (b, sb)) = (decimal(&args[0]), decimal(&args[1]));
            if b == 0 {
                return Err(division_by_zero());
            }
            let scale = sa.max(sb);
            match (rescale(a, sa, scale), rescale(b, sb, scale)) {
                (Some(a), Some(b)) => Ok(Value::Numeric(a / b, 0)),
                _ => Err(out_of_range()),
            }
        })
        .returning(|types| {
            check_number("div", types)?;
            Ok(SqlType::Numeric(Some((38, 0))))
        }),
        rounding("round", Rounding::Nearest),
        rounding("trunc", Rounding::TowardZero),
        integer_rounding("ceil", f64::ceil, 1),
        integer_rounding("floor", f64::floor, 0),
        Scalar::new("sign", 1..=1, SqlType::Float8, |_, args| match &args[0] {
            Value::Numeric(v, _) => Ok(Value::Numeric(v.signum(), 0)),
            other => {
                let x = float(other);
                Ok(Value::Float8(if x == 0.0 { 0.0 } else { x.signum() }))
            }
        })
        .returning(|types| {
            check_number("sign", types)?;
            float_or_numeric(0)(types)
        }),
        math_function(
            "sqrt",
            1..=1,
            |x| {
                if x[0] < 0.0 {
                    return Err(Error::new(ErrorKind::InvalidPower, "cannot take square root of a negative number"));
                }
                Ok(x[0].sqrt())
            },
            |x| powers::sqrt(&x[0]),
        ),
        math_function("exp", 1..=1, |x| Ok(x[0].exp()), |x| powers::exp(&x[0])),
        math_function("ln", 1..=1, |x| logarithm(x[0]).map(f64::ln), |x| powers::ln(&x[0])),
        math_function(
            "log10",
            1..=1,
            |x| logarithm(x[0]).map(f64::log10),
            |x| powers::log(&Fixed::from_integer(10), &x[0]),
        ),
        math_function(
            "log",
            1..=2,
            |x| match x {
                [x] => logarithm(*x).map(f64::log10),
                [base, x] => {
                    let divisor = logarithm(*base)?.ln();
                    if divisor == 0.0 {
                        return Err(division_by_zero());
                    }
                    logarithm(*x).map(|x| x.ln() / divisor)
                }
                _ => Err(Error::internal("log requires one or two arguments")),
            },
            |x| match x {
                [base, x] => powers::log(base, x),
                _ => powers::log(&Fixed::from_integer(10), &x[0]),
            },
        ),
        math_function(
            "power",
            2..=2,
            |x| {
                let (base, exponent) = (x[0], x[1]);
                if base == 0.0 && exponent < 0.0 {
                    return Err(Error::new(ErrorKind::InvalidPower, "zero raised to a negative power is undefined"));
                }
                if base < 0.0 && exponent.fract() != 0.0 {
                    return Err(Error::new(
                        ErrorKind::InvalidPower,
                        "a negative number raised to a non-integer power yields a complex result",
                    ));
                }
                Ok(base.powf(exponent))
            },
            |x| powers::power(&x[0], &x[1]),
        ),
        Scalar::new("factorial", 1..=1, SqlType::Numeric(Some((38, 0))), |_, args| {
            let n = integer(&args[0]);
            if n < 0 {
                return Err(Error::new(ErrorKind::NumericOutOfRange, "factorial of a negative number is undefined"));
            }
            let product = (2..=i128::from(n)).try_fold(1i128, i128::checked_mul);
            check_precision(product).map(|v| Value::Numeric(v, 0))
        }),
        Scalar::new("width_bucket", 4..=4, SqlType::Int4, |_, args| {
            let (x, low, high, count) = (float(&args[0]), float(&args[1]), float(&args[2]), integer(&args[3]));
            if count <= 0 {
                return Err(Error::new(ErrorKind::InvalidWidthBucket, "count must be greater than zero"));
            }
            if low == high {
                return Err(Error::new(ErrorKind::InvalidWidthBucket, "lower bound cannot equal upper bound"));
            }
            let position = (x - low) / (high - low);
            let bucket = if position < 0.0 {
                0
            } else if position >= 1.0 {
                count + 1
            } else {
                (position * count as f64).floor() as i64 + 1
            };
            i32::try_from(bucket).map(Value::Int4).map_err(|_| out_of_range())
        }),
        Scalar::new("scale", 1..=1, SqlType::Int4, |_, args| match &args[0] {
            Value::Numeric(_, s) => Ok(Value::Int4(i32::from(*s))),
            _ => Ok(Value::Int4(0)),
        }),
        Scalar::new("trim_scale", 1..=1, SqlType::Numeric(None), |call, args| match &args[0] {
            Value::Numeric(unscaled, input_scale) => {
                let scale = scale_of(call.result);
                check_precision(rescale(*unscaled, *input_scale, scale)).map(|unscaled| Value::Numeric(unscaled, scale))
            }
            other => Ok(other.clone()),
        })
        // Return an unconstrained numeric, which is printed without trailing zeros, unless the argument's scale is zero
        // or too large for that type.
        .returning(|types| {
            let fits = |ty: &SqlType| (1..=atoll_model::UNCONSTRAINED_SCALE).contains(&scale_of(ty));
            Ok(types.first().filter(|ty| !fits(ty)).cloned().unwrap_or(SqlType::Numeric(None)))
        }),
    ]
}

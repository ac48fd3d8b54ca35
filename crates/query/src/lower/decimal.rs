//! `numeric` arithmetic on `Decimal128`, with PostgreSQL's display scales.
//!
//! Invariant: nothing is rounded. An operation whose result does not fit fails, or has no translation.

use super::codec::{Digits, DisplayScale, Form};
use super::function::Functions;
use super::primitive::Primitive;
use super::value::{Value, case};
use crate::datums::MAX_PRECISION;
use atoll_sql::algebra::{self, ExprKind};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;
use datafusion_expr::{Expr, Operator, binary_expr, lit};

/// The number of integer digits that a result must have room for, unless it cannot need as many.
const MIN_INTEGER_DIGITS: i32 = 18;

/// The fields of `extract` whose values are integers.
#[rustfmt::skip]
const INTEGER_FIELDS: &[&str] = &[
    "century", "day", "decade", "dow", "doy", "hour", "isodow", "isoyear", "minute", "month", "quarter", "week", "year",
];

impl Digits {
    pub fn widest(scale: i8) -> Digits {
        Digits { precision: MAX_PRECISION, scale }
    }

    fn new(integer_digits: i32, scale: i32) -> Option<Digits> {
        let max = i32::from(MAX_PRECISION);
        let fits = (0..=max - integer_digits.min(MIN_INTEGER_DIGITS)).contains(&scale);
        fits.then(|| Digits { precision: (integer_digits + scale).clamp(1, max) as u8, scale: scale as i8 })
    }

    /// Returns the size of a computed value, unless the value may not fit and the query cannot risk that.
    fn computed(integer_digits: i32, scale: i32, functions: &Functions) -> Option<Digits> {
        Digits::new(integer_digits, scale)
            .filter(|own| functions.risks_overflow || own.integer_digits() >= integer_digits)
    }

    /// Returns the size of a `numeric` constant.
    pub fn of(value: &Datum) -> Option<Digits> {
        let Datum::Numeric(value) = value else { return Digits::new(0, 0) };
        let length = value.to_scaled(value.scale())?.unsigned_abs().checked_ilog10().map_or(0, |log| log as i32 + 1);
        Digits::new((length - i32::from(value.scale())).max(0), value.scale().into())
    }

    fn integer_digits(self) -> i32 {
        i32::from(self.precision) - i32::from(self.scale)
    }

    /// Returns a size for the values of both.
    pub fn union(self, other: Digits, functions: &Functions) -> Option<Digits> {
        Digits::computed(
            self.integer_digits().max(other.integer_digits()),
            self.scale.max(other.scale).into(),
            functions,
        )
    }
}

impl DisplayScale {
    pub fn depends_on_minimal(self) -> bool {
        matches!(self, DisplayScale::Minimal | DisplayScale::Computed { from_minimal: true })
    }
}

pub(super) fn layout(value: &Value) -> Option<(Digits, DisplayScale)> {
    match value.form() {
        Form::Decimal(digits, display) => Some((*digits, *display)),
        _ => None,
    }
}

pub(super) fn number(expr: Expr, digits: Digits, display: DisplayScale) -> Value {
    Value::new(expr, TypeId::NUMERIC, Form::Decimal(digits, display))
}

pub(super) fn with_scale(expr: Expr, digits: Digits, scale: Expr, from_minimal: bool) -> Value {
    Value { scale: Some(scale), ..number(expr, digits, DisplayScale::Computed { from_minimal }) }
}

/// Returns the display scale as an `integer` expression. It is arbitrary where the value is NULL.
pub(super) fn display_scale(value: &Value) -> Option<Expr> {
    match layout(value)? {
        (digits, DisplayScale::Fixed) => Some(lit(i32::from(digits.scale))),
        (_, DisplayScale::Computed { .. }) => value.scale.clone(),
        (_, DisplayScale::Minimal) => Some(Primitive::MinimalScale.call(vec![value.expr.clone()])),
    }
}

pub(super) fn from_integer(value: &Value) -> Value {
    let precision = if value.codec.ty == TypeId::INT8 { 19 } else { 10 };
    let form = Form::Decimal(Digits { precision, scale: 0 }, DisplayScale::Fixed);
    Value::new(value.cast(&form), TypeId::NUMERIC, form)
}

/// Adds, subtracts or multiplies. The sizes are those that Arrow gives the results.
pub(super) fn arithmetic(left: &Value, operator: Operator, right: &Value, functions: &Functions) -> Option<Value> {
    let (a, a_display) = layout(left)?;
    let (b, b_display) = layout(right)?;
    let (integer_digits, scale) = match operator {
        Operator::Multiply => (a.integer_digits() + b.integer_digits() + 1, a.scale + b.scale),
        _ => (a.integer_digits().max(b.integer_digits()) + 1, a.scale.max(b.scale)),
    };
    let digits = Digits::computed(integer_digits, scale.into(), functions)?;
    let expr = binary_expr(left.expr.clone(), operator, right.expr.clone());
    if (a_display, b_display) == (DisplayScale::Fixed, DisplayScale::Fixed) {
        return Some(number(expr, digits, DisplayScale::Fixed));
    }
    let a = display_scale(left)?;
    let b = display_scale(right)?;
    let scale = if operator == Operator::Multiply { a + b } else { case(&[a.clone().gt(b.clone())], [a, b]) };
    Some(with_scale(expr, digits, scale, a_display.depends_on_minimal() || b_display.depends_on_minimal()))
}

/// Gives decimals the same form.
pub(super) fn unify(values: &[Value], functions: &Functions) -> Option<Vec<Value>> {
    let layouts = values.iter().filter(|value| !value.is_null()).map(layout).collect::<Option<Vec<_>>>()?;
    let (first, display) = *layouts.first()?;
    let digits = layouts.iter().try_fold(first, |digits, (next, _)| digits.union(*next, functions))?;
    let is_uniform = !matches!(display, DisplayScale::Computed { .. })
        && layouts.iter().all(|own| (own.0.scale, own.1) == (digits.scale, display));
    let from_minimal = layouts.iter().any(|(_, display)| display.depends_on_minimal());
    let convert = |value: &Value| {
        let expr = value.cast(&Form::Decimal(digits, display));
        let scale = display_scale(value)?;
        Some(if is_uniform { number(expr, digits, display) } else { with_scale(expr, digits, scale, from_minimal) })
    };
    values.iter().map(convert).collect()
}

/// Returns true if an expression over these inputs cannot be NaN or infinite.
pub(super) fn is_finite(expr: &algebra::Expr, inputs: &[&Value]) -> bool {
    use TypeId as T;
    inputs.iter().all(|input| input.codec.ty != T::NUMERIC || layout(input).is_some())
        && !expr.any(&mut |part| {
            !matches!(part.ty.id, T::BOOL | T::INT2 | T::INT4 | T::INT8 | T::NUMERIC)
                || matches!(part.as_constant(), Some(Datum::Numeric(number)) if !number.is_finite())
        })
}

/// Returns the size of a function's results if they all have the same scale.
pub(super) fn result_digits(expr: &algebra::Expr, inputs: &[&Value], functions: &Functions) -> Option<Digits> {
    let ExprKind::Call(call) = &expr.kind else { return None };
    let constant = |index: usize| call.arguments[index].as_constant();
    let scale = match (call.function.name, call.argument_types.as_slice()) {
        ("extract", _) if INTEGER_FIELDS.contains(&constant(0)?.try_get()?) => {
            // These fields of an infinite date are infinite, and the others are NULL.
            let may_be_infinite = matches!(constant(0)?.try_get::<&str>()?, "century" | "decade" | "isoyear" | "year");
            return Digits::new(10, 0).filter(|_| functions.risks_overflow || !may_be_infinite);
        }
        ("round" | "trunc" | "floor" | "ceil" | "ceiling", [TypeId::NUMERIC]) => 0,
        ("round" | "trunc", [TypeId::NUMERIC, _]) => constant(1)?.try_get()?,
        _ => return None,
    };
    Digits::new(MAX_PRECISION.into(), scale).filter(|_| functions.risks_overflow && is_finite(expr, inputs))
}

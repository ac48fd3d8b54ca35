//! Lowers comparisons, IN lists and LIKE.
//!
//! Invariant: a constant takes the form of the other operand if it can. A column then stays bare, so that its
//! comparison can prune fragments and bound an index.

use super::codec::{DisplayScale, Form};
use super::expr::Scope;
use super::operators::{INTEGER_CASTS, operator};
use super::value::Value;
use crate::datums;
use crate::read::numeric;
use atoll_model::SqlType;
use atoll_sql::algebra::{self, ExprKind, FunctionCall};
use atoll_sql::catalog::{self, CastMethod, TypeId};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use datafusion_expr::{Expr, Operator, binary_expr, lit};

/// Returns expressions that Arrow compares as the call compares its arguments.
pub(super) fn operands(scope: Scope<'_>, call: &FunctionCall) -> Option<(Expr, Expr)> {
    let operator = operator(call)?;
    let [a, b] = call.arguments.as_slice() else { return None };
    if let Some(integers) = as_integers(scope, a, b) {
        return Some(integers);
    }
    let left = scope.value(a)?;
    let right = scope.value(b)?;
    if left.form().has_only_equality() || right.form().has_only_equality() {
        matches!(operator, Operator::Eq | Operator::NotEq).then_some(())?;
        if left.form() == right.form() {
            return Some((left.expr, right.expr));
        }
    }
    let converted = |constant: &algebra::Expr, other| literal(scope, constant.as_constant()?, constant.ty.id, other);
    if let Some(constant) = converted(b, &left) {
        return Some((operand(&left), constant));
    }
    if let Some(constant) = converted(a, &right) {
        return Some((constant, operand(&right)));
    }
    if [&left, &right].iter().all(|value| *value.form() == Form::EXACT_NUMERIC) {
        return Some((operand(&left), operand(&right)));
    }
    let may_join = a.as_constant().or(b.as_constant()).is_none() && operator == Operator::Eq;
    let widened = |own: &algebra::Expr, other: &algebra::Expr| {
        is_widening(own.ty.id, other.ty.id).then(|| scope.value(&cast_call(own.clone(), other.ty.id)?))?
    };
    let left = widened(a, b).unwrap_or(left);
    let right = widened(b, a).unwrap_or(right);
    if let Some(form) = common_form(scope, left.form(), right.form()) {
        let operands = [left, right].map(|value| Value::new(value.cast(&form), value.codec.ty, form.clone()));
        // A join passes its keys to the other input as a list, which distinguishes 0 from -0.
        return Some(operands.map(|value| if may_join { value.key(scope.functions) } else { value.expr }).into());
    }
    // Keys cost more than one comparison of the values, but a join can hash them.
    (may_join && left.codec.ty == right.codec.ty)
        .then(|| [left, right].map(|value| value.binary_key(scope.functions)).into())
}

/// Returns the expression that the result of [`literal`] is compared with.
fn operand(value: &Value) -> Expr {
    if *value.form() == Form::EXACT_NUMERIC { numeric::key(value.expr.clone()) } else { value.expr.clone() }
}

/// Compares an integer with a `numeric` constant without a fraction as integers.
fn as_integers(scope: Scope<'_>, converted: &algebra::Expr, constant: &algebra::Expr) -> Option<(Expr, Expr)> {
    let (ExprKind::Call(call), Datum::Numeric(number)) = (&converted.kind, constant.as_constant()?) else {
        return None;
    };
    INTEGER_CASTS.contains(&call.function.implementation).then_some(())?;
    let integer = number.to_i64().ok().filter(|integer| number.compare(&(*integer).into()).is_eq())?;
    let value = scope.value(&call.arguments[0])?;
    literal(scope, &integer.into(), TypeId::INT8, &value).map(|constant| (value.expr, constant))
}

/// Returns true if SQL compares the two types by converting the first to the second.
fn is_widening(from: TypeId, to: TypeId) -> bool {
    matches!((from, to), (TypeId::DATE, TypeId::TIMESTAMP) | (TypeId::DATE | TypeId::TIMESTAMP, TypeId::TIMESTAMPTZ))
}

fn common_form(scope: Scope<'_>, left: &Form, right: &Form) -> Option<Form> {
    use SqlType::{Char, Float4, Float8, Int2, Int4, Int8};
    match (left, right) {
        (Form::Decimal(a, _), Form::Decimal(b, _)) => {
            Some(Form::Decimal(a.union(*b, scope.functions)?, DisplayScale::Fixed))
        }
        (Form::Stored(a), Form::Stored(b)) if left.is_ordered() => match (a, b) {
            (Int2, Int4 | Int8) | (Int4, Int8) | (Float4, Float8) | (Char(_), Char(_)) => Some(right.clone()),
            (Int4 | Int8, Int2) | (Int8, Int4) | (Float8, Float4) => Some(left.clone()),
            _ => (a == b).then(|| left.clone()),
        },
        _ => None,
    }
}

/// Returns the constant in the form of `other` that compares as `value` of type `ty` does.
fn literal(scope: Scope<'_>, value: &Datum, ty: TypeId, other: &Value) -> Option<Expr> {
    use TypeId as T;
    let target = other.codec.ty;
    let converted = match (ty, target, other.form()) {
        (.., form) if form.has_only_equality() && ty == target => value.clone(),
        (.., form) if !form.is_ordered() && *form != Form::EXACT_NUMERIC => return None,
        _ if ty == target || value.is_null() => value.clone(),
        (T::INT2 | T::INT4 | T::INT8, _, Form::Stored(stored)) => {
            datums::from_stored(datums::equal_stored(value, stored)?, stored).ok()?
        }
        _ if is_widening(ty, target) => cast(scope, value, ty, target)?,
        (T::TIMESTAMP, T::DATE, _) | (T::FLOAT8, T::FLOAT4, _) => {
            cast(scope, value, ty, target).filter(|narrowed| narrowed.equals(value).unwrap_or(false))?
        }
        _ => return None,
    };
    Value::literal(&converted, other.codec.clone()).as_ref().map(operand)
}

fn cast(scope: Scope<'_>, value: &Datum, from: TypeId, to: TypeId) -> Option<Datum> {
    let expr = cast_call(algebra::Expr::constant(value.clone(), from), to)?;
    eval::evaluate_rows(&expr, Vec::new(), 1, &*scope.functions.environment).ok()?.pop()
}

fn cast_call(value: algebra::Expr, to: TypeId) -> Option<algebra::Expr> {
    let CastMethod::Function(function) = catalog::cast(value.ty.id, to)?.method else { return None };
    Some(algebra::Expr::new(ExprKind::Call(FunctionCall::new(function, vec![value])), to, Default::default()))
}

/// Lowers `= ANY` or, if `negated`, `<> ALL` over a constant array.
pub(super) fn in_list(scope: Scope<'_>, call: &FunctionCall, negated: bool) -> Option<Expr> {
    operator(call).filter(|operator| *operator == if negated { Operator::NotEq } else { Operator::Eq })?;
    let Datum::Array(array) = call.arguments[1].as_constant()? else { return None };
    // DataFusion's lists distinguish 0 from -0.
    let value = scope.value(&call.arguments[0]).filter(|value| !value.form().arrow().is_floating())?;
    let list = |value: &Value| {
        let items = array.elements().iter().map(|item| literal(scope, item, call.argument_types[1], value));
        let items = items.collect::<Option<Vec<_>>>()?;
        Some(if items.is_empty() { lit(negated) } else { operand(value).in_list(items, negated) })
    };
    let as_bigint = || Value::bigint(value.cast(&Form::Stored(SqlType::Int8)));
    list(&value).or_else(|| list(&value.form().arrow().is_integer().then(as_bigint)?))
}

/// Lowers `(a, b) < (x, y)` as `a < x OR (a = x AND b < y)`.
pub(super) fn rows(scope: Scope<'_>, calls: &[FunctionCall]) -> Option<Expr> {
    let (first, rest) = calls.split_first()?;
    let (left, right) = operands(scope, first)?;
    let operator = operator(first)?;
    if rest.is_empty() {
        return Some(binary_expr(left, operator, right));
    }
    let strict = if matches!(operator, Operator::Lt | Operator::LtEq) { Operator::Lt } else { Operator::Gt };
    Some(binary_expr(left.clone(), strict, right.clone()).or(left.eq(right).and(rows(scope.nested()?, rest)?)))
}

pub(super) fn like(scope: Scope<'_>, call: &FunctionCall, negated: bool) -> Option<Expr> {
    // Arrow accepts an escape character at the end of a pattern, and `char(n)` is stored without its padding.
    let pattern = call.arguments[1].as_constant()?.try_get::<&str>().filter(|pattern| !pattern.ends_with('\\'))?;
    let value = scope.value(&call.arguments[0]).filter(|value| *value.form() == Form::Stored(SqlType::Text))?;
    Some(if negated { value.expr.not_like(lit(pattern)) } else { value.expr.like(lit(pattern)) })
}

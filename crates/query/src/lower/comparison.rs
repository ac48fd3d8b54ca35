//! Lowers comparisons, IN lists and LIKE.
//!
//! Invariant: a constant takes the form of the other operand if it can. A column then stays bare, so that its
//! comparison can prune fragments and bound an index.

use super::codec::{DisplayScale, Form};
use super::expr::Scope;
use super::function::Output;
use super::value::Value;
use crate::datums;
use atoll_model::SqlType;
use atoll_sql::algebra::{self, ExprKind, FunctionCall};
use atoll_sql::catalog::{self, CastMethod, TypeId};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use datafusion::logical_expr::{Expr, Operator, binary_expr, lit};

/// Returns the operator of a call that compares its two arguments.
pub(super) fn operator(call: &FunctionCall) -> Option<Operator> {
    let name = match call.function.implementation.split('_').collect::<Vec<_>>()[..] {
        ["date" | "timestamp", name, "timestamptz"] | ["timestamptz", name, "date" | "timestamp"] | [name] => name,
        _ => return None,
    };
    Some(match name {
        "=" | "eq" => Operator::Eq,
        "<>" | "ne" => Operator::NotEq,
        "<" | "lt" => Operator::Lt,
        "<=" | "le" => Operator::LtEq,
        ">" | "gt" => Operator::Gt,
        ">=" | "ge" => Operator::GtEq,
        _ => return None,
    })
}

/// Returns expressions that Arrow compares as the call compares its arguments.
pub(super) fn operands(scope: Scope<'_>, call: &FunctionCall) -> Option<(Expr, Expr)> {
    operator(call)?;
    let [a, b] = call.arguments.as_slice() else { return None };
    let (left, right) = (scope.value(a)?, scope.value(b)?);
    let converted = |constant: &algebra::Expr, other| literal(scope, constant.as_constant()?, constant.ty.id, other);
    if let Some(constant) = converted(b, &left) {
        return Some((left.expr, constant));
    }
    if let Some(constant) = converted(a, &right) {
        return Some((constant, right.expr));
    }
    if let Some(form) = common_form(left.form(), right.form()) {
        return Some((left.cast(&form), right.cast(&form)));
    }
    // Keys cost more than one comparison of the values, but a join can hash them.
    let may_join = call.comparison() == Some("=") && a.as_constant().or(b.as_constant()).is_none();
    may_join.then(|| (left.convert(Output::Key, scope.functions), right.convert(Output::Key, scope.functions)))
}

fn common_form(left: &Form, right: &Form) -> Option<Form> {
    use SqlType::{Char, Float4, Float8, Int2, Int4, Int8};
    match (left, right) {
        (Form::Decimal(a, _), Form::Decimal(b, _)) => Some(Form::Decimal(a.union(*b)?, DisplayScale::Fixed)),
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
        (.., form) if !form.is_ordered() => return None,
        _ if ty == target || value.is_null() => value.clone(),
        (T::INT2 | T::INT4 | T::INT8, _, Form::Stored(stored)) => {
            datums::from_stored(datums::equal_stored(value, stored)?, stored).ok()?
        }
        (T::DATE, T::TIMESTAMP | T::TIMESTAMPTZ, _) | (T::TIMESTAMP, T::TIMESTAMPTZ, _) => {
            cast(scope, value, ty, target)?
        }
        (T::TIMESTAMP, T::DATE, _) | (T::FLOAT8, T::FLOAT4, _) => {
            cast(scope, value, ty, target).filter(|narrowed| narrowed.equals(value).unwrap_or(false))?
        }
        _ => return None,
    };
    Value::literal(&converted, other.codec.clone()).map(|value| value.expr)
}

fn cast(scope: Scope<'_>, value: &Datum, from: TypeId, to: TypeId) -> Option<Datum> {
    let CastMethod::Function(function) = catalog::cast(from, to)?.method else { return None };
    let call = FunctionCall::new(function, vec![algebra::Expr::constant(value.clone(), from)]);
    let expr = algebra::Expr::new(ExprKind::Call(call), to, Default::default());
    eval::evaluate_rows(&expr, Vec::new(), 1, &*scope.functions.environment).ok()?.pop()
}

/// Lowers `= ANY` or, if `negated`, `<> ALL` over a constant array.
pub(super) fn in_list(scope: Scope<'_>, call: &FunctionCall, negated: bool) -> Option<Expr> {
    operator(call).filter(|operator| *operator == if negated { Operator::NotEq } else { Operator::Eq })?;
    let Datum::Array(array) = call.arguments[1].as_constant()? else { return None };
    // DataFusion's lists distinguish 0 from -0.
    let value = scope.value(&call.arguments[0]).filter(|value| !value.form().arrow().is_floating())?;
    let items = array.elements().iter().map(|item| literal(scope, item, call.argument_types[1], &value));
    let items = items.collect::<Option<Vec<_>>>()?;
    Some(if items.is_empty() { lit(negated) } else { value.expr.in_list(items, negated) })
}

/// Lowers `(a, b) < (x, y)` as `a < x OR (a = x AND b < y)`.
pub(super) fn rows(scope: Scope<'_>, calls: &[FunctionCall]) -> Option<Expr> {
    let (first, rest) = calls.split_first()?;
    let ((left, right), operator) = (operands(scope, first)?, operator(first)?);
    if rest.is_empty() {
        return Some(binary_expr(left, operator, right));
    }
    let strict = if matches!(operator, Operator::Lt | Operator::LtEq) { Operator::Lt } else { Operator::Gt };
    Some(binary_expr(left.clone(), strict, right.clone()).or(left.eq(right).and(rows(scope.nested()?, rest)?)))
}

pub(super) fn like(scope: Scope<'_>, call: &FunctionCall, negated: bool) -> Option<Expr> {
    // Arrow accepts an escape character at the end of a pattern, and `char(n)` is stored without its padding.
    let pattern = call.arguments[1].as_constant()?.get::<&str>().ok().filter(|pattern| !pattern.ends_with('\\'))?;
    let value = scope.value(&call.arguments[0]).filter(|value| *value.form() == Form::Stored(SqlType::Text))?;
    Some(if negated { value.expr.not_like(lit(pattern)) } else { value.expr.like(lit(pattern)) })
}

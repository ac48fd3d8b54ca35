//! Rewrites the optional condition `a = coalesce($1, a)` to the form with OR, for which the planner finds an index.
//!
//! Invariant: the result is true for the same rows. It may be false instead of NULL, so only a filter or a join may
//! use it.

use super::implication::as_text;
use super::{Conversion, Expr, ExprKind, Test};
use crate::catalog::TypeId;

/// Returns the conjuncts `$1 IS NULL OR a = $1` and `a IS NOT NULL`. The operator can also be `<=` or `>=`.
pub(super) fn expand_optional_comparison(condition: &Expr) -> Option<[Expr; 2]> {
    let ExprKind::Call(call) = &condition.kind else { return None };
    // A value that is not NULL satisfies these with itself.
    call.comparison().filter(|operator| operator.ends_with('='))?;
    let (side, value) =
        (0..2).find_map(|side| Some((side, optional_value(&call.arguments[side], &call.arguments[1 - side])?)))?;
    let ty = call.arguments[side].ty.clone();
    let mut comparison = call.clone();
    comparison.arguments[side] = if value.ty.id == ty.id {
        value.clone()
    } else {
        Expr::new(ExprKind::Convert(Conversion::Relabel, Box::new(value.clone())), ty, value.position)
    };
    let comparison = Expr::new(ExprKind::Call(comparison), TypeId::BOOL, condition.position);
    let alternatives = vec![value.clone().test(Test::Null), comparison];
    let has_value = as_text(&call.arguments[1 - side]).clone().test(Test::Null).negated();
    Some([Expr::new(ExprKind::Or(alternatives), TypeId::BOOL, condition.position), has_value])
}

/// Returns `value` if `expr` is `coalesce(value, column)`, and evaluating it twice is cheap and has one result.
fn optional_value<'e>(expr: &'e Expr, column: &Expr) -> Option<&'e Expr> {
    let ExprKind::Coalesce(operands) = &as_text(expr).kind else { return None };
    let [value, fallback] = operands.as_slice() else { return None };
    let column = as_text(column).as_column()?;
    let is_fixed = !value.is_volatile()
        && !value.any(&mut |part| match &part.kind {
            ExprKind::Column(_) | ExprKind::Subquery(_) => true,
            ExprKind::Call(call) => call.routine.is_some(),
            _ => false,
        });
    (is_fixed && as_text(fallback).as_column() == Some(column)).then_some(value)
}

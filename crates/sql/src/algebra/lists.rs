//! Turns long chains of comparisons with constants into list tests, which executors hash and indexes serve.
//!
//! Invariant: every expression keeps its value, except that a filter's condition may become NULL instead of false, or
//! the reverse.

use super::implication::as_text;
use super::{Expr, ExprKind, FunctionCall, Relation};
use crate::catalog::{self, TypeId};
use crate::stack;
use crate::syntax::tree::Position;
use crate::types::{Field, RowType, Type};
use std::sync::Arc;

/// The number of comparisons from which a list is worth building.
const MIN_COMPARISONS: usize = 32;

/// A comparison of an operand with a value that is constant throughout the statement.
struct Comparison<'e> {
    call: &'e FunctionCall,
    operand: &'e Expr,
    value: &'e Expr,
}

impl<'e> Comparison<'e> {
    fn of(condition: &'e Expr, operator: &str) -> Option<Self> {
        let ExprKind::Call(call) = &condition.kind else { return None };
        let [operand, value] = call.arguments.as_slice() else { return None };
        let is_hashable = call.function.implementation == operator && call.has_comparable_keys();
        let is_repeatable = !operand.may_wait() && !operand.is_volatile();
        (is_hashable && is_repeatable && value.is_constant()).then_some(Comparison { call, operand, value })
    }

    fn differs_only_in_value(&self, other: &Comparison<'_>) -> bool {
        self.call.function == other.call.function && self.operand == other.operand && self.value.ty == other.value.ty
    }
}

/// Rewrites the expressions of a relation, also in its subqueries.
pub(super) fn build_lists(relation: &mut Relation) {
    if let Relation::Filter(_, condition) = relation {
        match &mut condition.kind {
            ExprKind::And(conjuncts) => conjuncts.iter_mut().for_each(merge_rows),
            _ => merge_rows(condition),
        }
    }
    relation.for_each_expr_mut(&mut |root| {
        root.walk_mut(&mut |expr| match &mut expr.kind {
            ExprKind::Subquery(subquery) => build_lists(&mut subquery.relation),
            _ => merge_values(expr),
        });
    });
    stack::grow(|| relation.for_each_input_mut(&mut build_lists));
}

/// Rewrites runs such as `a = 1 OR a = 2 OR …` with ANY, and `a <> 1 AND a <> 2 AND …` with ALL.
fn merge_values(expr: &mut Expr) {
    let (operands, operator, quantifier): (_, _, fn(FunctionCall) -> ExprKind) = match &mut expr.kind {
        ExprKind::Or(operands) if operands.len() >= MIN_COMPARISONS => (operands, "=", ExprKind::Any),
        ExprKind::And(operands) if operands.len() >= MIN_COMPARISONS => (operands, "<>", ExprKind::All),
        _ => return,
    };
    let parts: Vec<_> = operands.iter().map(|operand| (operand, Comparison::of(operand, operator))).collect();
    let mut merged = Vec::new();
    for run in parts.chunk_by(|a, b| matches!((&a.1, &b.1), (Some(a), Some(b)) if a.differs_only_in_value(b))) {
        match over_list(&run.iter().flat_map(|(_, comparison)| comparison).collect::<Vec<_>>()) {
            Some(call) => merged.push(boolean(quantifier(call))),
            None => merged.extend(run.iter().map(|(operand, _)| Expr::clone(operand))),
        }
    }
    match <[Expr; 1]>::try_from(merged) {
        Ok([only]) => *expr = only,
        Err(merged) => *operands = merged,
    }
}

/// Rewrites `(a = 1 AND b = 2) OR …`, which is also the form of `(a, b) IN ((1, 2), …)`.
fn merge_rows(condition: &mut Expr) {
    if let ExprKind::Or(alternatives) = &condition.kind
        && alternatives.len() >= MIN_COMPARISONS
        && let Some(tests) = row_tests(alternatives)
    {
        *condition = Expr::conjunction(tests.into_iter().map(|call| boolean(ExprKind::Any(call))).collect());
    }
}

/// Returns a list test for each column, which also rejects NULL, and one for their combination.
fn row_tests(alternatives: &[Expr]) -> Option<Vec<FunctionCall>> {
    let of_column = |part| Comparison::of(part, "=").filter(|own| as_text(own.operand).as_column().is_some());
    let rows = alternatives.iter().map(|row| row.conjuncts().into_iter().map(of_column).collect::<Option<Vec<_>>>());
    let rows = rows.collect::<Option<Vec<_>>>()?;
    let first = rows.first().filter(|first| first.len() > 1 && rows.iter().all(|row| row.len() == first.len()))?;
    let mut tests = Vec::new();
    for index in 0..first.len() {
        tests.push(over_list(&rows.iter().map(|row| &row[index]).collect::<Vec<_>>())?);
    }
    let keys = rows.iter().map(|row| row_key(row.iter().map(|own| own.value.clone()).collect()));
    let keys = array(keys.collect::<Option<_>>()?)?;
    let key = row_key(first.iter().map(|own| own.operand.clone()).collect())?;
    let call = FunctionCall::new(catalog::functions_named("byteaeq").first()?, vec![key, keys]);
    tests.push(FunctionCall { argument_types: vec![TypeId::BYTEA; 2], ..call });
    Some(tests)
}

/// Returns the call that compares the common operand with an array of the values.
fn over_list(comparisons: &[&Comparison<'_>]) -> Option<FunctionCall> {
    let first = comparisons.first().filter(|_| comparisons.len() >= MIN_COMPARISONS)?;
    let values = comparisons.iter().map(|own| first.differs_only_in_value(own).then(|| own.value.clone()));
    let arguments = vec![first.operand.clone(), array(values.collect::<Option<_>>()?)?];
    Some(FunctionCall { arguments, ..first.call.clone() })
}

fn array(elements: Vec<Expr>) -> Option<Expr> {
    let ty = elements.first().filter(|first| first.ty.id.element().is_none())?.ty.base().array()?;
    Some(Expr::new(ExprKind::Array(elements), ty, Position::default()))
}

fn row_key(values: Vec<Expr>) -> Option<Expr> {
    let fields = values.iter().map(|value| Field { name: "f".into(), ty: value.ty.clone() }).collect();
    let row = Expr::new(ExprKind::Row(values), Type::record(Arc::new(RowType::new(fields))), Position::default());
    let call = FunctionCall::new(catalog::functions_named("equality_key").first()?, vec![row]);
    Some(Expr::new(ExprKind::Call(call), TypeId::BYTEA, Position::default()))
}

fn boolean(kind: ExprKind) -> Expr {
    Expr::new(kind, TypeId::BOOL, Position::default())
}

//! Conditions that an index can serve only one alternative at a time: an OR, and a comparison of rows.
//!
//! Invariant: every row that satisfies the condition satisfies all bounds of some alternative.

use super::bounds::{Bound, BoundKind, ROW_ADDRESS, index_bounds, searched_value};
use super::implication::Prover;
use super::{Expr, ExprKind, FunctionCall, Scan};
use crate::types::Datum;

/// Maximum number of alternatives in a [`Disjunction`].
const MAX_ALTERNATIVES: usize = 64;

/// A condition with several alternatives.
#[derive(Debug)]
pub struct Disjunction<'a> {
    /// The condition.
    pub condition: &'a Expr,
    /// The bounds of each alternative, of which it has at least one. Evaluating their values does not wait.
    pub alternatives: Vec<Vec<Bound<'a>>>,
}

impl<'a> Disjunction<'a> {
    /// Returns the disjunctions among the conditions of a scan, given their [`index_bounds`].
    pub fn all(scan: &Scan, conditions: &[&'a Expr], bounds: &[Bound<'_>], parameters: &[Datum]) -> Vec<Self> {
        let of_condition = |condition: &'a Expr| {
            let alternatives = match &condition.kind {
                // Equalities on one column are a single bound.
                ExprKind::Or(_) if bounds.iter().any(|bound| bound.stems_from(condition)) => return None,
                ExprKind::Or(operands) => of_operands(scan, operands, parameters)?,
                ExprKind::CompareRows(calls) => of_rows(scan, calls, bounds, parameters)?,
                _ => return None,
            };
            Some(Disjunction { condition, alternatives })
        };
        conditions.iter().copied().flat_map(Expr::conjuncts).filter_map(of_condition).collect()
    }
}

fn of_operands<'a>(scan: &Scan, operands: &'a [Expr], parameters: &[Datum]) -> Option<Vec<Vec<Bound<'a>>>> {
    let mut pending: Vec<&'a Expr> = operands.iter().rev().collect();
    let prover = Prover { row: &scan.columns, parameters };
    let mut alternatives = Vec::new();
    while let Some(operand) = pending.pop() {
        if prover.refutes(operand) {
            continue;
        }
        if let ExprKind::Or(nested) = &operand.kind {
            pending.extend(nested.iter().rev());
            continue;
        }
        let mut bounds = index_bounds(scan, &[operand], parameters);
        bounds.retain(|bound| {
            bound.column != ROW_ADDRESS
                && !matches!(bound.kind, BoundKind::InSubquery(..))
                && !bound.kind.values().iter().any(|value| value.may_wait())
        });
        if bounds.is_empty() || alternatives.len() == MAX_ALTERNATIVES {
            return None;
        }
        alternatives.push(bounds);
    }
    (alternatives.len() > 1).then_some(alternatives)
}

/// Expands `(a, b) > (x, y)` to `a > x OR (a = x AND b > y)`, as far as the fields compare a column with a value.
fn of_rows<'a>(
    scan: &Scan,
    calls: &'a [FunctionCall],
    bounds: &[Bound<'_>],
    parameters: &[Datum],
) -> Option<Vec<Vec<Bound<'a>>>> {
    let is_value = |expr: &Expr| {
        let reads_row = expr.reads(|column| column == scan.row_id || scan.columns.contains(&column));
        !reads_row && !expr.may_wait() && !expr.is_volatile()
    };
    // The flag is true if the column must be greater than the value.
    let field = |call: &'a FunctionCall| {
        let is_greater = call.comparison()?.starts_with('>');
        let [left, right] = call.arguments.as_slice() else { return None };
        let sides = [(left, right, is_greater), (right, left, !is_greater)];
        let (operand, value, is_above) = sides.into_iter().find(|(_, value, _)| is_value(value))?;
        Some((searched_value(scan, bounds, operand, parameters)?, value, is_above))
    };
    let fields: Vec<(usize, &'a Expr, bool)> = calls.iter().map_while(field).take(MAX_ALTERNATIVES).collect();
    let admits_equal = fields.len() < calls.len() || calls.last()?.comparison()?.ends_with('=');
    let mut alternatives = Vec::new();
    for (nth, &(column, value, is_above)) in fields.iter().enumerate() {
        let equal =
            |&(column, value, _): &(usize, &'a Expr, bool)| Bound::derived(column, BoundKind::OneOf(vec![value]));
        let is_inclusive = admits_equal && nth + 1 == fields.len();
        let kind = if is_above { BoundKind::Above(value, is_inclusive) } else { BoundKind::Below(value, is_inclusive) };
        alternatives.push(fields[..nth].iter().map(equal).chain([Bound::derived(column, kind)]).collect());
    }
    (alternatives.len() > 1).then_some(alternatives)
}

//! Finds out from its conditions whether a statement reads so little that it needs no estimates.

use super::sources::Sources;
use crate::schema::Source;
use atoll_sql::algebra::{self, BoundKind, Expr, ExprKind, Reach, Relation, Scan};
use atoll_sql::types::Datum;

/// Maximum number of values in an IN list that are looked up one by one.
pub(super) const MAX_LOOKUPS: usize = 32;

/// Maximum product of the lengths of a statement's `generate_series` calls.
const MAX_GENERATED_ROWS: u64 = 10_000;

/// Returns the scans that the batch executor can run, with their conditions.
pub(super) fn stored_scans<'a>(root: &'a Relation, sources: &Sources) -> Vec<(&'a Scan, Vec<&'a Expr>)> {
    let mut scans = algebra::scans(root);
    scans.retain(|(scan, _)| matches!(sources.source(&scan.table), Ok(Source::Table(_) | Source::Fragment(..))));
    scans
}

/// Returns the greatest reach of a statement's scans, if each may look up this many values.
pub(super) fn reach(root: &Relation, sources: &Sources, max_lookups: usize) -> Reach {
    if generated_rows(&root.operators()).is_none_or(|rows| rows > MAX_GENERATED_ROWS) {
        return Reach::Table;
    }
    let reaches = stored_scans(root, sources).into_iter().map(|(scan, conditions)| {
        let mut bounds = algebra::bounds(scan, &conditions, &mut |_| true);
        bounds.retain(|bound| lookups(&bound.kind).is_some_and(|count| count <= max_lookups));
        Reach::of(&scan.table, &bounds)
    });
    reaches.max().unwrap_or(Reach::Key)
}

/// Returns the number of index lookups for a bound, or `None` if that depends on data.
fn lookups(kind: &BoundKind<'_>) -> Option<usize> {
    match kind {
        BoundKind::OneOf(values) => Some(values.len()),
        BoundKind::InArray(Expr { kind: ExprKind::Array(elements), .. }) => Some(elements.len()),
        BoundKind::InArray(_) | BoundKind::InSubquery(..) | BoundKind::Matches(..) => None,
        _ => Some(1),
    }
}

/// Returns an upper bound on the rows that `generate_series` calls produce together, if there is one.
fn generated_rows(operators: &[&Relation]) -> Option<u64> {
    let functions = operators.iter().flat_map(|operator| match operator {
        Relation::Functions { calls, .. } => calls.as_slice(),
        _ => &[],
    });
    let integer = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(value @ (Datum::Int4(_) | Datum::Int8(_))) => value.get::<i64>().ok(),
        _ => None,
    };
    functions.into_iter().try_fold(1_u64, |rows, function| match &function.expr.kind {
        ExprKind::Call(call) if call.function.name == "generate_series" => {
            rows.checked_mul(integer(&call.arguments[0])?.abs_diff(integer(&call.arguments[1])?).checked_add(1)?)
        }
        _ => Some(rows),
    })
}

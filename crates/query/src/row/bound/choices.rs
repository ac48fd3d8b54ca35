//! Finds the statements that need neither estimates nor the batch executor, because their text bounds their work.

use crate::row::tables::sources::Sources;
use crate::schema::Source;
use atoll_sql::algebra::{self, BoundKind, Expr, ExprKind, Reach, Relation, Scan};
use atoll_sql::types::Datum;

/// Maximum product of the lengths of a bounded statement's `generate_series` calls.
const MAX_GENERATED_ROWS: u64 = 10_000;

/// What the planner has to decide about a statement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Choices {
    /// Nothing. The statement reads no table and combines no rows.
    None,
    /// The index of one lookup by a unique key, which depends on no estimate.
    Key,
    Several,
}

impl Choices {
    /// `finds_one_row` is true for a point plan, and for a statement that [`is_bounded`].
    pub(crate) fn of(root: &Relation, sources: &Sources, finds_one_row: bool) -> Choices {
        let needs_for = |operator: &Relation| match operator {
            Relation::Unit | Relation::Map(..) | Relation::Project(..) | Relation::Modify(..) => Choices::None,
            Relation::Values { .. } | Relation::Functions { .. } if sources.scans == 0 => Choices::None,
            Relation::Scan(_) | Relation::Filter(..) | Relation::Lock(..) => Choices::Key,
            Relation::Aggregate(..) | Relation::Sort(..) | Relation::Limit(..) => Choices::Key,
            _ => Choices::Several,
        };
        match root.operators().into_iter().map(needs_for).max() {
            Some(Choices::None) => Choices::None,
            Some(Choices::Key) if finds_one_row && sources.scans <= 1 && sources.are_all_stored() => Choices::Key,
            _ => Choices::Several,
        }
    }
}

/// Returns true if a statement reads at most one stored row, and generates few.
pub(crate) fn is_bounded(root: &Relation, sources: &Sources) -> bool {
    let mut scans = algebra::scans(root);
    scans.retain(|(scan, _)| matches!(sources.source(&scan.table), Ok(Source::Table(_) | Source::Fragment(..))));
    scans.len() <= 1
        && scans.iter().all(|(scan, conditions)| has_unique_key(scan, conditions))
        && generated_rows(root).is_some_and(|rows| rows <= MAX_GENERATED_ROWS)
}

fn has_unique_key(scan: &Scan, conditions: &[&Expr]) -> bool {
    let mut bounds = algebra::bounds(scan, conditions, &mut |_| true);
    bounds.retain(|bound| match bound.kind {
        BoundKind::InArray(Expr { kind: ExprKind::Array(elements), .. }) => elements.len() <= 1,
        ref kind => kind.has_one_value(),
    });
    Reach::of(&scan.table, &bounds) == Reach::Key
}

/// Returns an upper bound on the rows that `generate_series` calls produce together, if there is one.
fn generated_rows(root: &Relation) -> Option<u64> {
    let mut functions = root.operators().into_iter().flat_map(|operator| match operator {
        Relation::Functions { calls, .. } => calls.as_slice(),
        _ => &[],
    });
    let integer = |expr: &Expr| match &expr.kind {
        ExprKind::Constant(value @ (Datum::Int4(_) | Datum::Int8(_))) => value.try_get::<i64>(),
        _ => None,
    };
    functions.try_fold(1_u64, |rows, function| match &function.expr.kind {
        ExprKind::Call(call) if call.function.name == "generate_series" => {
            rows.checked_mul(integer(&call.arguments[0])?.abs_diff(integer(&call.arguments[1])?).checked_add(1)?)
        }
        _ => Some(rows),
    })
}

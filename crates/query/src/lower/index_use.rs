//! Decides whether a scan can use an index.

use atoll_sql::algebra::{self, BoundKind, Reach, Relation};
use atoll_sql::types::Datum;

/// Returns true if the row evaluator finds the rows of a filtered scan through an index.
pub(super) fn uses_index(relation: &Relation) -> bool {
    algebra::filtered_scan(relation).is_some_and(|(scan, conditions)| {
        Reach::of(&scan.table, &algebra::bounds(scan, &conditions, &mut |_| true)) < Reach::Range
    })
}

/// Returns true if a filtered scan is best served by an index with hidden columns, which only the row evaluator uses.
pub(super) fn needs_computed_index(relation: &Relation, parameters: &[Datum]) -> bool {
    let scan = algebra::filtered_scan(relation).filter(|(scan, _)| !scan.table.computed.indexes.is_empty());
    scan.is_some_and(|(scan, conditions)| {
        let mut bounds = algebra::index_bounds(scan, &conditions, parameters);
        // The values of a subquery or of an enclosing query can be many, and are better joined.
        bounds.retain(|bound| !matches!(bound.kind, BoundKind::InSubquery(..)));
        bounds.retain(|bound| !bound.kind.values().iter().any(|value| value.reads(|_| true)));
        Reach::of(&scan.table, &bounds) < Reach::Range && !uses_index(relation)
    })
}

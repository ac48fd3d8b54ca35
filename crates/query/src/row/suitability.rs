//! Decides which statements may be large, and which can write their rows while they still read.
//!
//! Invariant: the decision depends only on the statement and the definitions of its tables. It does not change with
//! their size or the node.

use super::plan::RowPlan;
use super::reach::{MAX_LOOKUPS, lookups, reach, stored_scans};
use atoll_model::Fragmentation;
use atoll_sql::algebra::{self, BoundKind, Expr, Reach, Relation, Scan};

/// Returns true for ORDER BY with LIMIT on the first column of a secondary index of an embedded table, unless an
/// equality narrows the scan. The batch executor would read all rows for it.
pub(super) fn reads_start_of_index(plan: &RowPlan) -> bool {
    let Relation::Limit(input, _) = below_columns(&plan.algebra.root) else { return false };
    let Relation::Sort(input, keys) = below_columns(input) else { return false };
    let Some((scan, _)) = algebra::filtered_scan(below_columns(input)) else { return false };
    let first = keys.first().and_then(|key| key.expr.as_column());
    let is_computed_key = matches!(&**input, Relation::Map(_, columns) if columns.iter().any(|(column, expr)| {
        Some(*column) == first && algebra::indexed_value(scan, &[], expr, &[]).is_some()
    }));
    let mut leading = scan.table.indexes.iter().skip(1).filter_map(|index| index.first());
    (is_computed_key || leading.any(|at| Some(scan.columns[*at]) == first))
        && reach(&plan.algebra.root, &plan.sources, &plan.catalog, MAX_LOOKUPS) > Reach::Prefix
        && plan.table(&scan.table).is_ok_and(|stored| crate::schema::is_embedded(&plan.catalog, &stored.table))
}

/// Returns true if a query reads only lookups and closed ranges of embedded tables. Fetching such rows from another node
/// usually costs less than planning the query for the batch executor.
pub(super) fn reads_short_ranges(plan: &RowPlan) -> bool {
    let scans = stored_scans(&plan.algebra.root, &plan.sources);
    let is_hashed = |scan: &Scan| {
        plan.table(&scan.table).is_ok_and(|stored| matches!(stored.table.fragmentation, Fragmentation::Hash(_)))
    };
    // In other cases, the batch executor may be able to prune more sites.
    let needs_same_sites = plan.sources.sites.len() == 1 || matches!(scans.as_slice(), [(scan, _)] if is_hashed(scan));
    let has_limit = matches!(below_columns(&plan.algebra.root), Relation::Limit(..));
    needs_same_sites
        && plan.sources.sites.iter().all(|site| plan.catalog.sites().is_stored_embedded(*site))
        && scans.iter().all(|(scan, conditions)| has_short_ranges(scan, conditions, has_limit))
}

fn has_short_ranges(scan: &Scan, conditions: &[&Expr], has_limit: bool) -> bool {
    let mut bounds = algebra::bounds(scan, conditions, &mut |_| true);
    let columns_with = |test: fn(&BoundKind<'_>) -> bool| -> Vec<usize> {
        bounds.iter().filter(|bound| test(&bound.kind)).map(|bound| bound.column).collect()
    };
    let with_start = columns_with(|kind| matches!(kind, BoundKind::Above(..)));
    let with_end = columns_with(|kind| matches!(kind, BoundKind::Below(..)));
    bounds.retain(|bound| match &bound.kind {
        BoundKind::Above(..) => has_limit || with_end.contains(&bound.column),
        BoundKind::Below(..) => has_limit || with_start.contains(&bound.column),
        kind => lookups(kind).is_some_and(|count| count <= MAX_LOOKUPS),
    });
    Reach::of(&scan.table, &bounds) < Reach::Table
}

/// Skips the operators that only compute or select columns.
fn below_columns(mut relation: &Relation) -> &Relation {
    while let Relation::Map(input, _) | Relation::Project(input, _) = relation {
        relation = input;
    }
    relation
}

//! Recognizes the queries that cannot finish as small queries, because they read all of a large table.
//!
//! Trying such a query would waste thousands of index lookups, which can take longer than the whole query in batches.
//!
//! Invariant: a wrong guess costs only time.

use super::plan::RowPlan;
use crate::schema::Source;
use atoll_model::{Fragment, Fragmentation};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, Disjunction, Expr, Reach, Relation, Scan};
use atoll_sql::types::Datum;

/// A scan of this many rows exceeds the budget of a small query.
pub(super) const MIN_ROWS: u64 = 10_000;

/// Returns true if the row evaluator would read a large table from start to end.
pub(super) fn is_required(plan: &RowPlan, cluster: &dyn Cluster, parameters: &[Datum]) -> bool {
    let Some((scan, conditions)) = outer_scan(&plan.algebra.root) else { return false };
    let Ok(Source::Table(table)) = plan.source(&scan.table) else { return false };
    // Reduction may leave only the smallest fragment, unless it needs a bound that would also narrow the key range.
    let is_hashed_by_key = matches!(&table.fragmentation, Fragmentation::Hash(columns) if *columns == table.key);
    let min_rows = if is_hashed_by_key { MIN_ROWS.div_ceil(table.fragments.len().max(1) as u64) } else { MIN_ROWS };
    let is_large = |fragment: &Fragment| cluster.sites().statistics(table, fragment.id).rows >= min_rows;
    table.fragments.iter().all(is_large) && reads_all_rows(scan, &conditions, parameters)
}

/// Returns true if no index narrows a scan.
pub(super) fn reads_all_rows(scan: &Scan, conditions: &[&Expr], parameters: &[Datum]) -> bool {
    // A partial index can skip most rows even without bounds on its keys.
    let has_partial_index = scan.table.computed.indexes.iter().any(|index| index.predicate.is_some());
    let bounds = algebra::index_bounds(scan, conditions, parameters);
    !has_partial_index
        && Reach::of(&scan.table, &bounds) == Reach::Table
        && Disjunction::find(scan, conditions, &bounds, parameters).is_none()
}

/// Returns the scan of a query's outermost loop with its conditions, unless a LIMIT may end it early.
fn outer_scan(mut relation: &Relation) -> Option<(&Scan, Vec<&Expr>)> {
    use Relation::{Aggregate, Distinct, Filter, Join, Limit, Map, Project, Sort, Window, With};
    let mut may_end_early = false;
    loop {
        if let Some(scan) = algebra::filtered_scan(relation) {
            return (!may_end_early).then_some(scan);
        }
        relation = match relation {
            Limit(input, _) | Aggregate(input, _) => {
                may_end_early = matches!(relation, Limit(..));
                input
            }
            Filter(input, _) | Map(input, _) | Project(input, _) | With(input, _) => input,
            Sort(input, _) | Window(input, _) | Distinct(input, _) => input,
            Join(join) => &join.left,
            _ => return None,
        };
    }
}

//! Predicts which joins localization will split by fragment or push down to a site.
//!
//! Invariant: a prediction chooses no replica, because that would add its site to the transaction.

use super::join::{key_column, matching_fragment_pairs, origin};
use super::table::table_of;
use atoll_ports::cluster::Cluster;
use atoll_sql::planner::Place;
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{Expr, LogicalPlan, TableScan};

/// Returns the place of the rows of a lowered plan, if it only filters and projects one table.
pub(crate) fn place(mut plan: &LogicalPlan, cluster: &dyn Cluster) -> Option<Place> {
    let stored = table_of(only_scan(plan)?)?;
    let mut conditions = Vec::new();
    while let Some(input) = plan.inputs().pop() {
        if let LogicalPlan::Filter(filter) = plan {
            conditions.extend(split_conjunction(&filter.predicate).into_iter().cloned());
        }
        plan = input;
    }
    let places = stored.reduce(&conditions).into_iter().map(|position| {
        let replicas = &stored.table.fragments[position].replicas;
        let is_remote = replicas.iter().all(|site| cluster.sites().supports_query_pushdown(*site));
        replicas.first().filter(|_| is_remote).map_or(Place::Session, |site| Place::Site(site.0))
    });
    Some(places.reduce(|a, b| if a == b { a } else { Place::Scattered }).unwrap_or(Place::Session))
}

/// Returns true if two fragmented tables have rows with equal keys only in corresponding fragments.
pub(crate) fn are_colocated(left: (&LogicalPlan, &Expr), right: (&LogicalPlan, &Expr)) -> bool {
    let origins = [left, right].map(|(plan, key)| only_scan(plan).and_then(|_| origin(plan, key_column(key)?)));
    let [Some(left), Some(right)] = origins else { return false };
    matching_fragment_pairs(&left.table.table, &left.column, &right.table.table, &right.column)
        .is_some_and(|pairs| pairs.len() > 1)
}

/// Returns the scan of a plan that otherwise has only filters and projections.
fn only_scan(plan: &LogicalPlan) -> Option<&TableScan> {
    match below_row_operators(plan) {
        LogicalPlan::TableScan(scan) => Some(scan),
        _ => None,
    }
}

/// Skips the filters and projections at the top of a plan.
pub(super) fn below_row_operators(plan: &LogicalPlan) -> &LogicalPlan {
    match plan {
        LogicalPlan::Filter(filter) => below_row_operators(&filter.input),
        LogicalPlan::Projection(projection) => below_row_operators(&projection.input),
        other => other,
    }
}

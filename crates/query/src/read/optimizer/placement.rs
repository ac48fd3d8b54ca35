//! Predicts which joins localization will split by fragment or push down to a site, and which can be distributed.
//!
//! Invariant: a prediction chooses no replica, because that would add its site to the transaction.

use crate::read::join::{key_column, matching_fragment_pairs, origin};
use crate::read::table::table_of;
use atoll_model::{Catalog, SiteId};
use atoll_ports::cluster::Cluster;
use datafusion::logical_expr::{Expr, LogicalPlan, TableScan};

/// Where rows are computed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    Local,
    /// One site that accepts queries.
    Site(SiteId),
    /// Several sites, of which some accept queries.
    Scattered,
}

pub(super) fn location(plan: &LogicalPlan, cluster: &dyn Cluster) -> Location {
    let Some((scan, stored)) = only_scan(plan).and_then(|scan| Some((scan, table_of(scan)?))) else {
        return Location::Local;
    };
    let locations = stored.reduce(&scan.filters).into_iter().map(|position| {
        let replicas = &stored.table.fragments[position].replicas;
        let is_remote = replicas.iter().all(|site| cluster.sites().supports_query_pushdown(*site));
        replicas.first().filter(|_| is_remote).map_or(Location::Local, |site| Location::Site(*site))
    });
    locations.reduce(|a, b| if a == b { a } else { Location::Scattered }).unwrap_or(Location::Local)
}

/// Returns true if the tasks of a distributed query could read all tables of a plan.
pub(in crate::read) fn has_only_shareable_scans(plan: &LogicalPlan, catalog: &Catalog) -> bool {
    match plan {
        LogicalPlan::TableScan(scan) => table_of(scan).is_none_or(|stored| {
            let mut sites = stored.table.fragments.iter().flat_map(|fragment| &fragment.replicas);
            stored.table.leaderless().is_none() && sites.all(|site| catalog.sites().is_stored_embedded(*site))
        }),
        _ => plan.inputs().into_iter().all(|input| has_only_shareable_scans(input, catalog)),
    }
}

/// Returns true if two fragmented tables have rows with equal keys only in corresponding fragments.
pub(super) fn are_colocated(left: (&LogicalPlan, &Expr), right: (&LogicalPlan, &Expr)) -> bool {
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

//! Localization: converts a plan over tables to a plan over fragments (Özsu & Valduriez, chapter 4), bound to a
//! transaction.
//!
//! Invariant: the localized plan returns the same rows. A table scan is the union of its fragment scans, because
//! fragmentation is complete and disjoint. A fragment is pruned only if none of its rows can satisfy the scan's
//! predicates (see [`super::predicate`]). Those predicates are evaluated again above the scan.

use super::table::{AtollTable, Binding};
use super::{join, partition_wise, sites};
use atoll_model::Table;
use atoll_ports::cluster::{Cluster, Transaction};
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::datasource::{DefaultTableSource, provider_as_source};
use datafusion::logical_expr::{EmptyRelation, LogicalPlan, TableScan};
use std::sync::Arc;

/// The result of reduction for one scan, as shown by EXPLAIN.
#[derive(Clone, Debug)]
pub(crate) struct Reduction {
    /// The scanned table.
    pub(crate) table: Arc<Table>,
    /// The table's name or alias in the statement.
    pub(crate) name: String,
    /// The positions of the remaining fragments.
    pub(crate) kept: Vec<usize>,
    /// The number of fragments before reduction.
    pub(crate) of: usize,
    /// The predicates used for pruning, as SQL-like text.
    pub(crate) because: Vec<String>,
}

/// A localized plan.
pub(crate) struct Localized {
    /// The plan, with joins of colocated tables split into per-fragment joins.
    pub(crate) plan: LogicalPlan,
    /// The plan without per-fragment joins or pushdown to sites, if it differs from `plan`.
    pub(crate) whole: Option<LogicalPlan>,
    /// The reduction of each scan.
    pub(crate) reductions: Vec<Reduction>,
}

/// Returns the Atoll table that a scan reads, if any.
pub(crate) fn table_of(scan: &TableScan) -> Option<&AtollTable> {
    scan.source.downcast_ref::<DefaultTableSource>()?.table_provider.downcast_ref::<AtollTable>()
}

/// Localizes a plan whose parameters are already bound.
///
/// # Errors
/// Fails only if the plan cannot be rebuilt.
pub(crate) fn localize(plan: LogicalPlan, cluster: &Arc<dyn Cluster>, txn: &Arc<dyn Transaction>) -> Result<Localized> {
    let mut reductions = vec![];
    // Both traversals visit the scans in the same order: a node's subqueries, then its inputs.
    let mut surroundings = join::surroundings(&plan).into_iter();
    let plan = plan.transform_up_with_subqueries(|node| {
        let LogicalPlan::TableScan(mut scan) = node else { return Ok(Transformed::no(node)) };
        let Some(table) = table_of(&scan) else { return Ok(Transformed::no(LogicalPlan::TableScan(scan))) };
        let around = surroundings.next().filter(|around| around.table == scan.table_name);
        let mut because: Vec<String> = scan.filters.iter().map(|f| f.to_string()).collect();
        let mut kept = table.reduce(&scan.filters);
        if let Some(through) = around.as_ref().and_then(|around| around.through_join.as_ref()) {
            let before = kept.len();
            kept.retain(|at| through.kept.contains(at));
            if kept.len() < before {
                because.push(format!("join with {}", through.with));
            }
        }
        reductions.push(Reduction {
            table: table.table.clone(),
            name: around.map_or_else(|| scan.table_name.to_string(), |around| around.name),
            kept: kept.clone(),
            of: table.all_fragments().len(),
            because,
        });
        if kept.is_empty() {
            let schema = scan.projected_schema.clone();
            return Ok(Transformed::yes(LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: false, schema })));
        }
        let bound = table.bind(Binding { txn: txn.clone(), cluster: cluster.clone(), fragments: kept, at: None });
        scan.source = provider_as_source(Arc::new(bound));
        Ok(Transformed::yes(LogicalPlan::TableScan(scan)))
    })?;
    let apart = partition_wise::take_apart(plan.data.clone())?;
    let whole = apart.transformed.then_some(plan.data);
    Ok(match sites::hand_down(&apart.data, cluster, txn)? {
        // The fallback plan has no pushdown, but can still read from every site.
        Some(down) => Localized { plan: down, whole: Some(whole.unwrap_or(apart.data)), reductions },
        None => Localized { plan: apart.data, whole, reductions },
    })
}

//! Localization: converts a plan over tables to a plan over fragments (Özsu & Valduriez, chapter 4), bound to a
//! transaction.
//!
//! Invariant: the localized plan returns the same rows. A table scan is the union of its fragment scans, because
//! fragmentation is complete and disjoint. A fragment is pruned only if none of its rows can satisfy the scan's
//! predicates (see [`super::predicate`]). Those predicates are evaluated again above the scan.

use super::estimates::Estimates;
use super::table::{Binding, table_of};
use super::{join, partition_wise, rewriting, sites};
use crate::explain::TableFragments;
use atoll_model::Table;
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::counters::Subject;
use datafusion_common::Result;
use datafusion_common::tree_node::Transformed;
use datafusion_expr::{EmptyRelation, LogicalPlan, TableScan};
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
    pub(crate) total: usize,
    /// The scan, whose filters were used for pruning.
    pub(crate) scan: TableScan,
    /// The name of the table whose join has pruned further fragments.
    pub(crate) partner: Option<String>,
}

impl Reduction {
    /// Describes the reduction, given the text of each filter.
    pub(super) fn fragments(&self, filters: impl Iterator<Item = String>) -> TableFragments {
        TableFragments {
            global_index: None,
            table: self.table.clone(),
            alias: self.name.clone(),
            kept: self.kept.clone(),
            total: self.total,
            predicates: filters.chain(self.partner.iter().map(|name| format!("join with {name}"))).collect(),
        }
    }
}

/// A localized plan.
pub(crate) struct LocalizedPlan {
    /// The plan, with joins of colocated tables split into per-fragment joins.
    pub(crate) plan: LogicalPlan,
    /// The plan without per-fragment joins or pushdown to sites, if it differs from `plan`.
    pub(crate) fallback: Option<LogicalPlan>,
    /// The reduction of each scan.
    pub(crate) reductions: Vec<Reduction>,
    /// The planner's estimates for both plans.
    pub(super) estimates: Estimates,
    /// The database for which the plan's spill files count.
    pub(super) database: Subject,
}

impl LocalizedPlan {
    /// Returns the plan in which each table is still one scan.
    pub(super) fn without_pushdown(&self) -> &LogicalPlan {
        self.fallback.as_ref().unwrap_or(&self.plan)
    }
}

/// Localizes a plan whose parameters are already bound.
///
/// # Errors
/// Fails only if the plan cannot be rebuilt.
pub(crate) fn localize(
    plan: LogicalPlan,
    estimates: Estimates,
    cluster: &Arc<dyn Cluster>,
    txn: &Arc<dyn Transaction>,
) -> Result<LocalizedPlan> {
    let database = Subject::Database(txn.counters().database());
    let mut reductions = vec![];
    let mut global_fragments = vec![];
    // `scan_contexts` and the traversal below visit the scans in the same order.
    let mut contexts = join::scan_contexts(&plan).into_iter();
    let plan = rewriting::plan_up(plan, &mut |node| {
        let LogicalPlan::TableScan(mut scan) = node else { return Ok(Transformed::no(node)) };
        let Some(table) = table_of(&scan) else { return Ok(Transformed::no(LogicalPlan::TableScan(scan))) };
        let context = contexts.next().filter(|context| context.table == scan.table_name);
        let mut kept = table.reduce(&scan.filters);
        let mut partner = None;
        if let Some(join_reduction) = context.as_ref().and_then(|context| context.join_reduction.as_ref()) {
            let before = kept.len();
            kept.retain(|fragment_index| join_reduction.kept.contains(fragment_index));
            if kept.len() < before {
                partner = Some(join_reduction.partner_name.clone());
            }
        }
        if let Some(implied) = table.implied.as_ref().filter(|implied| kept.iter().any(|own| !implied.contains(own))) {
            kept.retain(|position| implied.contains(position));
            partner.get_or_insert_with(|| "other tables".to_owned());
        }
        reductions.push(Reduction {
            table: table.table.clone(),
            name: context.map_or_else(|| scan.table_name.to_string(), |context| context.name),
            kept: kept.clone(),
            total: table.all_fragments().len(),
            scan: scan.clone(),
            partner,
        });
        if kept.is_empty() {
            let schema = scan.projected_schema.clone();
            return Ok(Transformed::yes(LogicalPlan::EmptyRelation(EmptyRelation { produce_one_row: false, schema })));
        }
        // The transaction must know all sites of the statement before it takes the first snapshot.
        for &position in &kept {
            let fragment = FragmentRef { table: table.table.clone(), position };
            if table.table.is_global() {
                global_fragments.push(fragment);
            } else {
                txn.site_for_read(&fragment);
            }
        }
        let bound = table.bind(Binding { txn: txn.clone(), cluster: cluster.clone(), fragments: kept, site: None });
        scan.source = Arc::new(bound);
        Ok(Transformed::yes(LogicalPlan::TableScan(scan)))
    })?;
    // A global table is read beside the rows of the other tables.
    for fragment in &global_fragments {
        txn.site_for_read(fragment);
    }
    let (plan, fallback) = match push_down(&plan.data, cluster, txn)? {
        // The fallback plan has no pushdown. It still works for every site, because all sites support plain scans.
        Some(pushed_down) => (pushed_down, Some(plan.data)),
        None => (plan.data, None),
    };
    Ok(LocalizedPlan { plan, fallback, reductions, estimates, database })
}

/// Splits the joins of co-located tables by fragment, and pushes operators down to sites. Returns `None` if the plan
/// stays the same.
pub(super) fn push_down(
    plan: &LogicalPlan,
    cluster: &Arc<dyn Cluster>,
    txn: &Arc<dyn Transaction>,
) -> Result<Option<LogicalPlan>> {
    let split = partition_wise::split_joins(plan.clone())?;
    let pushed_down = sites::push_down_to_sites(&split.data, cluster, txn)?;
    Ok(pushed_down.or(split.transformed.then_some(split.data)))
}

//! The physical rule that adapts large scans to column segments.
//!
//! The rule replaces unselective index scans, moves predicates into scans, removes the columns that only those
//! predicates need, and divides fragments into partitions.
//!
//! Invariant: the rule changes the order and the partitions of a scan, so it runs before any rule that relies on them.

use super::conditions::{self, ConditionBuilder};
use super::{FragmentScanExec, Partition};
use crate::read::access::AccessPath;
use atoll_ports::site::KeyRange;
use datafusion_common::Result;
use datafusion_common::config::ConfigOptions;
use datafusion_physical_expr::projection::ProjectionExpr;
use datafusion_physical_expr::{conjunction, split_conjunction};
use datafusion_physical_optimizer::PhysicalOptimizerRule;
use datafusion_physical_optimizer::output_requirements::OutputRequirementExec;
use datafusion_physical_plan::aggregates::AggregateExec;
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::limit::{GlobalLimitExec, LocalLimitExec};
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::{ExecutionPlan, replace_children_if_necessary};
use std::ops::Bound;
use std::sync::Arc;

type Plan = Arc<dyn ExecutionPlan>;

/// See the module's documentation.
#[derive(Debug)]
pub(in crate::read) struct ScanPushdown {
    pub reads_many_rows: bool,
}

impl PhysicalOptimizerRule for ScanPushdown {
    fn optimize(&self, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
        rewrite(plan, Ancestors::default(), self.reads_many_rows, config)
    }

    fn name(&self) -> &str {
        "scan_pushdown"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// Properties of the operators above a node.
#[derive(Clone, Copy, Default)]
struct Ancestors {
    /// True if they do more than return rows. Otherwise the scan stays in one piece, and in key order.
    compute: bool,
    /// True if they may stop after the first rows, in which case the order of an index can save most of the work.
    stop_early: bool,
}

impl Ancestors {
    fn below(self, node: &Plan) -> Self {
        let only_returns = node.is::<ProjectionExec>()
            || node.is::<GlobalLimitExec>()
            || node.is::<LocalLimitExec>()
            || node.is::<OutputRequirementExec>();
        let stop_early = node.fetch().is_some() || (self.stop_early && !node.is::<AggregateExec>());
        Ancestors { compute: self.compute || !only_returns, stop_early }
    }
}

fn rewrite(plan: Plan, above: Ancestors, reads_many_rows: bool, config: &ConfigOptions) -> Result<Plan> {
    let below = above.below(&plan);
    let filter = plan.downcast_ref::<FilterExec>();
    let filter = filter.filter(|filter| filter.projection().is_none() && filter.fetch().is_none());
    if let Some(scan) = filter.map_or(&plan, FilterExec::input).downcast_ref::<FragmentScanExec>() {
        let is_large = match scan.access.equality_columns {
            0 => reads_many_rows,
            // Only a filter tells the planner that a key prefix is constant, which can save a sort.
            _ => !above.stop_early && spans_blocks(scan),
        };
        let avoids_index = !above.stop_early && is_index_slower(scan);
        if scan.limit.is_some() || !(is_large || avoids_index) {
            return Ok(plan);
        }
        let mut scan = scan.clone();
        if avoids_index {
            scan.access = AccessPath::new(scan.table(), None, &scan.domains);
        }
        if above.compute || filter.is_some() {
            scan.partitions = divide(&scan, config.execution.target_partitions);
        }
        scan.refresh_properties(scan.schema());
        return match filter {
            Some(filter) => absorb_filter(scan, filter),
            None => Ok(Arc::new(scan)),
        };
    }
    let inputs = plan.children().into_iter().map(|input| rewrite(input.clone(), below, reads_many_rows, config));
    let inputs = inputs.collect::<Result<Vec<_>>>()?;
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>()
        && let Some(scan) = inputs[0].downcast_ref::<FragmentScanExec>().filter(|scan| scan.predicate.is_some())
    {
        return remove_unused_columns(scan.clone(), projection);
    }
    replace_children_if_necessary(plan, inputs)
}

/// Returns true if the first range of primary keys contains several blocks of segments.
fn spans_blocks(scan: &FragmentScanExec) -> bool {
    let (None, Some(advisor)) = (scan.access.index, &scan.parts[0].advisor) else { return false };
    !scan.access.unique && scan.access.ranges.first().is_some_and(|range| !advisor.split_keys(range, 2).is_empty())
}

/// Returns true if the index selects so many rows of the largest fragment that scanning its segments is faster.
fn is_index_slower(scan: &FragmentScanExec) -> bool {
    let Some(index) = scan.access.index.filter(|_| !scan.access.unique) else { return false };
    let Some(part) = scan.parts.iter().max_by_key(|part| part.statistics.rows) else { return false };
    let cost = scan.scan_cost(part);
    let Some(advisor) = part.advisor.as_ref().filter(|_| cost < part.statistics.rows) else { return false };
    let mut remaining = crate::read::lookup::break_even_rows(cost);
    scan.access.ranges.iter().any(|range| {
        // The scan itself reports an unreadable index.
        remaining = remaining.saturating_sub(advisor.count_entries(index, range, remaining).unwrap_or(0));
        remaining == 0
    })
}

/// Divides the fragments into about `target` partitions of similar size.
fn divide(scan: &FragmentScanExec, target: usize) -> Arc<[Partition]> {
    let (None, [whole]) = (scan.access.index, scan.access.ranges.as_slice()) else { return scan.partitions.clone() };
    let total_rows = scan.parts.iter().map(|part| part.statistics.rows).sum::<u64>().max(1);
    let mut partitions = vec![];
    for (index, part) in scan.parts.iter().enumerate() {
        let count = (target as f64 * part.statistics.rows as f64 / total_rows as f64).round() as usize;
        let advisor = part.advisor.as_ref().filter(|_| count > 1);
        let keys = advisor.map_or_else(Vec::new, |advisor| advisor.split_keys(whole, count));
        let mut lower = whole.lower.clone();
        let is_divided = !keys.is_empty();
        for key in keys {
            let range = KeyRange { lower, upper: Bound::Excluded(key.clone()) };
            partitions.push(Partition { part: index, range: Some(range) });
            lower = Bound::Included(key);
        }
        let rest = KeyRange { lower, upper: whole.upper.clone() };
        partitions.push(Partition { part: index, range: is_divided.then_some(rest) });
    }
    partitions.into()
}

/// Moves the supported conjuncts of a filter into the scan below it.
fn absorb_filter(mut scan: FragmentScanExec, filter: &FilterExec) -> Result<Plan> {
    let schema = scan.schema();
    let conjuncts = split_conjunction(filter.predicate()).into_iter().cloned();
    let (moved, kept): (Vec<_>, Vec<_>) = conjuncts.partition(|expr| conditions::is_supported(expr, &schema));
    if !moved.is_empty() {
        scan.conditions = ConditionBuilder { table: scan.table(), columns: &scan.columns }.exact(&moved)?;
        scan.predicate = Some(conjunction(moved));
    }
    let scan: Plan = Arc::new(scan);
    Ok(if kept.is_empty() { scan } else { Arc::new(FilterExec::try_new(conjunction(kept), scan)?) })
}

fn remove_unused_columns(mut scan: FragmentScanExec, projection: &ProjectionExec) -> Result<Plan> {
    let used = conditions::used_columns(projection.expr().iter().map(|output| &output.expr));
    scan.columns = used.iter().map(|index| scan.columns[*index]).collect();
    scan.refresh_properties(Arc::new(scan.schema().project(&used)?));
    let mut outputs = vec![];
    for ProjectionExpr { expr, alias } in projection.expr().iter().cloned() {
        outputs.push(ProjectionExpr { expr: conditions::renumber(expr, &used)?, alias });
    }
    Ok(Arc::new(ProjectionExec::try_new(outputs, Arc::new(scan))?))
}

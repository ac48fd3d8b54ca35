//! Estimates how many rows a plan reads. A plan that reads few rows runs faster as a single task than in parallel.
//!
//! Invariant: a wrong estimate affects only performance.

use super::sites::site_query_rows;
use super::table::table_of;
use super::transport::input::StageInput;
use datafusion_common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion_expr::{LogicalPlan, TableScan};

/// Row count up to which one task is as fast as several, given the cost of starting tasks and exchanging data.
const MAX_SINGLE_TASK_ROWS: u64 = 1 << 16;

/// Returns true if a localized plan reads few rows.
pub(super) fn reads_few_rows(plan: &LogicalPlan) -> bool {
    let mut remaining = MAX_SINGLE_TASK_ROWS;
    let walked = plan.apply(|node| {
        let rows = match node {
            LogicalPlan::TableScan(scan) => estimate_scan_rows(scan),
            // A join without equality conditions compares all pairs of rows.
            LogicalPlan::Join(join) if join.on.is_empty() => None,
            _ => Some(0),
        };
        Ok(match rows.and_then(|rows| remaining.checked_sub(rows)) {
            Some(rest) => {
                remaining = rest;
                TreeNodeRecursion::Continue
            }
            None => TreeNodeRecursion::Stop,
        })
    });
    matches!(walked, Ok(TreeNodeRecursion::Continue))
}

/// Estimates the rows that a scan reads. Returns `None` if unknown.
fn estimate_scan_rows(scan: &TableScan) -> Option<u64> {
    if let Some(input) = StageInput::of(scan) {
        return Some(input.rows);
    }
    let Some(table) = table_of(scan) else { return site_query_rows(scan) };
    let bound = table.bound.as_ref()?;
    let fragment_rows = |fragment_index: &usize| {
        bound.cluster.sites().statistics(&table.table, table.table.fragments[*fragment_index].id).rows
    };
    Some(table.access(&scan.filters).estimate_rows(bound.fragments.iter().map(fragment_rows).sum()))
}

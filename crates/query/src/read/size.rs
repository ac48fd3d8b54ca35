//! How much a plan reads: what reads little is planned for one task, which is quicker than to spread it.
//!
//! Invariant: a wrong guess costs time alone.

use super::access::Access;
use super::localize::table_of;
use super::predicate;
use super::sites::rows_asked;
use crate::pg::catalogs::is_system;
use atoll_model::Table;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::{LogicalPlan, TableScan};

/// Rows that one task reads as quickly as several, which have to be started, fed and gathered.
const LITTLE: u64 = 1 << 16;
/// Of a table's rows, the share that a value of an index is taken to have: people index what tells rows apart.
const SHARE_OF_A_VALUE: u64 = 1000;

/// Whether a localized plan reads few rows.
pub(super) fn reads_little(plan: &LogicalPlan) -> bool {
    let mut left = LITTLE;
    let walked = plan.apply_with_subqueries(|node| {
        let rows = match node {
            LogicalPlan::TableScan(scan) => rows(scan),
            // Every row with every other.
            LogicalPlan::Join(join) if join.on.is_empty() => None,
            LogicalPlan::RecursiveQuery(_) | LogicalPlan::Unnest(_) | LogicalPlan::Extension(_) => None,
            _ => Some(0),
        };
        Ok(match rows.and_then(|rows| left.checked_sub(rows)) {
            Some(rest) => {
                left = rest;
                TreeNodeRecursion::Continue
            }
            None => TreeNodeRecursion::Stop,
        })
    });
    matches!(walked, Ok(TreeNodeRecursion::Continue))
}

/// Rows that a scan reads; `None`: nobody knows.
fn rows(scan: &TableScan) -> Option<u64> {
    if is_system(scan) {
        return Some(0);
    }
    let Some(table) = table_of(scan) else { return rows_asked(scan) };
    let bound = table.bound.as_ref()?;
    let of = |at: &usize| bound.cluster.sites().statistics(&table.table, table.table.fragments[*at].id).rows;
    Some(rows_found(&table.table, scan, bound.fragments.iter().map(of).sum()))
}

/// Rows that are read of a table with so many.
pub(super) fn rows_found(table: &Table, scan: &TableScan, rows: u64) -> u64 {
    rows_along(&Access::choose(table, &predicate::domains(table, &scan.filters), rows), rows)
}

/// Rows that an access path leads to, of so many.
pub(super) fn rows_along(access: &Access, rows: u64) -> u64 {
    match access.equal {
        0 => rows,
        _ if access.unique => access.ranges.len() as u64,
        _ => rows.min(access.ranges.len() as u64 * (rows / SHARE_OF_A_VALUE).max(1)),
    }
}

//! Chooses the scans without a lowered operator above them that the batch executor runs for the row evaluator.
//!
//! Such a scan reads only the needed columns from segments, but it has to be planned, and its rows have no order.
//!
//! Invariant: a chosen scan is read to its end, and no index could narrow it.

use super::full_scan;
use super::plan::RowPlan;
use crate::schema::Source;
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, Expr, Relation, Scan};
use atoll_sql::types::Datum;

/// Returns the scans of large tables below an operator that reads all its input.
pub(super) fn find<'a>(plan: &'a RowPlan, cluster: &dyn Cluster, parameters: &[Datum]) -> Vec<&'a Scan> {
    // The effects of a function can reveal the order of the rows.
    if plan.has_effects {
        return Vec::new();
    }
    let is_large = |scan: &Scan| table_rows(plan, cluster, scan) >= full_scan::MIN_ROWS;
    let mut found = consumed_scans(&plan.algebra.root);
    found.retain(|(scan, conditions)| {
        !scan.identifies_rows && is_large(scan) && full_scan::reads_all_rows(scan, conditions, parameters)
    });
    found.into_iter().map(|(scan, _)| scan).collect()
}

/// Returns the number of rows in the table of a scan, or 0 if that is not stored.
pub(super) fn table_rows(plan: &RowPlan, cluster: &dyn Cluster, scan: &Scan) -> u64 {
    let Ok(Source::Table(table)) = plan.source(&scan.table) else { return 0 };
    let sizes = table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id).rows);
    sizes.fold(0, u64::saturating_add)
}

/// Returns the scans that an aggregate or a window reads to their end, with their conditions. A scan below a sort is
/// left out, because an index may provide the order.
fn consumed_scans(root: &Relation) -> Vec<(&Scan, Vec<&Expr>)> {
    let (mut found, mut pending) = (Vec::new(), vec![(root, false)]);
    while let Some((relation, is_consumed)) = pending.pop() {
        relation.for_each_subquery(&mut |subquery| pending.push((&*subquery.relation, false)));
        if let Some(scan) = algebra::filtered_scan(relation) {
            found.extend(is_consumed.then_some(scan));
            continue;
        }
        let is_consumed = match relation {
            Relation::Aggregate(..) | Relation::Window(..) => true,
            Relation::Limit(..) | Relation::Sort(..) => false,
            _ => is_consumed,
        };
        relation.for_each_input(&mut |input| pending.push((input, is_consumed)));
    }
    found
}

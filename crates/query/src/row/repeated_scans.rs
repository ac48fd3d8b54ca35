//! Finds the correlated scans that would run so often that reading their tables once costs less.
//!
//! Invariant: the enclosing query of a chosen scan reads all of a table. A wrong estimate thus costs a bounded multiple
//! of that work.

use super::plan::RowPlan;
use super::{full_scan, large_scans};
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, ColumnId, Expr, Relation, Scan};
use atoll_sql::types::Datum;
use std::collections::HashSet;

const MIN_RUNS: u64 = 256;
/// The number of rows that the batch executor can sort in the time of one run through an index.
const ROWS_PER_RUN: u64 = 128;
/// The assumed factor by which a filter or a grouping reduces its rows.
const REDUCTION: u64 = 4;

/// Returns the [`Scan::row_id`] of each such scan.
pub(super) fn find(plan: &RowPlan, cluster: &dyn Cluster, parameters: &[Datum]) -> HashSet<ColumnId> {
    let table_rows = |scan: &Scan| large_scans::table_rows(plan, cluster, scan);
    let mut found = HashSet::new();
    let mut pending = vec![(&plan.algebra.root, false)];
    while let Some((relation, may_end_early)) = pending.pop() {
        let may_end_early = match relation {
            Relation::Limit(..) => true,
            Relation::Aggregate(..) | Relation::Window(..) => false,
            Relation::Sort(input, keys) => may_end_early && keys.first().is_none_or(|key| is_indexed(input, &key.expr)),
            _ => may_end_early,
        };
        let mut inputs = Vec::<&Relation>::new();
        let mut repeated = Vec::<&Relation>::new();
        relation.for_each_input(&mut |input| inputs.push(input));
        relation.for_each_subquery(&mut |query| repeated.extend(query.correlated.then_some(&*query.relation)));
        if matches!(relation, Relation::Join(join) if join.lateral) {
            repeated.extend(inputs.pop());
        }
        pending.extend(inputs.iter().map(|input| (*input, may_end_early)));
        let input = inputs.first().copied().filter(|_| !may_end_early && !repeated.is_empty());
        let Some((outer, conditions, reduction)) = input.and_then(outer_scan) else { continue };
        let runs = table_rows(outer) / reduction;
        if runs < MIN_RUNS || !full_scan::reads_all_rows(outer, &conditions, parameters) {
            continue;
        }
        for (scan, conditions) in repeated.into_iter().flat_map(algebra::scans) {
            if table_rows(scan) / ROWS_PER_RUN <= runs || full_scan::reads_all_rows(scan, &conditions, parameters) {
                found.insert(scan.row_id);
            }
        }
    }
    found
}

/// Returns the scan of a relation's outermost loop, its conditions, and the factor by which its rows are reduced.
fn outer_scan(mut relation: &Relation) -> Option<(&Scan, Vec<&Expr>, u64)> {
    use Relation::{Aggregate, Distinct, Filter, Join, Map, Project, Sort, Window};
    let mut reduction = 1_u64;
    loop {
        if matches!(relation, Filter(..) | Aggregate(..) | Distinct(..)) {
            reduction = reduction.saturating_mul(REDUCTION);
        }
        if let Some((scan, conditions)) = algebra::filtered_scan(relation) {
            return Some((scan, conditions, reduction));
        }
        relation = match relation {
            Filter(input, _) | Aggregate(input, _) | Distinct(input, _) => input,
            Map(input, _) | Project(input, _) | Sort(input, _) | Window(input, _) => input,
            Join(join) => &join.left,
            _ => return None,
        };
    }
}

/// Returns true if an index of the outermost scan may return the rows of a relation in the order of a key.
fn is_indexed(relation: &Relation, key: &Expr) -> bool {
    let mut column = key.as_column();
    relation.walk(&mut |operator| {
        if let Relation::Map(_, columns) = operator
            && let Some((_, source)) = columns.iter().find(|(own, _)| Some(*own) == column)
        {
            column = source.as_column();
        }
    });
    outer_scan(relation).is_none_or(|(scan, ..)| {
        let mut leading = scan.table.indexes.iter().filter_map(|index| index.first());
        !scan.table.computed.indexes.is_empty() || leading.any(|at| Some(scan.columns[*at]) == column)
    })
}

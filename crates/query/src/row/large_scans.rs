//! Chooses the scans without a lowered operator above them that the batch executor runs for the row evaluator.
//!
//! Such a scan reads only the needed columns from segments, but it has to be planned, and its rows have no order.
//!
//! Invariant: a chosen scan is read to its end, and no index could narrow it.

use super::full_scan;
use super::plan::RowPlan;
use crate::schema::Source;
use atoll_ports::cluster::Cluster;
use atoll_sql::algebra::{self, ColumnId, Expr, Relation, Scan, SubqueryKind};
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

/// How an operator reads its input.
#[derive(Clone, Copy)]
enum Demand<'a> {
    /// It may stop early.
    Partial,
    /// It needs all rows, in any order.
    All,
    /// It sorts by this expression first, unless an index provides that order.
    Sorted(&'a Expr),
}

impl<'a> Demand<'a> {
    /// Returns the demand on the inputs of a relation that is read in this way.
    fn below(self, relation: &'a Relation) -> Demand<'a> {
        match (relation, self) {
            (Relation::Aggregate(..) | Relation::Window(..), _) => Demand::All,
            (Relation::Limit(..), _) => Demand::Partial,
            (Relation::Sort(_, keys), _) => keys.first().map_or(self, |key| Demand::Sorted(&key.expr)),
            (Relation::Map(_, columns), Demand::Sorted(key)) => {
                let resolve = |key: &'a Expr, (column, expr): &'a (ColumnId, Expr)| {
                    if key.as_column() == Some(*column) { expr } else { key }
                };
                Demand::Sorted(columns.iter().rev().fold(key, resolve))
            }
            _ => self,
        }
    }

    fn consumes(self, scan: &Scan) -> bool {
        let Demand::Sorted(key) = self else { return matches!(self, Demand::All) };
        let mut leading = scan.table.indexes.iter().filter_map(|index| index.first());
        !leading.any(|at| Some(scan.columns[*at]) == key.as_column())
            && algebra::indexed_value(scan, &[], key, &[]).is_none()
    }
}

/// Returns the scans that are read to their end in any order, with their conditions.
fn consumed_scans(root: &Relation) -> Vec<(&Scan, Vec<&Expr>)> {
    let mut found = Vec::new();
    let mut pending = vec![(root, Demand::All)];
    while let Some((relation, demand)) = pending.pop() {
        relation.for_each_subquery(&mut |subquery| {
            let stops_early = matches!(subquery.kind, SubqueryKind::Exists);
            pending.push((&*subquery.relation, if stops_early { Demand::Partial } else { Demand::All }));
        });
        match algebra::filtered_scan(relation) {
            Some(scan) => found.extend(demand.consumes(scan.0).then_some(scan)),
            None => relation.for_each_input(&mut |input| pending.push((input, demand.below(relation)))),
        }
    }
    found
}

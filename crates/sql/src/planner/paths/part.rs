//! Chooses the index that the batch executor searches if a scan becomes a part of it.
//!
//! A part reads all rows within its bounds, in no order. It knows only the comparisons of columns with constants.

use super::reads::{Reader, Reading};
use crate::algebra::{self, Bound, BoundKind, Expr, IndexKind, Scan};
use crate::planner::context::{Goal, Planner};
use crate::planner::cost;

/// Returns the position of a secondary B-tree, unless the primary key is cheaper.
pub(super) fn index(p: &Planner<'_>, scan: &Scan, goal: &Goal) -> Option<usize> {
    let indexes = &scan.table.indexes;
    let switches = p.inputs.switches;
    let mut bounds = algebra::bounds(scan, &goal.conjuncts(), &mut Expr::is_constant);
    bounds.retain(is_comparison);
    if bounds.is_empty() || indexes.len() < 2 || !switches.indexscan {
        return None;
    }
    let reader = Reader::new(p, scan, &bounds);
    let is_plain = |position: &usize| {
        let index = &indexes[*position];
        index.kind.is_btree() && index.member.is_none() && index.keys.iter().all(|key| key.column == key.sort_column)
    };
    let readings = (0..indexes.len()).filter(is_plain).filter_map(|position| reader.reading(position, &[], None));
    let readings: Vec<Reading> = readings.filter(|reading| reading.read.is_bounded()).collect();
    let is_secondary = |reading: &&Reading| indexes[reading.read.index].kind != IndexKind::Rows;
    let is_unique = |reading: &&Reading| {
        let index = &indexes[reading.read.index];
        index.is_unique && reading.read.equalities == index.keys.len()
    };
    if let Some(unique) = readings.iter().find(is_unique) {
        return is_secondary(&unique).then_some(unique.read.index);
    }
    let search_cost = |own: &Reading| own.ranges * own.range_cost + own.share * reader.table_rows * own.row_cost;
    let best = readings.iter().filter(is_secondary).min_by(|a, b| search_cost(a).total_cmp(&search_cost(b)))?;
    // Without an index the part is pushed down, and each site chooses between its indexes and its segments.
    let is_wide = reader.placement.is_wide_search(best.share * reader.table_rows, reader.table_rows);
    if is_wide && best.read.equalities > 0 && switches.seqscan {
        return None;
    }
    // Only a run can see whether the table has segments. It leaves an index that has too many entries for them.
    let row_cost = if best.is_narrow { cost::BATCHED_ROW } else { cost::batch_row(reader.table_rows, scan.read.len()) };
    let by_key = readings.iter().find(|reading| !is_secondary(reading));
    let rows = by_key.map_or(reader.fragment_share, |reading| reading.share) * reader.table_rows;
    let penalty = cost::penalty(switches.seqscan || by_key.is_some()).total;
    let scan_cost = reader.fragments * cost::SEEK + rows * (row_cost + reader.placement.transfer_cost()) + penalty;
    (search_cost(best) < scan_cost).then_some(best.read.index)
}

fn is_comparison(bound: &Bound<'_>) -> bool {
    use BoundKind::{Above, Below, InArray, Is, OneOf};
    matches!(bound.kind, Is(_) | OneOf(_) | InArray(_) | Above(..) | Below(..))
}

//! Chooses the access path of a table.
//!
//! `reads` finds what each index can do with the bounds of a scan, and `order` the order that it then delivers.
//! `candidates` combines these into paths and estimates their costs. `extremes` turns `min` and `max` into ordered
//! scans, and `distinct` lets a scan omit duplicates. `part` chooses the index for the batch executor. `columns` and
//! `proofs` analyze a whole statement for its scans.
//!
//! Invariant: a small table is read through a narrow path if it has one. Its size may be outdated, and a serializable
//! transaction conflicts with every change to what it has read.

mod candidates;
mod columns;
mod distinct;
pub(super) mod extremes;
mod order;
mod part;
mod proofs;
mod reads;

pub(super) use columns::mark_filter_only_columns;
pub use proofs::{needs_proofs, proofs};

use super::context::{Goal, Planner};
use super::cost::SMALL_ROWS;
use crate::algebra::{self, Access, Bound, BoundKind, Estimate, Executor, Relation, Scan, Subplan};
use candidates::{Candidate, Candidates};
use distinct::Groups;
use reads::Reader;

/// Plans a scan. Its rows are those that it reads, before the conditions that its path does not apply.
pub(super) fn choose(p: &Planner<'_>, scan: &Scan, goal: &Goal) -> Subplan {
    let mut bounds = algebra::index_bounds(scan, &goal.conjuncts(), p.inputs.parameters);
    bounds.retain(|bound| narrows(p, scan, bound));
    let reader = Reader::new(p, scan, &bounds);
    let candidates = Candidates::new(&reader, goal);
    let (best, fallback) = match candidates.by_unique_key() {
        Some(only) => (only, None),
        None => cheapest(&reader, goal, candidates.all()),
    };
    let estimate = best.estimate(reader.table_rows);
    let paths = std::iter::once(best).chain(fallback).map(|candidate| candidate.path).collect();
    let part_index = if p.executor == Executor::Batch { part::index(p, scan, goal) } else { None };
    Subplan::new(Relation::Scan(Box::new(Scan { paths, part_index, ..scan.clone() })), estimate)
}

/// Plans the only scan below an operator that drops duplicates, if an index lets it skip them.
pub(super) fn choose_distinct(p: &Planner<'_>, operator: &Relation) -> Option<Subplan> {
    let groups = Groups::of(p, operator).filter(|_| p.inputs.switches.indexscan)?;
    let scan = groups.scan;
    let conditions = groups.conditions.iter().flat_map(|condition| condition.conjuncts()).cloned().collect();
    let goal = Goal { conditions, ..Goal::all(1.0) };
    let mut bounds = algebra::index_bounds(scan, &goal.conjuncts(), p.inputs.parameters);
    bounds.retain(|bound| narrows(p, scan, bound));
    let reader = Reader::new(p, scan, &bounds);
    let candidates = Candidates::new(&reader, &goal);
    let total_cost = |candidate: &Candidate| candidate.estimate(reader.table_rows).cost.total;
    let possible = (0..scan.table.indexes.len()).filter_map(|position| candidates.distinct(position, &groups));
    let best = possible.min_by(|a, b| total_cost(a).total_cmp(&total_cost(b)))?;
    // The ordinary paths remain for a run that needs all rows.
    let mut planned = choose(p, scan, &goal);
    *planned.estimate_mut() = best.estimate(reader.table_rows);
    if let Relation::Scan(own) = &mut *planned {
        own.paths.insert(0, best.path);
    }
    Some(planned)
}

/// Returns false for a bound that admits every row.
fn narrows(p: &Planner<'_>, scan: &Scan, bound: &Bound<'_>) -> bool {
    match bound.kind {
        BoundKind::IsNotNull => !scan.table.columns[bound.column].not_null,
        BoundKind::StartsWith(pattern) => p.estimator.value(pattern).as_ref().is_none_or(proofs::has_prefix),
        _ => true,
    }
}

/// Returns the cheapest candidate. If a run may be unable to take it, also returns the cheapest that all runs can take.
fn cheapest(reader: &Reader<'_>, goal: &Goal, mut candidates: Vec<Candidate>) -> (Candidate, Option<Candidate>) {
    let table_rows = reader.table_rows.max(SMALL_ROWS);
    let total_cost = |candidate: &&Candidate| candidate.estimate(table_rows).cost.total;
    let certain = candidates.iter().filter(|candidate| candidate.is_certain);
    let fallback = certain.min_by(|a, b| total_cost(a).total_cmp(&total_cost(b)));
    // The last resort of every scan is at least as good as reading all rows.
    let fallback = fallback.filter(|candidate| candidate.path.access != Access::Table).cloned();
    if reader.is_small() && candidates.iter().any(|candidate| candidate.is_narrow) {
        candidates.retain(|candidate| candidate.is_narrow);
    }
    let has_choice = candidates.len() > 1 && (goal.rows.is_some() || !goal.order.is_empty());
    let share = if has_choice { reader.p.estimator.scan_selectivity(reader.scan, &goal.conjuncts()) } else { 1.0 };
    // No path returns more rows than the narrowest reads.
    let share = candidates.iter().fold(share, |share, candidate| share.min(candidate.share));
    let rows = (share * table_rows).max(1.0);
    let cost = |candidate: &Candidate| reader.p.cost_for(goal, Estimate { rows, ..candidate.estimate(table_rows) });
    let costed = candidates.into_iter().map(|candidate| (cost(&candidate), candidate));
    let best =
        costed.min_by(|(a, own), (b, other)| a.total_cmp(b).then(other.searched_keys().cmp(&own.searched_keys())));
    let (_, best) = best.expect("every table can be read whole");
    let fallback = fallback.filter(|_| !best.is_certain);
    (best, fallback)
}

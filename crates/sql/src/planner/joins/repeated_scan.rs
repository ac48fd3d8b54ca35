//! Chooses how a scan that runs for many outer rows finds its rows: by a lookup in each run, or in a temporary index
//! that is built once. The latter is the hash table of a semijoin, an antijoin or a correlated subquery.
//!
//! Invariant: lookups are preferred where the choice is close. The evaluator corrects too many lookups, but nothing
//! corrects a needless copy.

use super::small_tables::{is_small, searches_further};
use crate::algebra::{self, Bound, ColumnId, Cost, Estimate, Expr, Relation, Scan, Subplan};
use crate::planner::context::{Goal, Planner};
use crate::planner::{cost, paths};

/// A temporary index is planned only if it has less than this share of the cost of the lookups.
const CLEAR_GAIN: f64 = 0.5;

/// Plans a scan whose goal has several runs. The cost of a temporary index is divided among them.
pub(super) fn plan(p: &mut Planner<'_>, scan: &Scan, goal: &Goal) -> Subplan {
    let mut planned = paths::choose(p, scan, goal);
    let is_outer = |column: ColumnId| column != scan.row_id && !scan.columns.contains(&column);
    let conditions = goal.conjuncts();
    let bounds = algebra::bounds(scan, &conditions, &mut |_| true);
    // Each run copies the values of all lists, whether or not its path searches them.
    let listed: f64 = bounds.iter().map(|bound| p.estimator.list_length(&bound.kind)).sum();
    let request = Cost::before_rows(listed * cost::ROW);
    planned.estimate_mut().cost = planned.estimate().cost + request;
    let lookup = planned.estimate();
    if let Relation::Scan(scan) = &mut *planned {
        scan.rows_per_run = Some(lookup.rows as u64);
    }
    let varies = |bound: &Bound<'_>| bound.kind.values().iter().any(|value| value.reads(is_outer));
    if scan.sample.is_some() || !p.inputs.switches.hashjoin || !bounds.iter().any(varies) {
        return planned;
    }
    let fixed: Vec<Expr> = goal.conditions.iter().filter(|condition| !condition.reads(is_outer)).cloned().collect();
    let whole = paths::choose(p, scan, &Goal { conditions: fixed, ..Goal::all(1.0) });
    let copy = whole.estimate();
    if is_small(p, &planned) && (lookup.rows < copy.rows || searches_further(&planned, &whole)) {
        return planned;
    }
    let table_rows = p.estimator.table_rows(scan);
    let applied: Vec<&Bound<'_>> = bounds.iter().collect();
    let found_rows = (table_rows * p.estimator.bound_selectivity(scan, &applied)).max(1.0);
    let build = (copy.cost.total + copy.rows * (cost::STORED_ROW + cost::HASH_PROBE)) / goal.runs;
    let cost = request + Cost::before_rows(build + cost::HASH_PROBE) + Cost::during_rows(found_rows * cost::ROW);
    let rows = (table_rows * p.estimator.scan_selectivity(scan, &conditions)).max(1.0);
    let lookup_cost = p.cost_for(goal, Estimate { rows, ..lookup });
    if p.cost_for(goal, Estimate { rows, cost, ..lookup }) < CLEAR_GAIN * lookup_cost {
        *planned.estimate_mut() = Estimate { rows: found_rows, cost, ..lookup };
        if let Relation::Scan(scan) = &mut *planned {
            scan.hashed_rows = Some(copy.rows as usize);
        }
    }
    planned
}

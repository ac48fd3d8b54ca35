//! Finds the keys by which the row executor could merge the inputs of a join, and plans these inputs in that order.
//!
//! A merge join replaces the hash table of a large input if indexes deliver both orders. Sorting costs more than
//! hashing, so it is considered only if hash joins are switched off.
//!
//! Invariant: each input ends in a sort. That does nothing if the rows arrive in order, but a run may take another path.

use super::graph::{Graph, keeps_order};
use crate::algebra::{ColumnId, Estimate, Executor, Expr, Order, Relation, SortKey, Subplan};
use crate::planner::context::{Goal, Planner};
use crate::planner::operators;

/// The number of right rows from which a hash table is worth avoiding.
const MIN_MERGED_ROWS: f64 = 10_000.0;

/// Returns true if an input with this many rows may be the right side of a merge join.
pub(super) fn is_candidate(p: &Planner<'_>, graph: &Graph<'_>, goal: &Goal, input: usize, rows: f64) -> bool {
    let switches = p.inputs.switches;
    let input = &graph.inputs[input];
    switches.mergejoin
        && p.executor == Executor::Row
        && (!switches.hashjoin || (rows >= MIN_MERGED_ROWS && goal.runs <= 1.0))
        && !p.is_hurried()
        && input.binding.as_ref().is_none_or(|own| keeps_order(own.kind) && !own.lateral)
        && !input.relation.has_effects()
}

/// Returns the operands of the equalities between columns in a condition, each pair in both orders.
pub(super) fn column_pairs(condition: &Expr) -> Vec<(&Expr, &Expr)> {
    let equalities = condition.conjuncts().into_iter().filter_map(Expr::as_equality);
    let of_columns = equalities.filter(|(a, b)| a.as_column().is_some() && b.as_column().is_some());
    of_columns.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Returns the columns of an input that the graph equates with those of a candidate.
pub(super) fn left_keys<'g>(graph: &'g Graph<'_>, input: usize, is_candidate: &dyn Fn(usize) -> bool) -> Vec<&'g Expr> {
    let outer = graph.inputs.iter().flat_map(|own| &own.binding).map(|binding| &binding.condition);
    let conditions = graph.conditions.iter().map(|condition| &condition.expr).chain(outer);
    let owner = |expr: &Expr| graph.owner(expr.as_column()?);
    let mut keys: Vec<&Expr> = Vec::new();
    for (own, other) in conditions.flat_map(column_pairs) {
        let is_key =
            owner(own) == Some(input) && owner(other).is_some_and(|other| other != input && is_candidate(other));
        if is_key && !keys.contains(&own) {
            keys.push(own);
        }
    }
    keys
}

/// Plans all rows of a relation in the order of a column, unless that takes a sort which a hash join would avoid.
pub(super) fn sorted(p: &mut Planner<'_>, relation: &Relation, key: SortKey, runs: f64) -> Option<Subplan> {
    let goal = Goal { order: vec![key], ..Goal::all(runs) };
    let planned = operators::plan(p, relation, &goal);
    (planned.estimate().sorted_keys > 0 || !p.inputs.switches.hashjoin).then_some(())?;
    let estimate = Estimate { sorted_keys: 0, ..p.sorted(&goal, planned.estimate()) };
    Some(Subplan::new(Relation::Sort(planned, goal.order), estimate))
}

/// The column by which a sort has put the rows of a pipeline in order.
pub(super) type SortedBy = (ColumnId, Order);

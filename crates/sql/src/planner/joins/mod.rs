//! Chooses the order and the methods of joins, and how subqueries find their rows.
//!
//! `graph` merges adjacent joins, filters and simple subqueries in FROM into a list of inputs and conditions.
//! `equalities` adds the conditions that these imply. `enumeration` then finds the cheapest order, with the methods of
//! the row executor from `search` and `merge`, or with those of the batch executor from `trees`.
//!
//! On the row executor, a subquery in an expression does not become a join. `semijoins` chooses between EXISTS and IN,
//! which decides whose rows are looked up. `repeated_scan` chooses between lookups and a hash table for a scan in a
//! correlated subquery. For the batch executor, `decorrelated` estimates the join that the subquery becomes.
//!
//! Invariant: an input or a condition with effects runs as often as it would in the written order.

mod decorrelated;
mod enumeration;
mod equalities;
mod graph;
mod link;
mod merge;
mod repeated_scan;
mod search;
mod semijoins;
mod small_tables;
mod trees;

pub use trees::{JoinGraph, JoinTree, TreeJoin};

use super::context::{Goal, Planner};
use super::operators;
use crate::algebra::{Expr, Relation, Subplan};
use graph::{Graph, Purpose};

/// Plans a filter with a choice of its own, or a scan that runs repeatedly. Returns `None` for anything else.
pub(super) fn plan(p: &mut Planner<'_>, relation: &Relation, goal: &Goal) -> Option<Subplan> {
    match relation {
        Relation::Filter(input, condition) if graph::can_merge_filter(p, input) => {
            Some(plan_filtered_join(p, input, condition, goal))
        }
        Relation::Filter(input, condition) => semijoins::plan(p, input, condition, goal),
        Relation::Scan(scan) if goal.runs > 1.0 => Some(repeated_scan::plan(p, scan, goal)),
        _ => None,
    }
}

/// Plans a join together with those conditions above it that may be tested earlier.
fn plan_filtered_join(p: &mut Planner<'_>, join: &Relation, condition: &Expr, goal: &Goal) -> Subplan {
    let (movable, fixed): (Vec<Expr>, Vec<Expr>) =
        condition.conjuncts().into_iter().cloned().partition(graph::is_movable);
    let mut below = goal.clone();
    below.conditions.extend(fixed.iter().cloned());
    let planned = plan_join(p, join, movable, &below);
    if fixed.is_empty() {
        return planned;
    }
    operators::finish(p, Relation::Filter(planned, Expr::conjunction(fixed)), goal)
}

/// Plans a join, with [movable](graph::is_movable) conditions on its result.
pub(super) fn plan_join(p: &mut Planner<'_>, join: &Relation, conditions: Vec<Expr>, goal: &Goal) -> Subplan {
    let mut graph = Graph::new(Purpose::of(p), p.bound.has_barrier(), join, conditions);
    equalities::complete(&mut graph);
    // The evaluator passes no conditions through a join.
    let goal = p.without_conditions(goal);
    let below = graph.maps.iter().fold(goal.clone(), |goal, columns| p.below_map(&goal, columns));
    let mut planned = search::cheapest(p, &graph, &below);
    for columns in graph.maps.iter().rev() {
        planned = operators::finish(p, Relation::Map(planned, columns.to_vec()), &goal);
    }
    planned
}

//! The planner: chooses by cost how a bound statement runs.
//!
//! The result is a copy of the algebra. Its scans name their access paths, its joins their methods, and each
//! [`Subplan`] has its estimated rows and cost. `operators` descends the tree with a `Goal`,
//! which says in which order the rows are wanted, and how many. It leaves tables to `paths`, and joins to `joins`.
//! If the plan is costly enough, `executor` then looks for parts that the batch executor would run faster. When a
//! part is lowered, `parts` estimates its operators, and `joins` orders them for that executor.
//!
//! Invariant: a plan is correct for all values of its parameters, and whatever the statistics say. Both only steer the
//! choice.

mod context;
pub mod cost;
mod estimate;
mod executor;
mod joins;
mod operators;
mod parts;
mod paths;
#[cfg(test)]
mod shop;
mod statistics;
mod switches;
#[cfg(test)]
mod tests;

pub use context::{Inputs, Location, Placement, Placements};
pub use estimate::{Estimator, Sensitivity};
pub use joins::{JoinGraph, JoinTree, TreeJoin};
pub use parts::{HashJoin, Keys, MAX_SENT_KEYS, Pairing, PartEstimate, PartPlanner, Place};
pub use paths::{needs_proofs, proofs};
pub use statistics::{
    ColumnSummary, CorrelatedColumns, Distribution, SampledRows, Statistics, TableSample, TableStatistics,
};
pub use switches::Switches;

use crate::algebra::{Estimate, Executor, Expr, Plan, Subplan};
use context::{Goal, Planner};

/// A statement with the planner's decisions.
#[derive(Clone, Debug)]
pub struct PhysicalPlan {
    /// The operators. They can have more columns than those of the bound statement.
    pub algebra: Plan,
    /// The estimate of the root.
    pub estimate: Estimate,
    /// True if a subtree is marked for the batch executor.
    pub uses_batches: bool,
    /// How the estimates depend on the values of the parameters.
    pub sensitivity: Sensitivity,
}

/// How a plan will be run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The executors that may run it.
    pub executors: Executors,
    /// The number of rows after which the caller stops.
    pub max_rows: Option<usize>,
}

/// The executors from which the planner chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executors {
    /// Only the row executor.
    Rows,
    /// The cheaper one for each subtree.
    Cheapest,
    /// The batch executor wherever it can replace the row executor.
    Batches,
}

impl From<Executors> for Target {
    fn from(executors: Executors) -> Self {
        Target { executors, max_rows: None }
    }
}

/// Plans a statement that has been [optimized](Plan::optimize), for the row executor.
pub fn plan<'a>(bound: &'a Plan, inputs: Inputs<'a>) -> PhysicalPlan {
    plan_for(Executors::Rows.into(), bound, inputs)
}

/// Like [`plan`], for any target.
pub fn plan_for<'a>(target: Target, bound: &'a Plan, inputs: Inputs<'a>) -> PhysicalPlan {
    let mut planner = Planner::new(bound, inputs);
    let goal = Goal { rows: target.max_rows.map(|rows| rows as f64), ..Goal::all(1.0) };
    let (mut root, uses_batches) = plan_root(&mut planner, &goal, target.executors);
    root.walk_exprs_mut(&mut Expr::mark_waiting);
    paths::mark_filter_only_columns(&mut root);
    let estimate = root.estimate();
    let sensitivity = planner.estimator.sensitivity();
    let algebra = Plan {
        command: bound.command,
        root: root.into_relation(),
        output: bound.output.clone(),
        column_types: planner.column_types,
        parameters: bound.parameters.clone(),
        accesses: bound.accesses.clone(),
        variables: bound.variables.clone(),
        procedure: bound.procedure.clone(),
        system_times: bound.system_times.clone(),
    };
    PhysicalPlan { algebra, estimate, uses_batches, sensitivity }
}

/// Returns the root of the cheapest plan, and true if it has parts for the batch executor.
fn plan_root(p: &mut Planner<'_>, goal: &Goal, executors: Executors) -> (Subplan, bool) {
    let bound = p.bound;
    let with_parts = |p: &mut Planner<'_>| {
        p.executor = Executor::Batch;
        p.effort = 0;
        let mut root = operators::plan(p, &bound.root, goal);
        let assignment = executor::assign(p, &mut root, goal.rows, executors == Executors::Batches);
        (root, assignment)
    };
    if executors == Executors::Batches {
        let (root, assignment) = with_parts(p);
        return (root, assignment.has_parts);
    }
    let in_rows = operators::plan(p, &bound.root, goal);
    let row_cost = p.cost_for(goal, in_rows.estimate());
    if executors == Executors::Rows || !executor::may_pay_off(p, &in_rows, row_cost) {
        return (in_rows, false);
    }
    let (root, assignment) = with_parts(p);
    // The two plans can read different rows, as when an index finds a maximum.
    let row_risk = || executor::assign(p, &mut in_rows.clone(), goal.rows, false).risk;
    let risk = if assignment.risk > 0.0 { assignment.risk.min(row_risk()) } else { 0.0 };
    if assignment.has_parts && assignment.cost < row_cost + risk { (root, true) } else { (in_rows, false) }
}

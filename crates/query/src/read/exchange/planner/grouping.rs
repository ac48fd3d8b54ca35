//! Places aggregates and windows.
//!
//! Invariant: the result for a group or a window partition is computed on one node, from all its rows or from partial
//! results that cover each row once.

use super::partitioning::{hashable_type, unaliased};
use super::placed::Placed;
use super::policy::{DistributionMode, Policy};
use crate::read::estimates::Size;
use crate::read::rewriting::columns;
use crate::read::sites::{aggregate_by_name, combine_partials};
use datafusion_common::Result;
use datafusion_expr::{Aggregate, AggregateUDF, Expr, LogicalPlan, Window};

/// Number of rows up to which grouping them in the session is cheaper than starting another stage.
const MAX_GATHERED_ROWS: f64 = 8192.0;
/// Number of groups from which a shuffle by the grouping keys is expected to load the nodes evenly.
const MIN_BALANCED_GROUPS: f64 = 64.0;

pub(super) fn aggregate(aggregate: &Aggregate, mut input: Placed, size: Size, policy: Policy) -> Result<Placed> {
    let plan = LogicalPlan::Aggregate(aggregate.clone());
    let mut keys = unaliased(&aggregate.group_expr);
    let calls = unaliased(&aggregate.aggr_expr);
    let mut counted = Vec::new();
    let functions: Option<Vec<_>> = calls.iter().map(|call| splittable(call, &keys, &mut counted)).collect();
    counted.dedup();
    let is_split = !input.is_grouped_by(&keys)
        && match counted.as_slice() {
            [] => true,
            [_] => size.rows < MIN_BALANCED_GROUPS || input.is_grouped_by(&counted),
            _ => false,
        };
    let last = functions.filter(|_| is_split).map(|own| combine_partials(aggregate, &own, plan.clone())).transpose()?;
    let Some(LogicalPlan::Projection(last)) = last else {
        return Ok(Placed::operator(plan, vec![group(input, keys, policy)?], size));
    };
    if !counted.is_empty() {
        // Counts of distinct values can be added if no value of a group is on two nodes.
        keys.extend(counted);
        input = group(input, keys, policy)?;
    }
    let rows = input.size.rows.min(size.rows * input.nodes.len() as f64);
    let keys = columns(&plan).into_iter().take(aggregate.group_expr.len()).collect();
    let partial = group(Placed::operator(plan, vec![input], Size { rows, ..size }), keys, policy)?;
    let combined = Placed::operator(LogicalPlan::clone(&last.input), vec![partial], size);
    Ok(Placed::operator(LogicalPlan::Projection(last), vec![combined], size))
}

/// Returns the function of a call whose partial results can be combined. The argument of `count(DISTINCT)` is added to
/// `counted`.
fn splittable<'e>(call: &'e Expr, keys: &[Expr], counted: &mut Vec<Expr>) -> Option<&'e AggregateUDF> {
    let Expr::AggregateFunction(call) = call else { return None };
    let can_combine = match (call.func.name(), call.params.distinct) {
        ("count", true) => {
            counted.extend(unaliased(&call.params.args));
            true
        }
        // Without keys, a node that has no rows would contribute NULL.
        ("first_value", _) => !keys.is_empty(),
        (name, is_distinct) => !is_distinct && aggregate_by_name(name).is_some(),
    };
    (can_combine && call.params.order_by.is_empty()).then_some(&*call.func)
}

/// Returns the keys by which all calls of a window are partitioned.
pub(super) fn window_keys(window: &Window) -> Vec<Expr> {
    let keys = unaliased(&window.window_expr).into_iter().map(|call| match call {
        Expr::WindowFunction(call) => unaliased(&call.params.partition_by),
        _ => Vec::new(),
    });
    keys.reduce(|common, next| common.into_iter().filter(|key| next.contains(key)).collect()).unwrap_or_default()
}

/// Moves rows with equal keys to the same node.
pub(super) fn group(input: Placed, mut keys: Vec<Expr>, policy: Policy) -> Result<Placed> {
    if input.is_grouped_by(&keys) {
        return Ok(input);
    }
    keys.retain(|key| hashable_type(key, input.plan.schema()).is_some());
    if keys.is_empty() || (input.size.rows <= MAX_GATHERED_ROWS && policy.mode != DistributionMode::Shuffle) {
        return Ok(input.gather(policy.session));
    }
    let nodes = input.nodes.clone();
    input.shuffle(keys, &nodes)
}

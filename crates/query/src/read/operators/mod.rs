//! Atoll's own joins, sorts, aggregates and windows, which spill to disk when they exceed their share of memory.
//!
//! DataFusion plans a query with its own operators. As the last step, [`install`] replaces their execution.
//!
//! Invariant: a replaced node returns the rows of the planned node, in the partitions that it declares. It keeps the
//! declared order wherever a node above it can depend on that order.

mod aggregate;
pub(super) mod batches;
mod exec;
mod first_value;
mod groups;
mod join;
mod map;
mod pool;
mod sort;
pub(super) mod spill;
mod top_k;
mod window;

pub(crate) use groups::DistinctRows;
pub(super) use pool::{QueryPool, RolePool, spill_threshold};

use aggregate::Aggregate;
use datafusion_common::Result;
use datafusion_physical_plan::aggregates::{AggregateExec, GroupClusteringMode};
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::replace_children_if_necessary;
use exec::{Operator, OperatorExec, Plan};
use join::Join;
use map::Map;
use sort::Sort;
use std::sync::Arc;
use top_k::TopK;
use window::Window;

/// Replaces the operators of a finished physical plan. The result still downcasts to DataFusion's nodes.
pub(super) fn install(plan: Plan) -> Result<Plan> {
    replace(plan, true)
}

/// Replaces the operators of a subtree. `needs_order` is false if nothing depends on the order of its rows.
fn replace(mut plan: Plan, needs_order: bool) -> Result<Plan> {
    let needs_order = needs_order || plan.fetch().is_some();
    let mut inputs: Vec<Plan> = plan.children().into_iter().cloned().collect();
    let mut input_orders = vec![needs_order || !is_row_wise(&plan); inputs.len()];
    let operator: Option<Arc<dyn Operator>> = if let Some(join) = Join::of(&plan, &mut inputs, needs_order)? {
        input_orders = plan.maintains_input_order().into_iter().map(|is_kept| is_kept && needs_order).collect();
        Some(Arc::new(join))
    } else if let Some(top) = TopK::of(&plan)? {
        input_orders = vec![top.needs_input_order()];
        Some(Arc::new(top))
    } else if let Some(sort) = Sort::of(&plan) {
        input_orders = vec![false];
        Some(Arc::new(sort))
    } else if let Some(planned) = plan.downcast_ref::<AggregateExec>() {
        let has_ordered_call = planned.aggr_expr().iter().any(|call| !call.order_bys().is_empty());
        input_orders = vec![has_ordered_call || *planned.group_clustering_mode() != GroupClusteringMode::None];
        let planned = aggregate::with_fast_arguments(planned)?;
        let aggregate = Aggregate::of(&planned)?;
        plan = Arc::new(planned);
        aggregate.map(|aggregate| Arc::new(aggregate) as _)
    } else if let Some(window) = Window::of(&plan) {
        Some(Arc::new(window))
    } else {
        Map::of(&plan)?.map(|map| Arc::new(map) as _)
    };
    let inputs = inputs.into_iter().zip(input_orders).map(|(input, needs_order)| replace(input, needs_order));
    let plan = replace_children_if_necessary(plan, inputs.collect::<Result<_>>()?)?;
    Ok(match operator {
        Some(operator) => Arc::new(OperatorExec::new(plan, operator)),
        None => plan,
    })
}

/// Returns true if a node treats each row by itself.
fn is_row_wise(plan: &Plan) -> bool {
    exec::forwards_rows(plan) || plan.is::<ProjectionExec>() || plan.is::<FilterExec>()
}

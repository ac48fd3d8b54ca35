//! Makes the build side of each join its first input. That happens after DataFusion's rules, which know the joins
//! better in the form in which they were lowered.
//!
//! Invariant: every operator other than a join below a projection keeps its columns and their order.

use super::records::Estimates;
use super::sizes::Sizes;
use crate::read::rewriting::{self, columns};
use datafusion_common::Result;
use datafusion_common::tree_node::{Transformed, TransformedResult};
use datafusion_expr::{Join, LogicalPlan, Projection};
use std::sync::Arc;

/// Swaps the inputs of the joins that build their second one.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(in crate::read) fn put_build_sides_first(plan: LogicalPlan, estimates: &Estimates) -> Result<LogicalPlan> {
    if has_join(&plan) { rewrite(&plan, &mut Sizes::new(estimates)) } else { Ok(plan) }
}

fn has_join(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Join(_)) || plan.inputs().into_iter().any(has_join)
}

fn rewrite<'p>(plan: &'p LogicalPlan, sizes: &mut Sizes<'p>) -> Result<LogicalPlan> {
    let (operator, outputs) = match plan {
        LogicalPlan::Projection(projection) => (&*projection.input, Some(&projection.expr)),
        _ => (plan, None),
    };
    // DataFusion has NOT IN only as a left antijoin.
    if let LogicalPlan::Join(join) = operator
        && !join.null_aware
        && sizes.builds_right(join)
    {
        let swapped = Join::try_new(
            Arc::new(rewrite(&join.right, sizes)?),
            Arc::new(rewrite(&join.left, sizes)?),
            join.on.iter().map(|(left, right)| (right.clone(), left.clone())).collect(),
            join.filter.clone(),
            join.join_type.swap(),
            join.join_constraint,
            join.null_equality,
            false,
        )?;
        let swapped = LogicalPlan::Join(swapped);
        let outputs = outputs.cloned().unwrap_or_else(|| columns(plan));
        if outputs == columns(&swapped) {
            return Ok(swapped);
        }
        return Projection::try_new(outputs, Arc::new(swapped)).map(LogicalPlan::Projection);
    }
    let inputs = plan.inputs().into_iter().map(|input| rewrite(input, sizes));
    let mut inputs = inputs.collect::<Result<Vec<_>>>()?.into_iter();
    rewriting::inputs(plan.clone(), &mut |old| Ok(Transformed::yes(inputs.next().unwrap_or(old)))).data()
}

//! Hides functional dependencies from the optimizer.
//!
//! DataFusion derives which columns determine which others, and then drops sort keys, grouping columns and DISTINCT.
//! Its rule for GROUP BY is wrong: if the input is a join, it takes a key of one side for a key of the result.
//!
//! Invariant: no rule of the optimizer sees a dependency. Tables therefore declare no keys.

use super::rewriting;
use datafusion_common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion_common::{FunctionalDependencies, Result};
use datafusion_expr::LogicalPlan;
use datafusion_optimizer::optimizer::ApplyOrder;
use datafusion_optimizer::{OptimizerConfig, OptimizerRule};
use std::sync::Arc;

/// Removes all dependencies from a plan.
#[derive(Debug)]
pub(super) struct Forget;

impl OptimizerRule for Forget {
    fn name(&self) -> &'static str {
        "forget_dependencies"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        // The whole tree at once.
        None
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let mut known = false;
        plan.apply(|node| {
            known |= !node.schema().functional_dependencies().is_empty();
            Ok(if known { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
        })?;
        if !known {
            return Ok(Transformed::no(plan));
        }
        rewriting::plan_up(plan, &mut |node| {
            if node.schema().functional_dependencies().is_empty() {
                return Ok(Transformed::no(node));
            }
            match node {
                LogicalPlan::Aggregate(mut node) => {
                    // Every constructor of the node would derive the dependencies again.
                    let schema = node.schema.as_ref().clone();
                    node.schema = Arc::new(schema.with_functional_dependencies(FunctionalDependencies::empty())?);
                    Ok(LogicalPlan::Aggregate(node))
                }
                node => node.recompute_schema(),
            }
            .map(Transformed::yes)
        })
    }
}

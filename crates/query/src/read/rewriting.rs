//! Rewrites of logical plans and their expressions.
//!
//! DataFusion's `transform` and `map` methods are generic over the closure, and each use compiles up to a quarter of a
//! megabyte. These functions take trait objects, so that it is compiled once.

use datafusion_common::Result;
use datafusion_common::tree_node::{Transformed, TreeNode as _};
use datafusion_expr::{Expr, LogicalPlan};

/// The rewrite of one node.
type Rewrite<'a, T> = &'a mut dyn FnMut(T) -> Result<Transformed<T>>;

/// Rewrites each node of a plan after its inputs.
pub(super) fn plan_up(plan: LogicalPlan, rewrite: Rewrite<'_, LogicalPlan>) -> Result<Transformed<LogicalPlan>> {
    plan.transform_up(rewrite)
}

/// Rewrites each node of a plan before its inputs.
pub(super) fn plan_down(plan: LogicalPlan, rewrite: Rewrite<'_, LogicalPlan>) -> Result<Transformed<LogicalPlan>> {
    plan.transform_down(rewrite)
}

/// Rewrites the direct inputs of a node.
pub(super) fn inputs(node: LogicalPlan, rewrite: Rewrite<'_, LogicalPlan>) -> Result<Transformed<LogicalPlan>> {
    node.map_children(rewrite)
}

/// Rewrites the outermost expressions of a node.
pub(super) fn expressions(node: LogicalPlan, rewrite: Rewrite<'_, Expr>) -> Result<Transformed<LogicalPlan>> {
    node.map_expressions(rewrite)
}

/// Rewrites each part of an expression after its operands.
pub(super) fn expr_up(expr: Expr, rewrite: Rewrite<'_, Expr>) -> Result<Transformed<Expr>> {
    expr.transform_up(rewrite)
}

/// Rewrites each part of an expression before its operands.
pub(super) fn expr_down(expr: Expr, rewrite: Rewrite<'_, Expr>) -> Result<Transformed<Expr>> {
    expr.transform_down(rewrite)
}

/// Returns the expressions that select all columns of a plan.
pub(super) fn columns(plan: &LogicalPlan) -> Vec<Expr> {
    plan.schema().columns().into_iter().map(Expr::Column).collect()
}

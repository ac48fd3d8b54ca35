//! Helpers for rewriting the expressions of a plan node.
//!
//! Invariant: rewriting an expression preserves its output column name, because parent nodes refer to the column by
//! name.

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Expr, LogicalPlan};

/// Returns the merged schema of a node's inputs, which its expressions can reference.
pub(crate) fn input_schema(node: &LogicalPlan) -> DFSchema {
    let mut schema = DFSchema::empty();
    for input in node.inputs() {
        schema.merge(input.schema());
    }
    schema
}

/// Rewrites a node's expressions, preserving its schema.
///
/// # Errors
/// Any error from `change`, or 57014 if the statement is cancelled.
pub(crate) fn map(
    node: LogicalPlan,
    mut change: impl FnMut(Expr) -> Result<Transformed<Expr>>,
) -> Result<Transformed<LogicalPlan>> {
    let names = NamePreserver::new(&node);
    node.map_expressions(|expr| {
        crate::read::check_planning()?;
        let name = names.save(&expr);
        let changed = change(expr)?;
        Ok(if changed.transformed { changed.update_data(|expr| name.restore(expr)) } else { changed })
    })
}

//! The expressions of a plan's nodes.
//!
//! Invariant: a column keeps its name, whatever becomes of the expression that gives it, as nodes above ask for it by that.

use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{Expr, LogicalPlan};

/// What the expressions of a node can name: the columns of its inputs.
pub(crate) fn inputs(node: &LogicalPlan) -> DFSchema {
    let mut schema = DFSchema::empty();
    for input in node.inputs() {
        schema.merge(input.schema());
    }
    schema
}

/// Puts others in the place of a node's expressions. Its schema is as before.
///
/// # Errors
/// Those of `change`; 57014 if the statement is interrupted.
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

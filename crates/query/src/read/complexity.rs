//! Limits the size of a logical plan. The check runs before any other traversal of the plan.
//!
//! A WITH query or view is copied to each place that references it. A filter that is pushed through a projection gets a
//! copy of each column's expression. Both grow exponentially when nested.
//!
//! Invariant: the check visits at most [`MAX_NODES`] nodes, however large the expanded plan is.

use super::error::external;
use atoll_model::{Error, ErrorKind};
use datafusion_common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion_common::{DataFusionError, Result};
use datafusion_expr::{Expr, LogicalPlan};

/// Maximum number of nodes in a plan.
const MAX_NODES: usize = 50_000;

/// Maximum number of expression nodes that pushdown may add to one condition.
const MAX_INLINED_NODES: usize = 1_000_000;

/// Checks the size of an unoptimized plan.
///
/// # Errors
/// `ProgramLimit` (SQLSTATE 54000) if the plan is too large.
pub(crate) fn check(plan: &LogicalPlan) -> Result<()> {
    column_sizes(plan, &mut 0).map(drop)
}

fn too_complex(detail: String) -> DataFusionError {
    let error = Error::new(ErrorKind::ProgramLimit, "statement is too complex").detail(detail);
    external(error.hint("Store intermediate results in a table."))
}

/// Returns, for each output column, how many expression nodes a reference to it gains when pushed down. Missing entries
/// are zero.
fn column_sizes(plan: &LogicalPlan, nodes: &mut usize) -> Result<Vec<usize>> {
    *nodes += 1;
    if *nodes > MAX_NODES {
        return Err(too_complex(format!("With views and WITH queries expanded, its plan has over {MAX_NODES} nodes.")));
    }
    let mut inputs = vec![];
    for input in plan.inputs() {
        let mut sizes = column_sizes(input, nodes)?;
        sizes.resize(input.schema().fields().len(), 0);
        inputs.push((input.schema(), sizes));
    }
    // Returns the number of nodes in an expression, and the number of nodes that inlining its columns would add.
    let measure = |expr: &Expr| -> Result<(usize, usize)> {
        let mut own_nodes = 0;
        let mut inlined = 0usize;
        expr.apply(|e| {
            own_nodes += 1;
            if let Expr::Column(column) = e {
                let size = inputs.iter().find_map(|(schema, sizes)| Some(sizes[schema.maybe_index_of_column(column)?]));
                inlined = inlined.saturating_add(size.unwrap_or(0));
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok((own_nodes, inlined))
    };
    if matches!(plan, LogicalPlan::Filter(_) | LogicalPlan::Join(_)) {
        plan.apply_expressions(|condition| {
            if measure(condition)?.1 > MAX_INLINED_NODES {
                return Err(too_complex(format!(
                    "With computed columns expanded, a condition has over {MAX_INLINED_NODES} parts."
                )));
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
    }
    match plan {
        LogicalPlan::Projection(projection) => projection
            .expr
            .iter()
            .map(|expr| measure(expr).map(|(own_nodes, inlined)| inlined.saturating_add(own_nodes - 1)))
            .collect(),
        LogicalPlan::Filter(_)
        | LogicalPlan::Join(_)
        | LogicalPlan::Sort(_)
        | LogicalPlan::Union(_)
        | LogicalPlan::SubqueryAlias(_) => Ok(inputs.iter().flat_map(|(_, sizes)| sizes).copied().collect()),
        _ => Ok(vec![]),
    }
}

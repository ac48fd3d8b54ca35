//! Prevents DataFusion from deriving a sort order for AND and OR.
//!
//! DataFusion assumes that both operators preserve the sort order of their operands. That is wrong if an operand is
//! NULL: over ascending IDs, `id > 2 OR NULL` is NULL first and true afterwards, although NULL sorts last.
//!
//! Invariant: wherever the physical planner could use the order of such an expression, the expression is wrapped in an
//! opaque function. This rewrite runs after localization (the step that replaces tables with their fragments), so it
//! does not change what is pushed down to sites.

use super::rewriting;
use datafusion_common::Result;
use datafusion_common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion_expr::expr_rewriter::NamePreserver;
use datafusion_expr::{BinaryExpr, Expr, LogicalPlan, Operator, ScalarUDF, Volatility};
use std::sync::LazyLock;

/// Returns its argument.
static OPAQUE: LazyLock<ScalarUDF> = LazyLock::new(|| super::guards::identity("opaque", Volatility::Immutable));

/// Returns the plan with AND and OR expressions wrapped in an opaque function, or `None` if the plan needs no change.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(super) fn hide_boolean_ordering(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let mut has_connective = false;
    plan.apply(|node| {
        if uses_order(node) {
            node.apply_expressions(|expr| {
                expr.apply(|expr| {
                    has_connective |= is_connective(expr);
                    Ok(if is_opaque(expr) { TreeNodeRecursion::Jump } else { TreeNodeRecursion::Continue })
                })
            })?;
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    if !has_connective {
        return Ok(None);
    }
    let hidden = rewriting::plan_up(plan.clone(), &mut |node| {
        if !uses_order(&node) {
            return Ok(Transformed::no(node));
        }
        // The nodes above refer to each result by its name.
        let names = NamePreserver::new(&node);
        rewriting::expressions(node, &mut |expr| {
            let name = names.save(&expr);
            Ok(wrap_connectives(expr)?.update_data(|expr| name.restore(expr)))
        })
    })?;
    Ok(Some(hidden.data))
}

fn wrap_connectives(expr: Expr) -> Result<Transformed<Expr>> {
    let hidden = rewriting::expr_down(expr, &mut |expr| {
        Ok(match expr {
            expr if is_connective(&expr) => Transformed::new(OPAQUE.call(vec![expr]), true, TreeNodeRecursion::Jump),
            expr if is_opaque(&expr) => Transformed::new(expr, false, TreeNodeRecursion::Jump),
            expr => Transformed::no(expr),
        })
    })?;
    Ok(Transformed::new(hidden.data, hidden.transformed, TreeNodeRecursion::Continue))
}

fn uses_order(node: &LogicalPlan) -> bool {
    matches!(
        node,
        LogicalPlan::Projection(_) | LogicalPlan::Sort(_) | LogicalPlan::Aggregate(_) | LogicalPlan::Window(_)
    )
}

fn is_connective(expr: &Expr) -> bool {
    matches!(expr, Expr::BinaryExpr(BinaryExpr { op: Operator::And | Operator::Or, .. }))
}

/// True if the planner ignores the order of everything inside the expression.
fn is_opaque(expr: &Expr) -> bool {
    match expr {
        Expr::Case(_) => true,
        Expr::AggregateFunction(call) => call.params.order_by.is_empty(),
        _ => false,
    }
}

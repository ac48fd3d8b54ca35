//! Makes -0 and 0 peers in sorts and windows. Arrow orders -0 first.
//!
//! Invariant: this rewrite runs after localization, so sites are still asked to sort by plain columns.

use super::rewriting;
use datafusion_common::tree_node::{Transformed, TransformedResult};
use datafusion_common::{DFSchema, Result, ScalarValue};
use datafusion_expr::expr_rewriter::NamePreserver;
use datafusion_expr::{Expr, ExprSchemable, LogicalPlan, SortExpr, lit};

/// Returns the plan with 0 added to its floating-point sort keys, which turns -0 into 0.
pub(super) fn normalize_sort_keys(plan: LogicalPlan) -> Result<LogicalPlan> {
    rewriting::plan_up(plan, &mut |mut node| match &mut node {
        LogicalPlan::Sort(sort) => {
            // Peers in the last key may have any order.
            let leading = sort.expr.len().saturating_sub(1);
            let is_changed = normalize(&mut sort.expr[..leading], sort.input.schema())?;
            Ok(Transformed::new_transformed(node, is_changed))
        }
        LogicalPlan::Window(window) => {
            let schema = window.input.schema().clone();
            let names = NamePreserver::new(&node);
            rewriting::expressions(node, &mut |call| {
                let name = names.save(&call);
                let normalized = rewriting::expr_up(call, &mut |expr| normalize_call(expr, &schema))?;
                Ok(normalized.update_data(|call| name.restore(call)))
            })
        }
        _ => Ok(Transformed::no(node)),
    })
    .data()
}

fn normalize_call(mut expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let Expr::WindowFunction(call) = &mut expr else { return Ok(Transformed::no(expr)) };
    let is_changed = normalize(&mut call.params.order_by, schema)?;
    Ok(Transformed::new_transformed(expr, is_changed))
}

/// Returns true if a key has changed.
fn normalize(keys: &mut [SortExpr], schema: &DFSchema) -> Result<bool> {
    let mut is_changed = false;
    for key in keys {
        let ty = key.expr.get_type(schema)?;
        if ty.is_floating() {
            key.expr = std::mem::take(&mut key.expr) + lit(ScalarValue::new_zero(&ty)?);
            is_changed = true;
        }
    }
    Ok(is_changed)
}

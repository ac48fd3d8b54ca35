//! Physical planning: turns a localized logical plan into DataFusion's operators, and optimizes them.
//!
//! DataFusion's own planner is in its umbrella crate, which is slow to compile. This one knows only the nodes that
//! lowering, pushdown and other nodes produce.
//!
//! Invariant: an operator returns the columns of its logical node, in the same order.

mod exprs;
mod join;
mod nodes;

use super::pushdown;
use arrow::datatypes::Schema;
use datafusion_common::config::ConfigOptions;
use datafusion_common::{Result, internal_err};
use datafusion_expr::LogicalPlan;
use datafusion_physical_optimizer::PhysicalOptimizerRule;
use datafusion_physical_optimizer::sanity_checker::check_plan_tree_sanity;
use datafusion_physical_plan::ExecutionPlan;
use std::sync::{Arc, LazyLock};

type Rules = Vec<Arc<dyn PhysicalOptimizerRule + Send + Sync>>;

static RULES_FOR_FEW_ROWS: LazyLock<Rules> = LazyLock::new(|| pushdown::rules(false));
static RULES_FOR_MANY_ROWS: LazyLock<Rules> = LazyLock::new(|| pushdown::rules(true));

/// Returns the optimized operators of a plan.
pub(super) fn plan(
    logical: &LogicalPlan,
    reads_many_rows: bool,
    options: &ConfigOptions,
) -> Result<Arc<dyn ExecutionPlan>> {
    let mut plan = nodes::translate(logical, options)?;
    let rules = if reads_many_rows { &RULES_FOR_MANY_ROWS } else { &RULES_FOR_FEW_ROWS };
    for rule in rules.iter() {
        let before = plan.schema();
        plan = rule.optimize(plan, options).map_err(|error| error.context(rule.name()))?;
        if rule.schema_check() && !keeps_columns(&before, &plan.schema()) {
            return internal_err!("rule {} changed the columns of a plan", rule.name());
        }
    }
    // No rule checks that each operator gets the order and the partitioning that it requires. Without them it would
    // return wrong rows, and callers rely on this error to try another plan.
    check_plan_tree_sanity(&plan, &options.optimizer)?;
    Ok(plan)
}

/// Returns true if the schemas are the same, except that a column may have turned out not to be nullable.
fn keeps_columns(before: &Schema, after: &Schema) -> bool {
    let mut pairs = before.fields().iter().zip(after.fields());
    before.contains(after) && pairs.all(|(before, after)| before.metadata() == after.metadata())
}

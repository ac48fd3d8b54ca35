//! The rules of the logical optimizer.
//!
//! Invariant: no rule sees a functional dependency, and no condition moves to where it would apply to other rows.

use super::dependencies::Forget;
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::push_down_filter::PushDownFilter;
use datafusion::optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use std::sync::Arc;

/// Returns the rules for lowered plans, which have no subqueries and whose constants are folded. The simplifier is left
/// out, because several of its rewrites ignore NULL or evaluate a guarded expression.
pub(super) fn all() -> Vec<Arc<dyn OptimizerRule + Send + Sync>> {
    use datafusion::optimizer as rules;
    vec![
        Arc::new(rules::optimize_unions::OptimizeUnions::new()),
        Arc::new(rules::eliminate_filter::EliminateFilter::new()),
        Arc::new(rules::eliminate_limit::EliminateLimit::new()),
        Arc::new(rules::extract_equijoin_predicate::ExtractEquijoinPredicate::new()),
        Arc::new(rules::eliminate_cross_join::EliminateCrossJoin::new()),
        Arc::new(rules::eliminate_outer_join::EliminateOuterJoin::new()),
        Arc::new(rules::push_down_limit::PushDownLimit::new()),
        Arc::new(SafePushDownFilter),
        Arc::new(rules::single_distinct_to_groupby::SingleDistinctToGroupBy::new()),
        Arc::new(rules::common_subexpr_eliminate::CommonSubexprEliminate::new()),
        Arc::new(Forget),
        Arc::new(rules::optimize_projections::OptimizeProjections::new()),
    ]
}

/// Filter pushdown, except where DataFusion 55 moves a condition without columns too far. An aggregate without keys
/// returns a row even if its input has none, and a volatile condition applies to groups and not to their rows.
#[derive(Debug)]
struct SafePushDownFilter;

impl OptimizerRule for SafePushDownFilter {
    fn name(&self) -> &str {
        "push_down_filter"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::TopDown)
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let (mut input, mut is_volatile) = (&plan, false);
        while let LogicalPlan::Filter(filter) = input {
            (input, is_volatile) = (&filter.input, is_volatile || filter.predicate.is_volatile());
        }
        match input {
            LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.is_empty() => Ok(Transformed::no(plan)),
            LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) | LogicalPlan::Join(_) if is_volatile => {
                Ok(Transformed::no(plan))
            }
            _ => PushDownFilter::new().rewrite(plan, config),
        }
    }
}

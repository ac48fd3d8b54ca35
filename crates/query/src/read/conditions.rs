//! Moves join conditions that run subqueries into a filter above the join.
//!
//! The optimizer pushes conditions down into joins. A join evaluates its condition synchronously, so it cannot wait for
//! a per-row subquery (`apply.rs`), but a filter can. The last step of each optimizer pass therefore pulls such
//! conditions back out of inner joins.
//!
//! Invariant: a filter above an inner join is equivalent to a join condition. The condition of an outer join cannot be
//! moved, and is rejected at execution time.

use super::apply::contains_apply;
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::utils::{conjunction, split_conjunction_owned};
use datafusion::logical_expr::{Expr, Filter, Join, JoinType, LogicalPlan};
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use std::sync::Arc;

/// The optimizer rule that pulls subquery conditions out of inner joins.
#[derive(Debug)]
pub(super) struct SubqueriesAboveJoins;

impl OptimizerRule for SubqueriesAboveJoins {
    fn name(&self) -> &'static str {
        "subqueries_above_joins"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let LogicalPlan::Join(join) = plan else { return Ok(Transformed::no(plan)) };
        let (join, post_join_filter) = extract_conditions(join, contains_apply);
        let join = LogicalPlan::Join(join);
        Ok(match post_join_filter {
            Some(post_join_filter) => {
                Transformed::yes(LogicalPlan::Filter(Filter::try_new(post_join_filter, Arc::new(join))?))
            }
            None => Transformed::no(join),
        })
    }
}

/// Removes the conditions that match `belongs_above` from an inner join. Returns the join and the removed conditions.
pub(super) fn extract_conditions(mut join: Join, belongs_above: impl Fn(&Expr) -> bool) -> (Join, Option<Expr>) {
    if join.join_type != JoinType::Inner || !join.filter.as_ref().is_some_and(&belongs_above) {
        return (join, None);
    }
    let conditions = join.filter.take().map_or(vec![], split_conjunction_owned);
    let (post_join_filter, join_conditions): (Vec<_>, Vec<_>) = conditions.into_iter().partition(belongs_above);
    join.filter = conjunction(join_conditions);
    (join, conjunction(post_join_filter))
}

//! The rules of the logical optimizer.
//!
//! Invariant: no rule sees a functional dependency, and no condition moves to where it would apply to other rows.

use super::dependencies::Forget;
use super::guards::{self, GuardsFirst};
use datafusion_common::tree_node::Transformed;
use datafusion_common::{Column, JoinType, NullEquality, Result, internal_err};
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{BinaryExpr, EmptyRelation, Expr, Join, LogicalPlan, Operator, SkipType, binary_expr};
use datafusion_optimizer::push_down_filter::PushDownFilter;
use datafusion_optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use std::sync::Arc;

type Rule = Arc<dyn OptimizerRule + Send + Sync>;

/// Returns the rules for lowered plans, which have no subqueries and whose constants are folded. The simplifier is left
/// out, because several of its rewrites ignore NULL or evaluate a guarded expression.
pub(super) fn for_parts() -> Vec<Rule> {
    all(None)
}

/// Returns the rules for the queries of other nodes. Their tables are in the order that the planner there has chosen,
/// but one that has no key to those before it must wait for a later one.
pub(super) fn for_site_queries() -> Vec<Rule> {
    all(Some(Arc::new(datafusion_optimizer::eliminate_cross_join::EliminateCrossJoin::new())))
}

fn all(for_joins: Option<Rule>) -> Vec<Rule> {
    use datafusion_optimizer as rules;
    let before: [Rule; 5] = [
        Arc::new(rules::optimize_unions::OptimizeUnions::new()),
        Arc::new(rules::eliminate_filter::EliminateFilter::new()),
        Arc::new(rules::eliminate_limit::EliminateLimit::new()),
        Arc::new(rules::extract_equijoin_predicate::ExtractEquijoinPredicate::new()),
        Arc::new(PostponeNullableKeys),
    ];
    let after: [Rule; 10] = [
        Arc::new(rules::eliminate_outer_join::EliminateOuterJoin::new()),
        Arc::new(rules::push_down_limit::PushDownLimit::new()),
        Arc::new(SafePushDownFilter),
        Arc::new(GuardsFirst),
        Arc::new(rules::single_distinct_to_groupby::SingleDistinctToGroupBy::new()),
        Arc::new(rules::common_subexpr_eliminate::CommonSubexprEliminate::new()),
        Arc::new(Forget),
        Arc::new(rules::optimize_projections::OptimizeProjections::new()),
        Arc::new(KeepSortBelowOffset),
        Arc::new(rules::extract_equijoin_predicate::ExtractEquijoinPredicate::new()),
    ];
    before.into_iter().chain(for_joins).chain(after).collect()
}

/// Moves a projection from between an OFFSET and its sort to above the OFFSET. DataFusion 56 may repartition the
/// sorted rows for the projection, and cannot merge them in order if the keys do not reach the OFFSET.
#[derive(Debug)]
struct KeepSortBelowOffset;

impl OptimizerRule for KeepSortBelowOffset {
    fn name(&self) -> &str {
        "keep_sort_below_offset"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        if let LogicalPlan::Limit(limit) = &plan
            && !matches!(limit.get_skip_type()?, SkipType::Literal(0))
            && let LogicalPlan::Projection(projection) = &*limit.input
            && matches!(*projection.input, LogicalPlan::Sort(_))
        {
            let mut limit = limit.clone();
            let mut projection = projection.clone();
            limit.input = projection.input;
            projection.input = Arc::new(LogicalPlan::Limit(limit));
            return Ok(Transformed::yes(LogicalPlan::Projection(projection)));
        }
        Ok(Transformed::no(plan))
    }
}

/// Turns the keys of a join on IS NOT DISTINCT FROM back into a condition, until the last rule extracts them again. All
/// keys of a join treat NULL alike, and DataFusion 56 would add to them any `=` that pushdown moves into the join.
#[derive(Debug)]
struct PostponeNullableKeys;

impl OptimizerRule for PostponeNullableKeys {
    fn name(&self) -> &str {
        "postpone_nullable_keys"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::BottomUp)
    }

    fn rewrite(&self, plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        match plan {
            LogicalPlan::Join(mut join) if join.null_equality == NullEquality::NullEqualsNull => {
                let keys = join.on.drain(..).map(|(a, b)| binary_expr(a, Operator::IsNotDistinctFrom, b));
                join.filter = keys.chain(join.filter.take()).reduce(Expr::and);
                join.null_equality = NullEquality::NullEqualsNothing;
                Ok(Transformed::yes(LogicalPlan::Join(join)))
            }
            other => Ok(Transformed::no(other)),
        }
    }
}

/// Filter pushdown, except where DataFusion 56 moves a condition without columns too far. An aggregate without keys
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
        let mut input = &plan;
        let mut is_volatile = false;
        while let LogicalPlan::Filter(filter) = input {
            if split_conjunction(&filter.predicate).into_iter().any(equates_different_constants) {
                let empty = EmptyRelation { produce_one_row: false, schema: plan.schema().clone() };
                return Ok(Transformed::yes(LogicalPlan::EmptyRelation(empty)));
            }
            (input, is_volatile) = (&filter.input, is_volatile || filter.predicate.is_volatile());
        }
        match input {
            LogicalPlan::Aggregate(aggregate) if aggregate.group_expr.is_empty() => Ok(Transformed::no(plan)),
            LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) | LogicalPlan::Join(_) | LogicalPlan::Unnest(_)
                if is_volatile =>
            {
                guards::pass_fence(plan)
            }
            _ => push_down(guards::preserve_order(plan)?, config),
        }
    }
}

/// Runs DataFusion's pushdown, without letting it call a function. Before it copies a condition on the keys of a join
/// other than an inner join to the other input, it evaluates the condition for NULLs that have no type. Functions rely
/// on the types of their arguments, so the keys are hidden if such a condition has a call.
fn push_down(mut plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
    if !has_call_on_outer_keys(&plan) {
        return PushDownFilter::new().rewrite(plan, config);
    }
    let keys = join_below_filters(&mut plan).map(|join| std::mem::take(&mut join.on));
    let mut pushed = PushDownFilter::new().rewrite(plan, config)?;
    // Conditions that contradict each other leave no join.
    if matches!(pushed.data, LogicalPlan::EmptyRelation(_)) {
        return Ok(pushed);
    }
    let Some((join, keys)) = join_below_filters(&mut pushed.data).zip(keys) else {
        return internal_err!("filter pushdown has moved a join");
    };
    join.on = keys;
    Ok(pushed)
}

fn has_call_on_outer_keys(plan: &LogicalPlan) -> bool {
    let (mut conditions, input) = guards::stacked_conditions(plan);
    let join = match input {
        LogicalPlan::Join(join) if join.join_type != JoinType::Inner => join,
        _ => return false,
    };
    conditions.extend(join.filter.iter().flat_map(split_conjunction));
    let is_key =
        |column: &Column| join.on.iter().any(|(a, b)| [a.try_as_col(), b.try_as_col()].contains(&Some(column)));
    conditions.into_iter().filter(|condition| guards::has_call(condition)).any(|condition| {
        let columns = condition.column_refs();
        !columns.is_empty() && columns.into_iter().all(is_key)
    })
}

fn join_below_filters(plan: &mut LogicalPlan) -> Option<&mut Join> {
    match plan {
        LogicalPlan::Filter(filter) => join_below_filters(Arc::make_mut(&mut filter.input)),
        LogicalPlan::Join(join) => Some(join),
        _ => None,
    }
}

/// Returns true for a condition such as `'a' = 'b'`, which arises in the branches of a union that have a constant label.
fn equates_different_constants(condition: &Expr) -> bool {
    let Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }) = condition else { return false };
    let constants = left.as_literal().zip(right.as_literal());
    constants.is_some_and(|(a, b)| a != b && a.data_type() == b.data_type() && !a.data_type().is_floating())
}

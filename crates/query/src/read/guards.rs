//! Keeps a condition that may fail behind the conditions that guard it, as in `y <> 0 AND x / y > 1`.
//!
//! DataFusion merges filters, orders their conditions by cost, and moves them below joins. A [`fence`] stops that
//! movement where the statement asks for it.
//!
//! Invariant: in an optimized filter or join, the conditions that may fail come last, in their written order. The
//! [kernels](super::kernels) evaluate each of them only for the rows that the earlier conditions have kept.

use super::{numeric, rewriting};
use arrow::datatypes::DataType;
use datafusion_common::Result;
use datafusion_common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion_expr::utils::{
    conjunction, disjunction, split_binary, split_binary_owned, split_conjunction, split_conjunction_owned,
};
use datafusion_expr::{
    BinaryExpr, ColumnarValue, Expr, Filter, LogicalPlan, Operator, ScalarUDF, Volatility, create_udf, lit,
};
use datafusion_optimizer::{ApplyOrder, OptimizerConfig, OptimizerRule};
use std::sync::{Arc, LazyLock};

/// No rule moves a filter with a volatile call below a join, an aggregate or a window.
static FENCE: LazyLock<ScalarUDF> = LazyLock::new(|| identity("fence", Volatility::Volatile));
/// DataFusion keeps the order of the conditions that call a function.
static IN_ORDER: LazyLock<ScalarUDF> = LazyLock::new(|| identity("in_order", Volatility::Immutable));

/// Creates a function that returns its Boolean argument.
pub(super) fn identity(name: &str, volatility: Volatility) -> ScalarUDF {
    let code = Arc::new(|arguments: &[ColumnarValue]| Ok(arguments[0].clone()));
    create_udf(name, vec![DataType::Boolean], DataType::Boolean, volatility, code)
}

/// Returns a condition that is always true. An expression above it that may fail sees only the rows that reach it.
pub(crate) fn fence() -> Expr {
    FENCE.call(vec![lit(true)])
}

pub(super) fn is_fence(condition: &Expr) -> bool {
    matches!(condition, Expr::ScalarFunction(call) if *call.func == *FENCE)
}

/// Returns true if some values may make the expression raise an error.
pub(crate) fn may_fail(expr: &Expr) -> bool {
    contains(expr, |part| match part {
        Expr::ScalarFunction(_) => numeric::key_argument(part).is_none(),
        other => matches!(other, Expr::BinaryExpr(BinaryExpr { op: Operator::Divide | Operator::Modulo, .. })),
    })
}

pub(super) fn has_call(expr: &Expr) -> bool {
    contains(expr, |part| matches!(part, Expr::ScalarFunction(_)))
}

fn contains(expr: &Expr, test: fn(&Expr) -> bool) -> bool {
    !matches!(expr.exists(|part| Ok(test(part))), Ok(false))
}

/// Returns the conditions of the filters at the top of a plan, from the bottom up, and their input.
pub(super) fn stacked_conditions(mut plan: &LogicalPlan) -> (Vec<&Expr>, &LogicalPlan) {
    let mut conditions = Vec::new();
    while let LogicalPlan::Filter(filter) = plan {
        conditions.splice(..0, split_conjunction(&filter.predicate));
        plan = filter.input.as_ref();
    }
    (conditions, plan)
}

fn filtered(input: LogicalPlan, conditions: impl IntoIterator<Item = Expr>) -> Result<LogicalPlan> {
    match conjunction(conditions) {
        Some(condition) => Filter::try_new(condition, Arc::new(input)).map(LogicalPlan::Filter),
        None => Ok(input),
    }
}

/// Prepares the filters at the top of a plan for pushdown, which would move a division ahead of a function call.
pub(super) fn preserve_order(plan: LogicalPlan) -> Result<LogicalPlan> {
    let would_overtake = |condition: &Expr| may_fail(condition) && !has_call(condition);
    let (conditions, input) = stacked_conditions(&plan);
    let (before, after) = conditions.split_at(conditions.iter().take_while(|own| !has_call(own)).count());
    if !after.iter().copied().any(would_overtake) {
        return Ok(plan);
    }
    let marked = |own: Expr| if would_overtake(&own) { IN_ORDER.call(vec![own]) } else { own };
    filtered(input.clone(), before.iter().copied().cloned().chain(after.iter().copied().cloned().map(marked)))
}

/// If the filters at the top of a plan have a fence, moves the conditions that cannot fail to a filter below it.
pub(super) fn pass_fence(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let (conditions, input) = stacked_conditions(&plan);
    if !conditions.iter().copied().any(is_fence) {
        return Ok(Transformed::no(plan));
    }
    let (held, passing): (Vec<Expr>, Vec<Expr>) = conditions.into_iter().cloned().partition(may_fail);
    filtered(filtered(input.clone(), passing)?, held).map(Transformed::yes)
}

/// Removes this module's functions from a plan whose conditions no longer move. Other nodes do not know them.
pub(super) fn remove_markers(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut unmarked = |expr: Expr| {
        Ok(match expr {
            Expr::ScalarFunction(mut call) if *call.func == *IN_ORDER => Transformed::yes(call.args.remove(0)),
            other => Transformed::no(other),
        })
    };
    rewriting::plan_up(plan, &mut |node| {
        let without_calls = rewriting::expressions(node, &mut |expr| rewriting::expr_up(expr, &mut unmarked))?;
        without_calls.transform_data(|node| match node {
            LogicalPlan::Filter(filter) if contains(&filter.predicate, is_fence) => {
                let conditions = split_conjunction_owned(filter.predicate).into_iter().filter(|own| !is_fence(own));
                filtered(Arc::unwrap_or_clone(filter.input), conditions).map(Transformed::yes)
            }
            other => Ok(Transformed::no(other)),
        })
    })
    .data()
}

/// Moves the conditions that may fail to the end of their filter or join. It does the same in each branch of an OR,
/// because DataFusion puts the comparisons with constants last when it simplifies a branch.
#[derive(Debug)]
pub(super) struct GuardsFirst;

impl OptimizerRule for GuardsFirst {
    fn name(&self) -> &str {
        "guards_first"
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        Some(ApplyOrder::TopDown)
    }

    fn rewrite(&self, mut plan: LogicalPlan, _: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        let condition = match &mut plan {
            LogicalPlan::Filter(filter) => Some(&mut filter.predicate),
            LogicalPlan::Join(join) => join.filter.as_mut(),
            _ => None,
        };
        let Some(condition) = condition.filter(|own| !has_guards_first(own)) else {
            return Ok(Transformed::no(plan));
        };
        *condition = put_guards_first(std::mem::take(condition));
        Ok(Transformed::yes(plan))
    }
}

fn is_disjunction(condition: &Expr) -> bool {
    matches!(condition, Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }))
}

fn has_guards_first(condition: &Expr) -> bool {
    let conditions = split_conjunction(condition);
    let disjunctions = conditions.iter().copied().filter(|own| is_disjunction(own));
    let mut branches = disjunctions.flat_map(|own| split_binary(own, Operator::Or));
    conditions.iter().copied().map(may_fail).is_sorted() && branches.all(has_guards_first)
}

fn put_guards_first(condition: Expr) -> Expr {
    let mut conditions = split_conjunction_owned(condition);
    for own in conditions.iter_mut().filter(|own| is_disjunction(own)) {
        let branches = split_binary_owned(std::mem::take(own), Operator::Or);
        *own = disjunction(branches.into_iter().map(put_guards_first)).unwrap_or_else(|| lit(false));
    }
    conditions.sort_by_cached_key(may_fail);
    conjunction(conditions).unwrap_or_else(|| lit(true))
}

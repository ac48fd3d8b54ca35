//! Preserves conditions that guard an expression, as in `CASE WHEN x <> 0 THEN 1 / x = 1 ELSE false END`.
//!
//! The optimizer rewrites a boolean CASE to AND and OR, which evaluate both operands for all rows. If a branch can
//! fail, this rule converts the searched CASE to a simple one (`CASE true WHEN x <> 0 THEN …`). The optimizer leaves
//! that form unchanged, and each branch is evaluated only for its own rows. Boolean COALESCE is converted too, because
//! the optimizer treats it as a CASE.
//!
//! Invariant: the two forms are equivalent, because `true = condition` is true exactly when the condition is true.

use super::between;
use crate::expressions;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Case, ScalarFunction};
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, lit};
use datafusion::optimizer::AnalyzerRule;

/// The analyzer rule that ensures that a fallible branch is evaluated only if its condition holds.
#[derive(Debug)]
pub(crate) struct GuardedBranches;

impl AnalyzerRule for GuardedBranches {
    fn name(&self) -> &str {
        "guarded_branches"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            let schema = expressions::input_schema(&node);
            expressions::map(node, |expr| expr.transform_up(|expr| guard(expr, &schema)))
        })
        .data()
    }
}

fn guard(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    let is_boolean = |expr: &Expr| expr.get_type(schema).is_ok_and(|ty| ty == DataType::Boolean);
    let simple_case = |when_then_expr, else_expr| {
        Transformed::yes(Expr::Case(Case { expr: Some(Box::new(lit(true))), when_then_expr, else_expr }))
    };
    Ok(match expr {
        Expr::Case(Case { expr: None, when_then_expr, else_expr })
            if is_boolean(&when_then_expr[0].1)
                && (when_then_expr.iter().any(|(when, then)| can_fail(when) || can_fail(then))
                    || else_expr.as_deref().is_some_and(can_fail)) =>
        {
            simple_case(when_then_expr, else_expr)
        }
        Expr::ScalarFunction(ScalarFunction { func, mut args })
            if func.name() == "coalesce"
                && args.len() > 1
                && args.iter().all(is_boolean)
                && args.iter().any(can_fail) =>
        {
            let last = args.pop().map(Box::new);
            simple_case(
                args.into_iter().map(|arg| (Box::new(arg.clone().is_not_null()), Box::new(arg))).collect(),
                last,
            )
        }
        Expr::Between(range) if between::is_nested(&range) => Transformed::yes(between::as_call(range)),
        // An aggregate's arguments are evaluated before its FILTER clause.
        Expr::AggregateFunction(mut call) if call.params.args.iter().any(can_fail) => match &call.params.filter {
            Some(filter) => {
                guard_arguments(&mut call.params.args, filter);
                Transformed::yes(Expr::AggregateFunction(call))
            }
            None => Transformed::no(Expr::AggregateFunction(call)),
        },
        Expr::WindowFunction(mut call) if call.params.args.iter().any(can_fail) => match call.params.filter.clone() {
            Some(filter) => {
                guard_arguments(&mut call.params.args, &filter);
                Transformed::yes(Expr::WindowFunction(call))
            }
            None => Transformed::no(Expr::WindowFunction(call)),
        },
        expr => Transformed::no(expr),
    })
}

/// Wraps fallible arguments so that they are evaluated only for rows that satisfy `condition`.
fn guard_arguments(args: &mut [Expr], condition: &Expr) {
    for arg in args.iter_mut().filter(|arg| can_fail(arg)) {
        let when = vec![(Box::new(condition.clone()), Box::new(std::mem::take(arg)))];
        *arg = Expr::Case(Case { expr: Some(Box::new(lit(true))), when_then_expr: when, else_expr: None });
    }
}

/// Returns true if the expression may fail for some row. Any expression not known to be safe is assumed to be fallible.
fn can_fail(expr: &Expr) -> bool {
    match expr {
        Expr::Column(_) | Expr::OuterReferenceColumn(..) | Expr::Literal(..) | Expr::Placeholder(_) => false,
        Expr::Alias(alias) => can_fail(&alias.expr),
        Expr::Not(e)
        | Expr::IsNull(e)
        | Expr::IsNotNull(e)
        | Expr::IsTrue(e)
        | Expr::IsFalse(e)
        | Expr::IsUnknown(e)
        | Expr::IsNotTrue(e)
        | Expr::IsNotFalse(e)
        | Expr::IsNotUnknown(e) => can_fail(e),
        Expr::Between(between) => can_fail(&between.expr) || can_fail(&between.low) || can_fail(&between.high),
        Expr::InList(list) => can_fail(&list.expr) || list.list.iter().any(can_fail),
        Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
            use Operator::{And, Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq, Or};
            !matches!(op, And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom)
                || can_fail(left)
                || can_fail(right)
        }
        _ => true,
    }
}

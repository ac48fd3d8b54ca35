//! Makes scalar subqueries nullable. A subquery that returns no row is NULL, even if its column is NOT NULL.
//!
//! DataFusion gives the subquery the nullability of its column. It therefore simplifies `(SELECT id FROM t) IS NULL` to
//! false if `id` is a key, even when `t` is empty. This rule wraps the column in an opaque function with a nullable
//! result.
//!
//! Invariant: a non-nullable subquery is left unchanged only if it returns exactly one row.

use super::error::external;
use crate::expressions;
use atoll_model::Error;
use datafusion::arrow::datatypes::{DataType, FieldRef};
use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::logical_expr::{
    ColumnarValue, Expr, LogicalPlan, LogicalPlanBuilder, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Subquery, Volatility,
};
use datafusion::optimizer::AnalyzerRule;
use std::sync::{Arc, LazyLock};

/// The analyzer rule that makes scalar subqueries nullable.
#[derive(Debug)]
pub(super) struct NullableScalarSubqueries;

impl AnalyzerRule for NullableScalarSubqueries {
    fn name(&self) -> &str {
        "scalars_may_be_null"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            let changed = expressions::map(node, |expr| {
                expr.transform_up(|expr| match expr {
                    Expr::ScalarSubquery(subquery) => Ok(or_null(subquery)?.update_data(Expr::ScalarSubquery)),
                    expr => Ok(Transformed::no(expr)),
                })
            })?;
            if changed.transformed { changed.map_data(LogicalPlan::recompute_schema) } else { Ok(changed) }
        })
        .data()
    }
}

fn or_null(subquery: Subquery) -> Result<Transformed<Subquery>> {
    let plan = &subquery.subquery;
    let never_null = plan.schema().fields().first().is_some_and(|field| !field.is_nullable());
    if !never_null || has_one_row(plan) {
        return Ok(Transformed::no(subquery));
    }
    static FUNCTION: LazyLock<Arc<ScalarUDF>> = LazyLock::new(|| Arc::new(ScalarUDF::from(OrNull::new())));
    let columns = plan.schema().columns().into_iter().map(|column| {
        let name = column.name.clone();
        FUNCTION.call(vec![Expr::Column(column)]).alias(name)
    });
    let plan = LogicalPlanBuilder::from(plan.clone()).project(columns.collect::<Vec<_>>())?.build()?;
    Ok(Transformed::yes(Subquery { subquery: Arc::new(plan), ..subquery }))
}

fn has_one_row(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Projection(node) => has_one_row(&node.input),
        LogicalPlan::SubqueryAlias(node) => has_one_row(&node.input),
        LogicalPlan::Aggregate(node) => node.group_expr.is_empty(),
        LogicalPlan::EmptyRelation(node) => node.produce_one_row,
        LogicalPlan::Values(node) => node.values.len() == 1,
        _ => false,
    }
}

/// An identity function whose result is nullable.
#[derive(Debug, PartialEq, Eq, Hash)]
struct OrNull {
    signature: Signature,
}

impl OrNull {
    fn new() -> Self {
        // Volatile, so that the optimizer does not fold calls with a constant argument.
        OrNull { signature: Signature::any(1, Volatility::Volatile) }
    }
}

impl ScalarUDFImpl for OrNull {
    fn name(&self) -> &str {
        "atoll_or_null"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        args.first().cloned().ok_or_else(missing_argument)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let field = args.arg_fields.first().ok_or_else(missing_argument)?;
        Ok(Arc::new(field.as_ref().clone().with_nullable(true)))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        args.args.into_iter().next().ok_or_else(missing_argument)
    }
}

fn missing_argument() -> datafusion::error::DataFusionError {
    external(Error::internal("function atoll_or_null requires an argument"))
}

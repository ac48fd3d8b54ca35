//! Expressions of a small plan (the fast path for queries that read few rows).
//!
//! Invariant: an expression with parameters is compiled with their values as literals, as in DataFusion's general
//! execution path, so both paths give the same result.

use super::{RunError, RunResult};
use datafusion::arrow::array::{ArrayRef, AsArray as _, BooleanArray, RecordBatch, new_empty_array};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, DFSchemaRef, Result, ScalarValue};
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use std::sync::Arc;

/// The parameter values of one run.
pub(super) struct Arguments<'a> {
    pub(super) values: Vec<ScalarValue>,
    pub(super) props: &'a ExecutionProps,
}

impl Arguments<'_> {
    /// Returns `expr` with its parameters replaced by their values.
    pub(super) fn substitute(&self, expr: &Expr) -> Result<Expr> {
        let value = |expr: &Expr| match expr {
            Expr::Placeholder(p) => self.values.get(p.id.strip_prefix('$')?.parse::<usize>().ok()?.checked_sub(1)?),
            _ => None,
        };
        let replace = |expr| {
            Ok(value(&expr).map_or(Transformed::no(expr), |value| Transformed::yes(Expr::Literal(value.clone(), None))))
        };
        expr.clone().transform_up(replace).data()
    }
}

/// An expression over the rows of a batch.
pub(super) enum Formula {
    Compiled(Arc<dyn PhysicalExpr>),
    WithParameters(Box<Expr>, DFSchemaRef),
}

fn compile_expr(expr: &Expr, schema: &DFSchema, props: &ExecutionProps) -> Result<Arc<dyn PhysicalExpr>> {
    create_physical_expr(expr, schema, props, &PhysicalPlanningContext::default())
}

impl Formula {
    pub(super) fn new(expr: Expr, schema: &DFSchemaRef, props: &ExecutionProps) -> Result<Formula> {
        if expr.exists(|expr| Ok(matches!(expr, Expr::Placeholder(_))))? {
            return Ok(Formula::WithParameters(Box::new(expr), schema.clone()));
        }
        compile_expr(&expr, schema, props).map(Formula::Compiled)
    }

    /// Returns the column's position if the expression is a column reference.
    pub(super) fn column(&self) -> Option<usize> {
        let Formula::Compiled(expr) = self else { return None };
        expr.downcast_ref::<Column>().map(Column::index)
    }

    pub(super) fn evaluate(&self, batch: &RecordBatch, arguments: &Arguments<'_>) -> RunResult<ArrayRef> {
        let expr = match self {
            Formula::Compiled(expr) => expr,
            Formula::WithParameters(expr, schema) => {
                &compile_expr(&arguments.substitute(expr)?, schema, arguments.props)?
            }
        };
        // Some functions cannot handle an empty batch.
        if batch.num_rows() == 0 {
            return Ok(new_empty_array(&expr.data_type(batch.schema_ref())?));
        }
        Ok(expr.evaluate(batch)?.into_array_of_size(batch.num_rows())?)
    }

    /// Evaluates the expression as a boolean condition.
    pub(super) fn evaluate_condition(&self, batch: &RecordBatch, arguments: &Arguments<'_>) -> RunResult<BooleanArray> {
        self.evaluate(batch, arguments)?.as_boolean_opt().cloned().ok_or(RunError::Fallback)
    }
}

/// Evaluates each formula over a batch.
pub(super) fn columns(
    formulas: &[Formula],
    batch: &RecordBatch,
    arguments: &Arguments<'_>,
) -> RunResult<Vec<ArrayRef>> {
    formulas.iter().map(|formula| formula.evaluate(batch, arguments)).collect()
}

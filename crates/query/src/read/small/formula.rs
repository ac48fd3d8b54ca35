//! Expressions of a small plan.
//!
//! Invariant: one with parameters is compiled with their values as literals, as the general way does it, so both mean the same.

use super::{Step, Stop};
use datafusion::arrow::array::{ArrayRef, AsArray as _, BooleanArray, RecordBatch, new_empty_array};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, DFSchemaRef, Result, ScalarValue};
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::execution_props::ExecutionProps;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{PhysicalExpr, create_physical_expr};
use std::sync::Arc;

/// The values of a run's parameters.
pub(super) struct Arguments<'a> {
    pub(super) values: Vec<ScalarValue>,
    pub(super) props: &'a ExecutionProps,
}

impl Arguments<'_> {
    /// An expression with the values in the place of its parameters.
    pub(super) fn put_into(&self, expr: &Expr) -> Result<Expr> {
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

fn compiled(expr: &Expr, schema: &DFSchema, props: &ExecutionProps) -> Result<Arc<dyn PhysicalExpr>> {
    create_physical_expr(expr, schema, props, &PhysicalPlanningContext::default())
}

impl Formula {
    pub(super) fn new(expr: Expr, schema: &DFSchemaRef, props: &ExecutionProps) -> Result<Formula> {
        if expr.exists(|expr| Ok(matches!(expr, Expr::Placeholder(_))))? {
            return Ok(Formula::WithParameters(Box::new(expr), schema.clone()));
        }
        compiled(&expr, schema, props).map(Formula::Compiled)
    }

    /// The position of the column that it is.
    pub(super) fn column(&self) -> Option<usize> {
        let Formula::Compiled(expr) = self else { return None };
        expr.downcast_ref::<Column>().map(Column::index)
    }

    pub(super) fn values(&self, batch: &RecordBatch, arguments: &Arguments<'_>) -> Step<ArrayRef> {
        let expr = match self {
            Formula::Compiled(expr) => expr,
            Formula::WithParameters(expr, schema) => &compiled(&arguments.put_into(expr)?, schema, arguments.props)?,
        };
        // Not every function expects to be called for no row.
        if batch.num_rows() == 0 {
            return Ok(new_empty_array(&expr.data_type(batch.schema_ref())?));
        }
        Ok(expr.evaluate(batch)?.into_array_of_size(batch.num_rows())?)
    }

    /// The values of a condition.
    pub(super) fn holds(&self, batch: &RecordBatch, arguments: &Arguments<'_>) -> Step<BooleanArray> {
        self.values(batch, arguments)?.as_boolean_opt().cloned().ok_or(Stop::GaveUp)
    }
}

/// The values of each of several.
pub(super) fn columns(formulas: &[Formula], batch: &RecordBatch, arguments: &Arguments<'_>) -> Step<Vec<ArrayRef>> {
    formulas.iter().map(|formula| formula.values(batch, arguments)).collect()
}

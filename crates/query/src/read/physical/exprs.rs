//! Turns logical expressions into physical ones, which refer to columns by their position.

use crate::read::kernels::SLIDING_COUNT;
use arrow::datatypes::Schema;
use datafusion_common::{DFSchema, Result, internal_err};
use datafusion_expr::execution_props::ExecutionProps;
use datafusion_expr::expr::{NullTreatment, physical_name};
use datafusion_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion_expr::{Expr, SortExpr, WindowFunctionDefinition};
use datafusion_physical_expr::aggregate::{LoweredAggregate, LoweredAggregateBuilder};
use datafusion_physical_expr::window::WindowExpr;
use datafusion_physical_expr::{PhysicalExprRef, PhysicalSortExpr, create_physical_expr, create_physical_sort_exprs};
use datafusion_physical_plan::windows::create_window_expr;
use std::sync::{Arc, LazyLock};

/// Without shared options, each function call would build its own, and comparing two calls would compare all of them.
static PROPERTIES: LazyLock<ExecutionProps> =
    LazyLock::new(|| ExecutionProps { config_options: Some(Arc::default()), ..ExecutionProps::new() });

pub(super) fn scalar(expr: &Expr, input: &DFSchema) -> Result<PhysicalExprRef> {
    create_physical_expr(expr, input, &PROPERTIES, &PhysicalPlanningContext::default())
}

/// Returns an expression with the name of its column.
pub(super) fn named(expr: &Expr, input: &DFSchema) -> Result<(PhysicalExprRef, String)> {
    Ok((scalar(expr, input)?, physical_name(expr)?))
}

pub(super) fn sort_keys(keys: &[SortExpr], input: &DFSchema) -> Result<Vec<PhysicalSortExpr>> {
    create_physical_sort_exprs(keys, input, &PROPERTIES, &PhysicalPlanningContext::default())
}

pub(super) fn aggregate_call(call: &Expr, input: &DFSchema, physical_input: &Schema) -> Result<LoweredAggregate> {
    let context = PhysicalPlanningContext::default();
    LoweredAggregateBuilder::new(call, input, physical_input, &PROPERTIES, &context).build()
}

/// Translates a call of a window node. `schema` is that of the node, which starts with the columns of its input.
pub(super) fn window_call(call: &Expr, schema: &DFSchema) -> Result<Arc<dyn WindowExpr>> {
    let Expr::WindowFunction(function) = call.clone().unalias_nested().data else {
        return internal_err!("{call} is not a window function");
    };
    let params = &function.params;
    let list = |exprs: &[Expr]| exprs.iter().map(|expr| scalar(expr, schema)).collect::<Result<Vec<_>>>();
    let filter = params.filter.as_deref().map(|filter| scalar(filter, schema)).transpose()?;
    let definition = if function.fun.name() == SLIDING_COUNT.name() && !params.window_frame.is_ever_expanding() {
        WindowFunctionDefinition::AggregateUDF(SLIDING_COUNT.clone())
    } else {
        function.fun.clone()
    };
    create_window_expr(
        &definition,
        physical_name(call)?,
        &list(&params.args)?,
        &list(&params.partition_by)?,
        &sort_keys(&params.order_by, schema)?,
        Arc::new(params.window_frame.clone()),
        schema.inner().clone(),
        params.null_treatment == Some(NullTreatment::IgnoreNulls),
        params.distinct,
        filter,
    )
}

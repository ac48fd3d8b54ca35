//! Chooses the operator for each node of a logical plan.
//!
//! The operators cannot run yet. The optimizer adds the sorts and the repartitioning that they require.

use super::{exprs, join};
use crate::read::computed_rows::ComputedRows;
use crate::read::sites::{ReplicaTable, SiteTable};
use crate::read::table::table_of;
use crate::read::transport::input::StageInput;
use atoll_sql::stack;
use datafusion_common::config::ConfigOptions;
use datafusion_common::{Result, internal_err, not_impl_err};
use datafusion_expr::{
    Aggregate, Expr, FetchType, Filter, Limit, LogicalPlan, Projection, SkipType, Sort, TableScan, Unnest, Window,
};
use datafusion_physical_expr::LexOrdering;
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use datafusion_physical_plan::empty::EmptyExec;
use datafusion_physical_plan::filter::FilterExecBuilder;
use datafusion_physical_plan::limit::{GlobalLimitExec, LocalLimitExec};
use datafusion_physical_plan::placeholder_row::PlaceholderRowExec;
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::union::UnionExec;
use datafusion_physical_plan::unnest::{ListUnnest, UnnestExec};
use datafusion_physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion_physical_plan::{ExecutionPlan, ExecutionPlanProperties, InputOrderMode};
use std::sync::Arc;

type Plan = Arc<dyn ExecutionPlan>;

pub(super) fn translate(plan: &LogicalPlan, options: &ConfigOptions) -> Result<Plan> {
    let input = |input: &Arc<LogicalPlan>| stack::grow(|| translate(input, options));
    let batch_size = options.execution.batch_size.get();
    let is_parallel = options.execution.target_partitions > 1;
    match plan {
        LogicalPlan::TableScan(node) => scan(node, batch_size),
        LogicalPlan::EmptyRelation(node) if node.produce_one_row => {
            Ok(Arc::new(PlaceholderRowExec::new(node.schema.inner().clone())))
        }
        LogicalPlan::EmptyRelation(node) => Ok(Arc::new(EmptyExec::new(node.schema.inner().clone()))),
        LogicalPlan::SubqueryAlias(node) => input(&node.input),
        LogicalPlan::Projection(node) => projection(node, input(&node.input)?),
        LogicalPlan::Filter(node) => filter(node, input(&node.input)?, batch_size),
        LogicalPlan::Aggregate(node) => aggregate(node, input(&node.input)?, is_parallel),
        LogicalPlan::Window(node) => window(node, input(&node.input)?, is_parallel),
        LogicalPlan::Sort(node) => sort(node, input(&node.input)?),
        LogicalPlan::Limit(node) => limit(node, input(&node.input)?),
        LogicalPlan::Unnest(node) => unnest(node, input(&node.input)?),
        LogicalPlan::Join(node) => join::translate(node, input(&node.left)?, input(&node.right)?),
        LogicalPlan::Union(node) => UnionExec::try_new(node.inputs.iter().map(input).collect::<Result<_>>()?),
        other => not_impl_err!("no operator exists for {}", other.display()),
    }
}

fn scan(node: &TableScan, batch_size: usize) -> Result<Plan> {
    if let Some(table) = table_of(node) {
        table.operator(node, batch_size)
    } else if let Some(replicas) = node.source.downcast_ref::<ReplicaTable>() {
        replicas.operator(node, batch_size)
    } else if let Some(query) = node.source.downcast_ref::<SiteTable>() {
        query.operator(node, batch_size)
    } else if let Some(stage) = StageInput::of(node) {
        stage.operator(node)
    } else if let Some(rows) = node.source.downcast_ref::<ComputedRows>() {
        rows.operator(node)
    } else {
        internal_err!("table {} has an unknown source", node.table_name)
    }
}

fn projection(node: &Projection, input: Plan) -> Result<Plan> {
    let schema = node.input.schema();
    let physical_schema = input.schema();
    let mut outputs = Vec::with_capacity(node.expr.len());
    for expr in &node.expr {
        let output = match expr {
            // The input's operator may name a column differently than its node does.
            Expr::Column(column) => {
                let field = physical_schema.field(schema.index_of_column(column)?);
                (exprs::scalar(expr, schema)?, field.name().clone())
            }
            _ => exprs::named(expr, schema)?,
        };
        outputs.push(output);
    }
    Ok(Arc::new(ProjectionExec::try_new_with_schema_metadata(outputs, input, node.schema.as_arrow())?))
}

fn filter(node: &Filter, input: Plan, batch_size: usize) -> Result<Plan> {
    let predicate = exprs::scalar(&node.predicate, node.input.schema())?;
    Ok(Arc::new(FilterExecBuilder::new(predicate, input).with_batch_size(batch_size).build()?))
}

/// Plans a partial and a final phase. The optimizer merges them if no repartitioning comes between them.
fn aggregate(node: &Aggregate, input: Plan, is_parallel: bool) -> Result<Plan> {
    let schema = node.input.schema();
    let physical_schema = input.schema();
    let keys = node.group_expr.iter().map(|key| exprs::named(key, schema)).collect::<Result<Vec<_>>>()?;
    let final_mode =
        if is_parallel && !keys.is_empty() { AggregateMode::FinalPartitioned } else { AggregateMode::Final };
    let groups = if keys.is_empty() { PhysicalGroupBy::default() } else { PhysicalGroupBy::new_single(keys) };
    let mut calls = Vec::new();
    let mut filters = Vec::new();
    for call in &node.aggr_expr {
        let call = exprs::aggregate_call(call, schema, &physical_schema)?;
        calls.push(call.aggregate);
        filters.push(call.filter);
    }
    let partial =
        AggregateExec::try_new(AggregateMode::Partial, groups, calls, filters.clone(), input, physical_schema.clone())?;
    // The partial phase may have reversed a call to suit the order of its input.
    let calls = partial.aggr_expr().to_vec();
    let groups = partial.group_expr().as_final();
    Ok(Arc::new(AggregateExec::try_new(final_mode, groups, calls, filters, Arc::new(partial), physical_schema)?))
}

fn window(node: &Window, input: Plan, is_parallel: bool) -> Result<Plan> {
    let calls = node.window_expr.iter().map(|call| exprs::window_call(call, &node.schema));
    let calls = calls.collect::<Result<Vec<_>>>()?;
    if calls.iter().all(|call| call.uses_bounded_memory()) {
        Ok(Arc::new(BoundedWindowAggExec::try_new(calls, input, InputOrderMode::Sorted, is_parallel)?))
    } else {
        Ok(Arc::new(WindowAggExec::try_new(calls, input, is_parallel)?))
    }
}

fn sort(node: &Sort, input: Plan) -> Result<Plan> {
    let Some(order) = LexOrdering::new(exprs::sort_keys(&node.expr, node.input.schema())?) else {
        return internal_err!("a sort has no keys");
    };
    Ok(Arc::new(SortExec::new(order, input).with_fetch(node.fetch)))
}

fn limit(node: &Limit, mut input: Plan) -> Result<Plan> {
    let (SkipType::Literal(skip), FetchType::Literal(fetch)) = (node.get_skip_type()?, node.get_fetch_type()?) else {
        return not_impl_err!("LIMIT or OFFSET is not a constant");
    };
    if let Some(fetch) = fetch
        && input.output_partitioning().partition_count() != 1
    {
        // No partition needs to return more rows than the whole input.
        input = Arc::new(LocalLimitExec::new(input, fetch.saturating_add(skip)));
    }
    Ok(Arc::new(GlobalLimitExec::new(input, skip, fetch)))
}

fn unnest(node: &Unnest, input: Plan) -> Result<Plan> {
    let lists = node.list_type_columns.iter();
    let lists = lists.map(|(position, list)| ListUnnest { index_in_input_schema: *position, depth: list.depth });
    let structs = node.struct_type_columns.clone();
    Ok(Arc::new(UnnestExec::new(input, lists.collect(), structs, node.schema.inner().clone(), node.options.clone())?))
}

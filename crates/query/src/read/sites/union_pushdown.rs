//! Pushes operators above a union of fragments into each branch, where that preserves the result: filters, projections,
//! partial aggregates and top-k sorts (Özsu & Valduriez, section 4.2).
//!
//! Invariant: each branch has the union's columns and column names, so an expression over the union is valid over every
//! branch.

use super::expr::{aggregate_by_name, unaliased};
use crate::read::rewriting::{self, columns};
use datafusion_common::tree_node::Transformed;
use datafusion_common::{DFSchema, Result};
use datafusion_expr::expr::AggregateFunction;
use datafusion_expr::{
    Aggregate, AggregateUDF, Case, Expr, ExprSchemable, Filter, Limit, LogicalPlan, Projection, Sort, SubqueryAlias,
    Union, cast, lit,
};
use datafusion_functions_aggregate::expr_fn::sum;
use std::sync::Arc;

/// Pushes a plan's nodes into the unions below them.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(super) fn push_into_unions(plan: LogicalPlan) -> Result<LogicalPlan> {
    rewriting::plan_up(plan, &mut push_node_into_union).map(|t| t.data)
}

/// If `plan` is a union, returns its branches with the union's column names. The branches of an explicit UNION may use
/// other names.
fn branches(plan: &LogicalPlan) -> Result<Option<Vec<Arc<LogicalPlan>>>> {
    let LogicalPlan::Union(union) = plan else { return Ok(None) };
    let with_union_names = |input: &Arc<LogicalPlan>| {
        let columns = input.schema().columns();
        if columns == union.schema.columns() {
            return Ok(input.clone());
        }
        let renamed = columns.into_iter().zip(union.schema.iter());
        let renamed = renamed.map(|(c, (table, field))| Expr::Column(c).alias_qualified(table.cloned(), field.name()));
        Ok(Arc::new(LogicalPlan::Projection(Projection::try_new(renamed.collect(), input.clone())?)))
    };
    union.inputs.iter().map(with_union_names).collect::<Result<Vec<_>>>().map(Some)
}

fn map_branches(
    inputs: &[Arc<LogicalPlan>],
    make: impl Fn(Arc<LogicalPlan>) -> Result<LogicalPlan>,
) -> Result<LogicalPlan> {
    let rewritten = inputs.iter().map(|input| make(input.clone()).map(Arc::new)).collect::<Result<Vec<_>>>()?;
    // Build the schema by position, because DataFusion's constructor drops the qualifiers.
    let first = rewritten[0].schema();
    let fields = first.iter().enumerate().map(|(index, (table, field))| {
        let nullable = rewritten.iter().any(|branch| branch.schema().field(index).is_nullable());
        (table.cloned(), Arc::new(field.as_ref().clone().with_nullable(nullable)))
    });
    let schema = DFSchema::new_with_metadata(fields.collect(), first.metadata().clone())?;
    Ok(LogicalPlan::Union(Union { inputs: rewritten, schema: Arc::new(schema) }))
}

fn push_node_into_union(node: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    Ok(match &node {
        LogicalPlan::Filter(filter) => match branches(&filter.input)? {
            Some(inputs) if !has_volatile_call(&node) => Transformed::yes(map_branches(&inputs, |input| {
                Ok(LogicalPlan::Filter(Filter::try_new(filter.predicate.clone(), input)?))
            })?),
            _ => Transformed::no(node),
        },
        LogicalPlan::Projection(projection) => match branches(&projection.input)? {
            Some(inputs) if !has_volatile_call(&node) => Transformed::yes(map_branches(&inputs, |input| {
                Ok(LogicalPlan::Projection(Projection::try_new(projection.expr.clone(), input)?))
            })?),
            _ => Transformed::no(node),
        },
        LogicalPlan::SubqueryAlias(alias) => match branches(&alias.input)? {
            Some(inputs) => Transformed::yes(map_branches(&inputs, |input| {
                Ok(LogicalPlan::SubqueryAlias(SubqueryAlias::try_new(input, alias.alias.clone())?))
            })?),
            None => Transformed::no(node),
        },
        LogicalPlan::Aggregate(aggregate) => match branches(&aggregate.input)? {
            Some(inputs) => match split_aggregate(aggregate, &inputs)? {
                Some(rewritten) => Transformed::yes(rewritten),
                None => Transformed::no(node),
            },
            None => Transformed::no(node),
        },
        LogicalPlan::Sort(sort) => match (branches(&sort.input)?, sort.fetch) {
            (Some(inputs), Some(_)) => {
                let top_rows = |input| Ok(LogicalPlan::Sort(Sort { input, ..sort.clone() }));
                let input = Arc::new(map_branches(&inputs, top_rows)?);
                Transformed::yes(LogicalPlan::Sort(Sort { input, ..sort.clone() }))
            }
            _ => Transformed::no(node),
        },
        LogicalPlan::Limit(limit) => match (branches(&limit.input)?, limit_row_count(limit)) {
            (Some(inputs), Some(rows)) => {
                let top_rows = |input| {
                    let fetch = Some(Box::new(lit(rows)));
                    Ok(LogicalPlan::Limit(Limit { skip: None, fetch, input }))
                };
                let input = Arc::new(map_branches(&inputs, top_rows)?);
                Transformed::yes(LogicalPlan::Limit(Limit { input, ..limit.clone() }))
            }
            _ => Transformed::no(node),
        },
        _ => Transformed::no(node),
    })
}

/// Returns the sum of OFFSET and LIMIT, if both are constant.
pub(crate) fn limit_row_count(limit: &Limit) -> Option<i64> {
    use datafusion_expr::{FetchType, SkipType};
    match (limit.get_skip_type().ok()?, limit.get_fetch_type().ok()?) {
        (SkipType::Literal(skip), FetchType::Literal(Some(fetch))) => i64::try_from(skip.checked_add(fetch)?).ok(),
        _ => None,
    }
}

/// Returns true if a node calls a volatile function, which must not be duplicated.
pub(crate) fn has_volatile_call(node: &LogicalPlan) -> bool {
    node.expressions().iter().any(Expr::is_volatile)
}

/// Splits an aggregate over a union into partial aggregates in the branches and a final one above. Returns `None` if a
/// function cannot be decomposed.
fn split_aggregate(aggregate: &Aggregate, inputs: &[Arc<LogicalPlan>]) -> Result<Option<LogicalPlan>> {
    final_phase(aggregate, map_branches(inputs, |input| partial(aggregate, input))?)
}

/// Returns the partial phase of an aggregate, over its original input.
pub(crate) fn partial_phase(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    functions(aggregate).map(|_| partial(aggregate, aggregate.input.clone())).transpose()
}

fn partial(aggregate: &Aggregate, input: Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let values = aggregate.aggr_expr.iter().enumerate();
    let values = values.map(|(index, value)| unaliased(value).clone().alias(format!("part {index}")));
    Ok(LogicalPlan::Aggregate(Aggregate::try_new(input, aggregate.group_expr.clone(), values.collect())?))
}

/// Returns the final phase of an aggregate, over the results of the partial phase. It has the aggregate's columns.
pub(crate) fn final_phase(aggregate: &Aggregate, partial: LogicalPlan) -> Result<Option<LogicalPlan>> {
    functions(aggregate).map(|functions| combine_partials(aggregate, &functions, partial)).transpose()
}

/// Like [`final_phase`], for calls whose `functions` are known to be `count` or to combine their own results.
pub(crate) fn combine_partials(
    aggregate: &Aggregate,
    functions: &[&AggregateUDF],
    partial: LogicalPlan,
) -> Result<LogicalPlan> {
    let keys = aggregate.group_expr.len();
    let mut groups = columns(&partial);
    let calls = groups.split_off(keys).into_iter().zip(functions).map(|(value, function)| combine(function, value));
    let combined = LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(partial), groups, calls.collect())?);

    let mut exprs = Vec::new();
    for (index, (mut value, (qualifier, field))) in
        columns(&combined).into_iter().zip(aggregate.schema.iter()).enumerate()
    {
        if index >= keys && is_count(functions[index - keys]) {
            value = count_or_zero(value);
        }
        if value.get_type(combined.schema())? != *field.data_type() {
            value = cast(value, field.data_type().clone());
        }
        exprs.push(value.alias_qualified(qualifier.cloned(), field.name()));
    }
    Projection::try_new(exprs, Arc::new(combined)).map(LogicalPlan::Projection)
}

/// Returns the function of each call, if all calls can be computed in two phases.
fn functions(aggregate: &Aggregate) -> Option<Vec<&AggregateUDF>> {
    let functions = aggregate.aggr_expr.iter().map(|call| {
        let Expr::AggregateFunction(AggregateFunction { func, params }) = unaliased(call) else { return None };
        let has_no_modifiers = params.filter.is_none() && params.order_by.is_empty() && params.null_treatment.is_none();
        aggregate_by_name(func.name()).filter(|_| has_no_modifiers && !params.distinct).map(|_| &**func)
    });
    functions.collect()
}

/// Returns the call that combines the partial results of a function.
fn combine(function: &AggregateUDF, partial: Expr) -> Expr {
    if is_count(function) { sum(partial) } else { function.call(vec![partial]) }
}

fn is_count(function: &AggregateUDF) -> bool {
    function.name() == "count"
}

/// Returns the sum of partial counts, or 0 if there are none.
fn count_or_zero(sum: Expr) -> Expr {
    let branch = (Box::new(sum.clone().is_null()), Box::new(lit(0i64)));
    Expr::Case(Case::new(None, vec![branch], Some(Box::new(sum))))
}

//! Pushes operators above a union of fragments into each branch, where that preserves the result: filters, projections,
//! partial aggregates and top-k sorts (Özsu & Valduriez, section 4.2).
//!
//! Invariant: each branch has the union's columns and column names, so an expression over the union is valid over every
//! branch.

use super::average::average;
use super::block::QueryBlock;
use super::expr::{aggregate_by_name, unaliased};
use crate::pg::functions::{MAX, MIN, SUM_FUNCTION};
use atoll_ports::query;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::functions_aggregate::expr_fn::{bool_and, bool_or, count, sum};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{
    Aggregate, Case, Distinct, Expr, ExprSchemable, Filter, Limit, LogicalPlan, Projection, Sort, SubqueryAlias, Union,
    cast, lit,
};
use std::sync::Arc;

/// Pushes a plan's nodes into the unions below them.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(super) fn push_into_unions(plan: LogicalPlan) -> Result<LogicalPlan> {
    plan.transform_up_with_subqueries(push_node_into_union).map(|t| t.data)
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
            Some(inputs) if !has_subquery_or_volatile_call(&node) => {
                Transformed::yes(map_branches(&inputs, |input| {
                    Ok(LogicalPlan::Filter(Filter::try_new(filter.predicate.clone(), input)?))
                })?)
            }
            _ => Transformed::no(node),
        },
        LogicalPlan::Projection(projection) => match branches(&projection.input)? {
            Some(inputs) if !has_subquery_or_volatile_call(&node) => {
                Transformed::yes(map_branches(&inputs, |input| {
                    Ok(LogicalPlan::Projection(Projection::try_new(projection.expr.clone(), input)?))
                })?)
            }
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
            None => match decompose_average(aggregate)? {
                Some(rewritten) => Transformed::yes(rewritten),
                None => Transformed::no(node),
            },
        },
        LogicalPlan::Distinct(Distinct::All(input)) => match branches(input)? {
            Some(inputs) => {
                let distinct = |input| Ok(LogicalPlan::Distinct(Distinct::All(input)));
                Transformed::yes(LogicalPlan::Distinct(Distinct::All(Arc::new(map_branches(&inputs, distinct)?))))
            }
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
pub(super) fn limit_row_count(limit: &Limit) -> Option<i64> {
    use datafusion::logical_expr::{FetchType, SkipType};
    match (limit.get_skip_type().ok()?, limit.get_fetch_type().ok()?) {
        (SkipType::Literal(skip), FetchType::Literal(Some(fetch))) => i64::try_from(skip.checked_add(fetch)?).ok(),
        _ => None,
    }
}

/// Returns true if a node contains a subquery, or a volatile or async function that must not be duplicated.
pub(crate) fn has_subquery_or_volatile_call(node: &LogicalPlan) -> bool {
    node.expressions().iter().any(|e| {
        crate::read::apply::has_subquery(e)
            || e.is_volatile()
            || e.exists(|e| Ok(matches!(e, Expr::ScalarFunction(f) if f.func.as_async().is_some()))).unwrap_or(true)
    })
}

/// Builds the aggregate that combines one partial value across branches.
type Combine = fn(Expr) -> Expr;

/// Builds the final value from the combined partial values.
type Finish = fn(Vec<Expr>) -> Expr;

/// An aggregate decomposed into partial aggregates and the steps that combine them.
struct DecomposedAggregate {
    /// The aggregates that each branch computes.
    partial: Vec<Expr>,
    /// The combining aggregate for each entry of `partial`.
    combine: Vec<Combine>,
    /// Computes the final value from the combined values.
    finish: Finish,
}

impl DecomposedAggregate {
    /// Decomposes an aggregate. Returns `None` if it cannot be decomposed.
    fn decompose(expr: &Expr) -> Option<DecomposedAggregate> {
        let Expr::AggregateFunction(AggregateFunction { func, params }) = unaliased(expr) else { return None };
        let has_no_modifiers = params.filter.is_none() && params.order_by.is_empty() && params.null_treatment.is_none();
        if params.distinct || !has_no_modifiers {
            return None;
        }
        let single_value = |values: Vec<Expr>| values.into_iter().next().unwrap_or_else(|| lit(ScalarValue::Null));
        // Without coercion, a sum preserves its input type, which is already the result type of the partial sums.
        let (combine, finish): (Combine, Finish) = match (func.name(), aggregate_by_name(func.name())) {
            ("avg", _) => {
                let [argument] = params.args.as_slice() else { return None };
                return Some(DecomposedAggregate {
                    partial: vec![sum(argument.clone()), count(argument.clone())],
                    combine: vec![sum, sum],
                    finish: |values| match <[Expr; 2]>::try_from(values) {
                        Ok([sum, count]) => average(sum, count),
                        Err(_) => lit(ScalarValue::Null),
                    },
                });
            }
            (_, Some(query::Aggregate::Count)) => (sum, count_or_zero),
            (_, Some(query::Aggregate::Sum)) => (|value| SUM_FUNCTION.call(vec![value]), single_value),
            (_, Some(query::Aggregate::Min)) => (|value| MIN.call(vec![value]), single_value),
            (_, Some(query::Aggregate::Max)) => (|value| MAX.call(vec![value]), single_value),
            (_, Some(query::Aggregate::Every)) => (bool_and, single_value),
            (_, Some(query::Aggregate::Any)) => (bool_or, single_value),
            (_, None) => return None,
        };
        Some(DecomposedAggregate { partial: vec![expr.clone()], combine: vec![combine], finish })
    }
}

/// Splits an aggregate over a union into partial aggregates in the branches and a final one above. Returns `None` if a
/// function cannot be decomposed.
fn split_aggregate(aggregate: &Aggregate, inputs: &[Arc<LogicalPlan>]) -> Result<Option<LogicalPlan>> {
    let Some(parts) = decompose_all(aggregate) else { return Ok(None) };
    final_phase(aggregate, map_branches(inputs, |input| partial(aggregate, &parts, input))?)
}

/// Returns the partial phase of an aggregate, over its original input.
pub(crate) fn partial_phase(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    decompose_all(aggregate).map(|parts| partial(aggregate, &parts, aggregate.input.clone())).transpose()
}

/// Returns the final phase of an aggregate, over the results of the partial phase.
pub(crate) fn final_phase(aggregate: &Aggregate, partial: LogicalPlan) -> Result<Option<LogicalPlan>> {
    let Some(parts) = decompose_all(aggregate) else { return Ok(None) };
    let columns = columns(&partial);
    let (groups, values) = columns.split_at(aggregate.group_expr.len());
    let combine = parts.iter().flat_map(|p| &p.combine).zip(values).map(|(combine, value)| combine(value.clone()));
    let combined = Aggregate::try_new(Arc::new(partial), groups.to_vec(), combine.collect())?;
    finish(aggregate, &parts, LogicalPlan::Aggregate(combined)).map(Some)
}

/// Decomposes an aggregate with `avg` whose input is not a union, so that a site can compute it. Returns `None` if that
/// does not enable pushdown.
fn decompose_average(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    let average = |e: &Expr| matches!(unaliased(e), Expr::AggregateFunction(f) if f.func.name() == "avg");
    if !aggregate.aggr_expr.iter().any(average) {
        return Ok(None);
    }
    let Some(parts) = decompose_all(aggregate) else { return Ok(None) };
    let rewritten = partial(aggregate, &parts, aggregate.input.clone())?;
    if QueryBlock::from_plan(&rewritten).is_err() {
        return Ok(None);
    }
    finish(aggregate, &parts, rewritten).map(Some)
}

/// Returns the sum of partial counts, or 0 if there are none.
fn count_or_zero(values: Vec<Expr>) -> Expr {
    let Some(value) = values.into_iter().next() else { return lit(0i64) };
    let branch = (Box::new(value.clone().is_null()), Box::new(lit(0i64)));
    Expr::Case(Case::new(None, vec![branch], Some(Box::new(value))))
}

fn decompose_all(aggregate: &Aggregate) -> Option<Vec<DecomposedAggregate>> {
    let has_grouping_sets = aggregate.group_expr.iter().any(|e| matches!(e, Expr::GroupingSet(_)));
    if has_grouping_sets { None } else { aggregate.aggr_expr.iter().map(DecomposedAggregate::decompose).collect() }
}

fn columns(plan: &LogicalPlan) -> Vec<Expr> {
    plan.schema().columns().into_iter().map(Expr::Column).collect()
}

fn partial(aggregate: &Aggregate, parts: &[DecomposedAggregate], input: Arc<LogicalPlan>) -> Result<LogicalPlan> {
    let values = parts.iter().flat_map(|p| &p.partial).enumerate();
    // Use unique aliases, because `count(x)` may be needed both directly and for an average.
    let values = values.map(|(index, value)| unaliased(value).clone().alias(format!("part {index}")));
    Ok(LogicalPlan::Aggregate(Aggregate::try_new(input, aggregate.group_expr.clone(), values.collect())?))
}

/// Projects the combined partial values to the original aggregate's columns and names.
fn finish(aggregate: &Aggregate, parts: &[DecomposedAggregate], combined: LogicalPlan) -> Result<LogicalPlan> {
    let columns = columns(&combined);
    let (groups, mut rest) = columns.split_at(aggregate.group_expr.len());
    let mut values = groups.to_vec();
    for part in parts {
        let (own_values, remaining) = rest.split_at(part.partial.len());
        values.push((part.finish)(own_values.to_vec()));
        rest = remaining;
    }
    let exprs = values.into_iter().zip(aggregate.schema.iter()).map(|(value, (qualifier, field))| {
        let actual_type = value.get_type(combined.schema())?;
        let value = if actual_type == *field.data_type() { value } else { cast(value, field.data_type().clone()) };
        Ok(value.alias_qualified(qualifier.cloned(), field.name()))
    });
    let exprs = exprs.collect::<Result<Vec<_>>>()?;
    Ok(LogicalPlan::Projection(Projection::try_new(exprs, Arc::new(combined))?))
}

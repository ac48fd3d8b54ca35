//! Equality for types whose equal values can have different representations, such as `interval '1 day'` and `'24:00'`,
//! or `'1'::jsonb` and `'1.0'`.
//!
//! Operators already compare such values by a normalized key. This rule does the same where a plan compares values
//! without an operator: in GROUP BY, DISTINCT, joins on columns, and IN.
//!
//! Invariant: a query returns one of the original values, never its key.

use super::error::external;
use crate::expressions;
use crate::pg::origins;
use crate::pg::unknown::{compared, sql_type};
use atoll_model::{Error, SqlType};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::functions_aggregate::expr_fn::first_value;
use datafusion::logical_expr::expr::{InSubquery, SetComparison, Sort};
use datafusion::logical_expr::{Aggregate, Distinct, DistinctOn, Expr, Join, LogicalPlan, Projection, Subquery};
use datafusion::optimizer::AnalyzerRule;
use std::sync::Arc;

/// The analyzer rule that rewrites implicit comparisons to use keys.
#[derive(Debug)]
pub(super) struct EqualByKey;

impl AnalyzerRule for EqualByKey {
    fn name(&self) -> &str {
        "equal_by_key"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            let schema = origins::input_schema_with_restored_types(&node)?;
            let node = expressions::map(node, |e| e.transform_up(|e| rewrite_expr(e, &schema)))?;
            node.transform_data(|node| match node {
                LogicalPlan::Aggregate(aggregate) => rewrite_aggregate(aggregate),
                LogicalPlan::Distinct(Distinct::All(input))
                    if input.schema().fields().iter().enumerate().any(|(column_index, f)| {
                        compares_by_key(origins::output_column_type(&input, column_index).or(SqlType::of_field(f)))
                    }) =>
                {
                    let columns = input.schema().columns().into_iter().map(Expr::Column).collect();
                    rewrite_aggregate(Aggregate::try_new(input, columns, vec![])?)
                }
                LogicalPlan::Distinct(Distinct::On(on)) => rewrite_distinct_on(on),
                LogicalPlan::Join(join) => rewrite_join(join),
                other => Ok(Transformed::no(other)),
            })?
            .map_data(LogicalPlan::recompute_schema)
        })
        .data()
    }
}

fn compares_by_key(ty: Option<SqlType>) -> bool {
    // Equal `inet` values have the same representation, so they need no key.
    matches!(ty, Some(SqlType::Interval | SqlType::Jsonb))
}

fn key_expr(e: &Expr, schema: &DFSchema) -> Option<Expr> {
    sql_type(e, schema).filter(|ty| compares_by_key(Some(ty.clone()))).map(|ty| compared(e.clone(), &ty))
}

/// Rewrites IN and ANY with a subquery, and `count(DISTINCT …)`, to compare keys. Rejects `< ANY (array)` and similar:
/// they are planned with the array's minimum or maximum, which would be chosen by representation instead of by value.
fn rewrite_expr(e: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    match e {
        Expr::InSubquery(InSubquery { expr, subquery, negated }) => Ok(match key_expr(&expr, schema) {
            Some(key) => {
                let subquery = rewrite_subquery(subquery, sql_type(&expr, schema))?;
                Transformed::yes(Expr::InSubquery(InSubquery { expr: Box::new(key), subquery, negated }))
            }
            None => Transformed::no(Expr::InSubquery(InSubquery { expr, subquery, negated })),
        }),
        Expr::SetComparison(SetComparison { expr, subquery, op, quantifier }) => Ok(match key_expr(&expr, schema) {
            Some(key) => {
                let subquery = rewrite_subquery(subquery, sql_type(&expr, schema))?;
                Transformed::yes(Expr::SetComparison(SetComparison { expr: Box::new(key), subquery, op, quantifier }))
            }
            None => Transformed::no(Expr::SetComparison(SetComparison { expr, subquery, op, quantifier })),
        }),
        Expr::AggregateFunction(mut call) if call.params.distinct && call.func.name() == "count" => {
            let keys: Vec<Option<Expr>> = call.params.args.iter().map(|e| key_expr(e, schema)).collect();
            if keys.iter().all(Option::is_none) {
                return Ok(Transformed::no(Expr::AggregateFunction(call)));
            }
            let args = std::mem::take(&mut call.params.args);
            call.params.args = args.into_iter().zip(keys).map(|(e, key)| key.unwrap_or(e)).collect();
            Ok(Transformed::yes(Expr::AggregateFunction(call)))
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "array_max" | "array_min") => {
            match call.args.first().and_then(|array| sql_type(array, schema)) {
                Some(SqlType::Array(item)) if compares_by_key(Some(*item.clone())) => Err(external(
                    Error::unsupported(format!("only = ANY and <> ALL are supported for arrays of type {item}")),
                )),
                _ => Ok(Transformed::no(Expr::ScalarFunction(call))),
            }
        }
        other => Ok(Transformed::no(other)),
    }
}

/// Rewrites a single-column subquery to return the keys of its values, for comparison with a value of type `ty`.
fn rewrite_subquery(subquery: Subquery, ty: Option<SqlType>) -> Result<Subquery> {
    let plan = subquery.subquery.clone();
    let columns = plan.schema().columns().into_iter().map(Expr::Column);
    let keys = columns.map(|e| ty.iter().fold(e, compared)).collect();
    let keys = LogicalPlan::Projection(Projection::try_new(keys, plan)?);
    Ok(Subquery { subquery: Arc::new(keys), ..subquery })
}

/// Rewrites an aggregate to group by keys. Each group returns its first original value.
fn rewrite_aggregate(aggregate: Aggregate) -> Result<Transformed<LogicalPlan>> {
    let input = origins::input_schema_with_restored_types(&LogicalPlan::Aggregate(aggregate.clone()))?;
    if let [Expr::GroupingSet(sets)] = aggregate.group_expr.as_slice() {
        if sets.distinct_expr().into_iter().any(|e| key_expr(e, &input).is_some()) {
            return Err(external(Error::unsupported("GROUPING SETS over jsonb or interval values are not supported")));
        }
        return Ok(Transformed::no(LogicalPlan::Aggregate(aggregate)));
    }
    let keys: Vec<Option<Expr>> = aggregate.group_expr.iter().map(|e| key_expr(e, &input)).collect();
    if keys.iter().all(Option::is_none) {
        return Ok(Transformed::no(LogicalPlan::Aggregate(aggregate)));
    }
    let Aggregate { input, group_expr, aggr_expr, schema, .. } = aggregate;
    let (mut groups, mut values, mut columns) = (vec![], vec![], vec![]);
    for (expr, key) in group_expr.into_iter().zip(keys) {
        let name = format!("$group{}", groups.len());
        let output_name = match key {
            Some(key) => {
                let first = format!("$first{}", groups.len());
                groups.push(key.alias(name));
                values.push(first_value(expr.unalias(), vec![]).alias(first.clone()));
                first
            }
            None => {
                groups.push(expr.unalias().alias(name.clone()));
                name
            }
        };
        columns.push(output_name);
    }
    for (column_index, expr) in aggr_expr.into_iter().enumerate() {
        let name = format!("$value{column_index}");
        values.push(expr.unalias().alias(name.clone()));
        columns.push(name);
    }
    let outputs = columns.into_iter().zip(schema.iter()).map(|(column, (relation, field))| {
        Expr::Column(Column::new_unqualified(column)).alias_qualified(relation.cloned(), field.name())
    });
    let outputs = outputs.collect();
    let grouped = LogicalPlan::Aggregate(Aggregate::try_new(input, groups, values)?);
    Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new(outputs, Arc::new(grouped))?)))
}

fn rewrite_distinct_on(on: DistinctOn) -> Result<Transformed<LogicalPlan>> {
    let schema = on.input.schema().clone();
    let keys: Vec<Option<Expr>> = on.on_expr.iter().map(|e| key_expr(e, &schema)).collect();
    if keys.iter().all(Option::is_none) {
        return Ok(Transformed::no(LogicalPlan::Distinct(Distinct::On(on))));
    }
    let on_expr = on.on_expr.into_iter().zip(keys).map(|(e, key)| key.unwrap_or(e)).collect();
    // ORDER BY must begin with the DISTINCT ON expressions.
    let by_key = |sort: Sort| Sort { expr: key_expr(&sort.expr, &schema).unwrap_or(sort.expr), ..sort };
    let sort_expr = on.sort_expr.map(|sort_exprs| sort_exprs.into_iter().map(by_key).collect());
    Ok(Transformed::yes(LogicalPlan::Distinct(Distinct::On(DistinctOn { on_expr, sort_expr, ..on }))))
}

fn rewrite_join(mut join: Join) -> Result<Transformed<LogicalPlan>> {
    let mut changed = false;
    for (left, right) in &mut join.on {
        if let (Some(l), Some(r)) = (key_expr(left, join.left.schema()), key_expr(right, join.right.schema())) {
            (*left, *right, changed) = (l, r, true);
        }
    }
    let join = LogicalPlan::Join(join);
    Ok(if changed { Transformed::yes(join) } else { Transformed::no(join) })
}

//! Preserves the order of a sorted subquery where it is observable.
//!
//! In SQL a subquery's rows are unordered, so the planner removes its sort. PostgreSQL preserves the order in which a
//! subquery produces its rows, and queries rely on that: `SELECT * FROM (SELECT … ORDER BY x) s LIMIT 2`, `string_agg`
//! over such a subquery, or a filter around it. This module pulls the sort up from the subquery to the consumer that
//! observes the order: a LIMIT, an order-sensitive aggregate or window function, or the client.
//!
//! Invariant: only a sort written in the query is pulled up, and only through nodes that PostgreSQL executes row by
//! row. The plan's output columns do not change.

use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, Result};
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{
    Aggregate, Expr, Filter, Limit, LogicalPlan, LogicalPlanBuilder, Projection, Sort, SortExpr, SubqueryAlias, Window,
    WindowFrame, WindowFrameUnits,
};
use std::sync::Arc;

/// Aggregates whose result depends on the order of their input.
const ORDER_SENSITIVE_AGGREGATES: [&str; 2] = ["array_agg", "string_agg"];

/// Name prefix for a sort key that is not among the subquery's columns. User identifiers do not contain this control
/// character.
const SORT_KEY_PREFIX: &str = "\u{1}key";

/// Pulls up the sorts of subqueries in an unoptimized plan.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(crate) fn pull_up_sorts(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut has_sort = false;
    plan.apply_with_subqueries(|node| {
        has_sort |= matches!(node, LogicalPlan::Sort(_));
        Ok(if has_sort { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    if !has_sort {
        return Ok(plan);
    }
    let plan = match PulledUpSort::pull_up(&plan)? {
        Some(pulled) if pulled.from_subquery && !pulled.limited => pulled.into_sorted(&plan)?,
        _ => plan,
    };
    plan.transform_down_with_subqueries(|node| {
        Ok(match node {
            LogicalPlan::Limit(limit) => {
                match PulledUpSort::pull_up(&limit.input)?.filter(|pulled| pulled.from_subquery) {
                    Some(pulled) => {
                        let input = Arc::new(pulled.into_sorted(&limit.input)?);
                        Transformed::yes(LogicalPlan::Limit(Limit { input, ..limit }))
                    }
                    None => Transformed::no(LogicalPlan::Limit(limit)),
                }
            }
            LogicalPlan::Aggregate(aggregate) if aggregate.aggr_expr.iter().any(aggregate_uses_input_order) => {
                match PulledUpSort::pull_up(&aggregate.input)?.filter(|pulled| pulled.from_subquery) {
                    Some(pulled) => Transformed::yes(pulled.into_aggregate(aggregate)?),
                    None => Transformed::no(LogicalPlan::Aggregate(aggregate)),
                }
            }
            LogicalPlan::Window(window) if window.window_expr.iter().any(window_uses_input_order) => {
                match PulledUpSort::pull_up(&window.input)?.filter(|pulled| pulled.from_subquery) {
                    Some(pulled) => Transformed::yes(pulled.into_window(window)?),
                    None => Transformed::no(LogicalPlan::Window(window)),
                }
            }
            node => Transformed::no(node),
        })
    })
    .data()
}

/// Returns true for a window function without PARTITION BY or ORDER BY, which processes rows in input order.
fn window_uses_input_order(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => window_uses_input_order(&alias.expr),
        Expr::WindowFunction(call) => call.params.order_by.is_empty() && call.params.partition_by.is_empty(),
        _ => false,
    }
}

/// Returns true for an order-sensitive aggregate that has no ORDER BY of its own.
fn aggregate_uses_input_order(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => aggregate_uses_input_order(&alias.expr),
        Expr::AggregateFunction(AggregateFunction { func, params }) => {
            ORDER_SENSITIVE_AGGREGATES.contains(&func.name()) && params.order_by.is_empty() && !params.distinct
        }
        _ => false,
    }
}

/// A plan with its sort removed, and the sort keys expressed over the plan's output columns.
struct PulledUpSort {
    plan: LogicalPlan,
    keys: Vec<SortExpr>,
    /// True if the sort came from a subquery.
    from_subquery: bool,
    /// True if the sort was pulled through a LIMIT, which retains its own copy of the sort.
    limited: bool,
}

impl PulledUpSort {
    /// Pulls up the sort that determines the order of `plan`. Returns `None` if there is no such sort.
    fn pull_up(plan: &LogicalPlan) -> Result<Option<Self>> {
        Ok(match plan {
            LogicalPlan::Sort(Sort { expr, input, fetch: None }) => Some(PulledUpSort {
                plan: input.as_ref().clone(),
                keys: expr.clone(),
                from_subquery: false,
                limited: false,
            }),
            LogicalPlan::Limit(limit) => Self::pull_up(&limit.input)?.map(|pulled| {
                let input = Sort { expr: pulled.keys.clone(), input: Arc::new(pulled.plan.clone()), fetch: None };
                let plan = LogicalPlan::Limit(Limit { input: Arc::new(LogicalPlan::Sort(input)), ..limit.clone() });
                PulledUpSort { plan, limited: true, ..pulled }
            }),
            LogicalPlan::Filter(filter) => Self::pull_up(&filter.input)?
                .map(|pulled| {
                    let plan = Filter::try_new(filter.predicate.clone(), Arc::new(pulled.plan.clone()))?;
                    Ok::<_, datafusion::error::DataFusionError>(PulledUpSort {
                        plan: LogicalPlan::Filter(plan),
                        ..pulled
                    })
                })
                .transpose()?,
            LogicalPlan::SubqueryAlias(alias) => {
                let Some(pulled) = Self::pull_up(&alias.input)? else { return Ok(None) };
                let inner = pulled.plan.schema().clone();
                let plan = SubqueryAlias::try_new(Arc::new(pulled.plan), alias.alias.clone())?;
                let outer = plan.schema.columns();
                let keys = rename_key_columns(pulled.keys, |column| Ok(outer[inner.index_of_column(column)?].clone()))?;
                Some(PulledUpSort { plan: LogicalPlan::SubqueryAlias(plan), keys, from_subquery: true, ..pulled })
            }
            LogicalPlan::Projection(projection) => {
                let Some(pulled) = Self::pull_up(&projection.input)? else { return Ok(None) };
                let mut exprs = projection.expr.clone();
                let mut positions = vec![];
                for key in &pulled.keys {
                    let existing_position = exprs.iter().position(|expr| expr.clone().unalias() == key.expr);
                    positions.push(existing_position.unwrap_or_else(|| {
                        exprs.push(key.expr.clone().alias(format!("{SORT_KEY_PREFIX}{}", exprs.len())));
                        exprs.len() - 1
                    }));
                }
                let plan = Projection::try_new(exprs, Arc::new(pulled.plan))?;
                let columns = plan.schema.columns();
                let keys = pulled.keys.into_iter().zip(positions);
                let keys = keys
                    .map(|(key, position)| SortExpr { expr: Expr::Column(columns[position].clone()), ..key })
                    .collect();
                Some(PulledUpSort { plan: LogicalPlan::Projection(plan), keys, ..pulled })
            }
            _ => None,
        })
    }

    /// Returns the plan with the sort on top, projected to the columns of `replaced`.
    fn into_sorted(self, replaced: &LogicalPlan) -> Result<LogicalPlan> {
        let has_extra_columns = self.plan.schema().fields().len() > replaced.schema().fields().len();
        let sorted = LogicalPlan::Sort(Sort { expr: self.keys, input: Arc::new(self.plan), fetch: None });
        if !has_extra_columns {
            return Ok(sorted);
        }
        let columns = replaced.schema().columns().into_iter().map(Expr::Column);
        LogicalPlanBuilder::from(sorted).project(columns)?.build()
    }

    /// Rebuilds `window` over the plan, adding the sort keys to the functions that depend on input order.
    fn into_window(self, window: Window) -> Result<LogicalPlan> {
        let names = window.schema.columns();
        let ordered_exprs = window.window_expr.into_iter().map(|expr| {
            expr.transform(|expr| {
                Ok(match expr {
                    expr if !window_uses_input_order(&expr) => Transformed::no(expr),
                    Expr::WindowFunction(mut call) => {
                        let frame = &call.params.window_frame;
                        if frame.units != WindowFrameUnits::Rows {
                            // Without ORDER BY all rows are peers, so the frame must cover all of them.
                            call.params.window_frame = WindowFrame::new(None);
                        }
                        call.params.order_by = self.keys.clone();
                        Transformed::yes(Expr::WindowFunction(call))
                    }
                    expr => Transformed::no(expr),
                })
            })
            .data()
        });
        let ordered_exprs = ordered_exprs.collect::<Result<Vec<_>>>()?;
        let width = window.input.schema().fields().len();
        let rebuilt = Window::try_new(ordered_exprs, Arc::new(self.plan))?;
        let rebuilt_columns = rebuilt.schema.columns();
        // The subquery's columns come first and the window functions last. Any added sort keys are in between.
        let first_function = rebuilt_columns.len() - (names.len() - width);
        let kept = rebuilt_columns[..width].iter().chain(&rebuilt_columns[first_function..]).cloned().zip(names);
        let columns = kept.map(|(rebuilt, name)| alias_as(rebuilt, name)).collect::<Vec<_>>();
        LogicalPlanBuilder::from(LogicalPlan::Window(rebuilt)).project(columns)?.build()
    }

    /// Rebuilds `aggregate` over the plan, adding the sort keys to the order-sensitive functions.
    fn into_aggregate(self, aggregate: Aggregate) -> Result<LogicalPlan> {
        let names = aggregate.schema.columns();
        let ordered_exprs = aggregate.aggr_expr.into_iter().map(|expr| {
            expr.transform(|expr| {
                Ok(match expr {
                    expr if !aggregate_uses_input_order(&expr) => Transformed::no(expr),
                    Expr::AggregateFunction(mut function) => {
                        function.params.order_by = self.keys.clone();
                        Transformed::yes(Expr::AggregateFunction(function))
                    }
                    expr => Transformed::no(expr),
                })
            })
            .data()
        });
        let ordered_exprs = ordered_exprs.collect::<Result<Vec<_>>>()?;
        let rebuilt = Aggregate::try_new(Arc::new(self.plan), aggregate.group_expr, ordered_exprs)?;
        // ORDER BY is part of an aggregate's column name, so restore the original names.
        let columns = rebuilt.schema.columns().into_iter().zip(names);
        let columns = columns.map(|(rebuilt, name)| alias_as(rebuilt, name)).collect::<Vec<_>>();
        LogicalPlanBuilder::from(LogicalPlan::Aggregate(rebuilt)).project(columns)?.build()
    }
}

/// Aliases a column to the name of the column that it replaces.
fn alias_as(rebuilt: Column, name: Column) -> Expr {
    if rebuilt == name {
        Expr::Column(rebuilt)
    } else {
        Expr::Column(rebuilt).alias_qualified(name.relation, name.name)
    }
}

/// Renames the columns in sort keys.
fn rename_key_columns(keys: Vec<SortExpr>, name: impl Fn(&Column) -> Result<Column>) -> Result<Vec<SortExpr>> {
    let rename = |key: SortExpr| {
        let expr = key.expr.transform(|expr| {
            Ok(match expr {
                Expr::Column(column) => Transformed::yes(Expr::Column(name(&column)?)),
                expr => Transformed::no(expr),
            })
        });
        Ok(SortExpr { expr: expr.data()?, ..key })
    };
    keys.into_iter().map(rename).collect()
}

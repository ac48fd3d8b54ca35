//! Preserves the order of a sorted subquery where it is observable.
//!
//! In SQL a subquery's rows are unordered, so the planner removes its sort. PostgreSQL passes rows on in the order
//! produced, and queries rely on that: `SELECT * FROM (SELECT … ORDER BY x) s LIMIT 2`, `string_agg` over such a
//! subquery, or a filter around it. This module pulls the sort up from the subquery to the consumer that observes the
//! order: a LIMIT, an order-sensitive aggregate or window function, or the client.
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
const ORDERED: [&str; 2] = ["array_agg", "string_agg"];

/// Name prefix for a sort key that is not among the subquery's columns. User identifiers do not contain this control
/// character.
const KEY: &str = "\u{1}key";

/// Pulls up the sorts of subqueries in an unoptimized plan.
///
/// # Errors
/// Fails if the plan cannot be rebuilt.
pub(crate) fn keep(plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut sorts = false;
    plan.apply_with_subqueries(|node| {
        sorts |= matches!(node, LogicalPlan::Sort(_));
        Ok(if sorts { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    })?;
    if !sorts {
        return Ok(plan);
    }
    let plan = match Raised::from(&plan)? {
        Some(raised) if raised.left_subquery && !raised.limited => raised.sorted(&plan)?,
        _ => plan,
    };
    plan.transform_down_with_subqueries(|node| {
        Ok(match node {
            LogicalPlan::Limit(limit) => match Raised::from(&limit.input)?.filter(|raised| raised.left_subquery) {
                Some(raised) => {
                    let input = Arc::new(raised.sorted(&limit.input)?);
                    Transformed::yes(LogicalPlan::Limit(Limit { input, ..limit }))
                }
                None => Transformed::no(LogicalPlan::Limit(limit)),
            },
            LogicalPlan::Aggregate(aggregate) if aggregate.aggr_expr.iter().any(shows_order) => {
                match Raised::from(&aggregate.input)?.filter(|raised| raised.left_subquery) {
                    Some(raised) => Transformed::yes(raised.aggregated(aggregate)?),
                    None => Transformed::no(LogicalPlan::Aggregate(aggregate)),
                }
            }
            LogicalPlan::Window(window) if window.window_expr.iter().any(follows_order) => {
                match Raised::from(&window.input)?.filter(|raised| raised.left_subquery) {
                    Some(raised) => Transformed::yes(raised.windowed(window)?),
                    None => Transformed::no(LogicalPlan::Window(window)),
                }
            }
            node => Transformed::no(node),
        })
    })
    .data()
}

/// Returns true for a window function without PARTITION BY or ORDER BY, which processes rows in input order.
fn follows_order(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => follows_order(&alias.expr),
        Expr::WindowFunction(call) => call.params.order_by.is_empty() && call.params.partition_by.is_empty(),
        _ => false,
    }
}

/// Returns true for an order-sensitive aggregate that has no ORDER BY of its own.
fn shows_order(expr: &Expr) -> bool {
    match expr {
        Expr::Alias(alias) => shows_order(&alias.expr),
        Expr::AggregateFunction(AggregateFunction { func, params }) => {
            ORDERED.contains(&func.name()) && params.order_by.is_empty() && !params.distinct
        }
        _ => false,
    }
}

/// A plan with its sort removed, and the sort keys expressed over the plan's output columns.
struct Raised {
    plan: LogicalPlan,
    keys: Vec<SortExpr>,
    /// True if the sort came from a subquery.
    left_subquery: bool,
    /// True if the sort was pulled through a LIMIT, which retains its own copy of the sort.
    limited: bool,
}

impl Raised {
    /// Pulls up the sort that determines the order of `plan`. Returns `None` if there is no such sort.
    fn from(plan: &LogicalPlan) -> Result<Option<Self>> {
        Ok(match plan {
            LogicalPlan::Sort(Sort { expr, input, fetch: None }) => {
                Some(Raised { plan: input.as_ref().clone(), keys: expr.clone(), left_subquery: false, limited: false })
            }
            LogicalPlan::Limit(limit) => Self::from(&limit.input)?.map(|raised| {
                let input = Sort { expr: raised.keys.clone(), input: Arc::new(raised.plan.clone()), fetch: None };
                let plan = LogicalPlan::Limit(Limit { input: Arc::new(LogicalPlan::Sort(input)), ..limit.clone() });
                Raised { plan, limited: true, ..raised }
            }),
            LogicalPlan::Filter(filter) => Self::from(&filter.input)?
                .map(|raised| {
                    let plan = Filter::try_new(filter.predicate.clone(), Arc::new(raised.plan.clone()))?;
                    Ok::<_, datafusion::error::DataFusionError>(Raised { plan: LogicalPlan::Filter(plan), ..raised })
                })
                .transpose()?,
            LogicalPlan::SubqueryAlias(alias) => {
                let Some(raised) = Self::from(&alias.input)? else { return Ok(None) };
                let inner = raised.plan.schema().clone();
                let plan = SubqueryAlias::try_new(Arc::new(raised.plan), alias.alias.clone())?;
                let outer = plan.schema.columns();
                let keys = renamed(raised.keys, |column| Ok(outer[inner.index_of_column(column)?].clone()))?;
                Some(Raised { plan: LogicalPlan::SubqueryAlias(plan), keys, left_subquery: true, ..raised })
            }
            LogicalPlan::Projection(projection) => {
                let Some(raised) = Self::from(&projection.input)? else { return Ok(None) };
                let mut exprs = projection.expr.clone();
                let mut places = vec![];
                for key in &raised.keys {
                    let known = exprs.iter().position(|expr| expr.clone().unalias() == key.expr);
                    places.push(known.unwrap_or_else(|| {
                        exprs.push(key.expr.clone().alias(format!("{KEY}{}", exprs.len())));
                        exprs.len() - 1
                    }));
                }
                let plan = Projection::try_new(exprs, Arc::new(raised.plan))?;
                let columns = plan.schema.columns();
                let keys = raised.keys.into_iter().zip(places);
                let keys = keys.map(|(key, at)| SortExpr { expr: Expr::Column(columns[at].clone()), ..key }).collect();
                Some(Raised { plan: LogicalPlan::Projection(plan), keys, ..raised })
            }
            _ => None,
        })
    }

    /// Returns the plan with the sort on top, projected to the columns of `replaced`.
    fn sorted(self, replaced: &LogicalPlan) -> Result<LogicalPlan> {
        let added = self.plan.schema().fields().len() > replaced.schema().fields().len();
        let sorted = LogicalPlan::Sort(Sort { expr: self.keys, input: Arc::new(self.plan), fetch: None });
        if !added {
            return Ok(sorted);
        }
        let columns = replaced.schema().columns().into_iter().map(Expr::Column);
        LogicalPlanBuilder::from(sorted).project(columns)?.build()
    }

    /// Rebuilds `window` over the plan, adding the sort keys to the functions that depend on input order.
    fn windowed(self, window: Window) -> Result<LogicalPlan> {
        let names = window.schema.columns();
        let told = window.window_expr.into_iter().map(|expr| {
            expr.transform(|expr| {
                Ok(match expr {
                    expr if !follows_order(&expr) => Transformed::no(expr),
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
        let told = told.collect::<Result<Vec<_>>>()?;
        let width = window.input.schema().fields().len();
        let made = Window::try_new(told, Arc::new(self.plan))?;
        let all = made.schema.columns();
        // The subquery's columns come first and the window functions last. Any added sort keys are in between.
        let functions = all.len() - (names.len() - width);
        let kept = all[..width].iter().chain(&all[functions..]).cloned().zip(names);
        let columns = kept.map(|(made, name)| called(made, name)).collect::<Vec<_>>();
        LogicalPlanBuilder::from(LogicalPlan::Window(made)).project(columns)?.build()
    }

    /// Rebuilds `aggregate` over the plan, adding the sort keys to the order-sensitive functions.
    fn aggregated(self, aggregate: Aggregate) -> Result<LogicalPlan> {
        let names = aggregate.schema.columns();
        let told = aggregate.aggr_expr.into_iter().map(|expr| {
            expr.transform(|expr| {
                Ok(match expr {
                    expr if !shows_order(&expr) => Transformed::no(expr),
                    Expr::AggregateFunction(mut function) => {
                        function.params.order_by = self.keys.clone();
                        Transformed::yes(Expr::AggregateFunction(function))
                    }
                    expr => Transformed::no(expr),
                })
            })
            .data()
        });
        let told = told.collect::<Result<Vec<_>>>()?;
        let made = Aggregate::try_new(Arc::new(self.plan), aggregate.group_expr, told)?;
        // ORDER BY is part of an aggregate's column name, so restore the original names.
        let columns = made.schema.columns().into_iter().zip(names);
        let columns = columns.map(|(made, name)| called(made, name)).collect::<Vec<_>>();
        LogicalPlanBuilder::from(LogicalPlan::Aggregate(made)).project(columns)?.build()
    }
}

/// Aliases a column to the name of the column that it replaces.
fn called(made: Column, name: Column) -> Expr {
    if made == name { Expr::Column(made) } else { Expr::Column(made).alias_qualified(name.relation, name.name) }
}

/// Renames the columns in sort keys.
fn renamed(keys: Vec<SortExpr>, name: impl Fn(&Column) -> Result<Column>) -> Result<Vec<SortExpr>> {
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

//! Executes a site query from another node against this node's replicas.
//!
//! Invariant: the rebuilt plan is equivalent to the plan from which [`super::sites`] created the query. All nodes use
//! the same rules and functions, so the result is the same as the requesting node would have computed.

use super::error::{external, map_error};
use super::estimates::{Estimates, put_build_sides_first};
use super::kernels::{MAX, MIN, SUM, checked_arithmetic, numeric};
use super::rules;
use super::sites::ReplicaTable;
use super::workspace::Workspace;
use crate::rows;
use atoll_model::Error;
use atoll_ports::counters::Subject;
use atoll_ports::query::{
    Aggregate, Arithmetic, Comparison, SiteExpr, SiteQuery, SortKey, Source, SourceJoin, WindowFunction,
};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use datafusion_common::{Column, JoinType, Result, TableReference};
use datafusion_expr::expr::{AggregateFunction, Sort as SortExpr, WindowFunction as WindowCall};
use datafusion_expr::{
    AggregateUDF, Case, Expr, ExprFunctionExt, Like, LogicalPlan, LogicalPlanBuilder, Operator, Sort, WindowFrame,
    WindowFunctionDefinition, binary_expr, cast, lit,
};
use datafusion_functions_aggregate::{bool_and_or, count};
use datafusion_functions_window::expr_fn::{dense_rank, rank, row_number};
use datafusion_optimizer::{Analyzer, Optimizer, OptimizerConfig};
use std::sync::Arc;

impl Workspace {
    /// Starts executing a query over the replicas that `branch` reads. The branch must not write until the result
    /// has been read, because scans start on demand. `site` describes the replicas for planning.
    ///
    /// # Errors
    /// Returns planning errors and errors from the replicas' site.
    pub fn execute_site_query(
        &self,
        branch: &Arc<dyn Branch>,
        query: &SiteQuery,
        site: Option<&dyn Site>,
    ) -> atoll_model::Result<BatchStream> {
        let plan = plan(branch, query, site).and_then(|plan| self.optimize_site_query(plan)).map_err(map_error)?;
        let plan = put_build_sides_first(plan, &Estimates::default()).map_err(map_error)?;
        let plan = self.create_physical_plan(&plan)?;
        self.start(plan, Subject::DatabaseOf(query.sources[0].replica.table.name.schema()))
    }

    fn optimize_site_query(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let context = &*self.optimizer_context;
        // Unlike a lowered plan, this one lacks the casts that its operators need.
        let plan = Analyzer::new().execute_and_check(plan, &context.options(), |_, _| {})?;
        Optimizer::with_rules(rules::for_site_queries()).optimize(plan, context, |_, _| {})
    }
}

fn plan(branch: &Arc<dyn Branch>, query: &SiteQuery, site: Option<&dyn Site>) -> Result<LogicalPlan> {
    let mut translator = ExprTranslator { sources: &query.sources, computed: vec![] };
    let mut joined: Option<LogicalPlanBuilder> = None;
    for (index, source) in query.sources.iter().enumerate() {
        let replicas = Arc::new(ReplicaTable::new(branch, source, site));
        let scan = LogicalPlanBuilder::scan(source_name(index), replicas, None)?;
        joined = Some(match (joined, &source.join) {
            (None, _) => scan,
            (Some(left_input), SourceJoin::First) => left_input.cross_join(scan.build()?)?,
            (Some(left_input), SourceJoin::Inner(on)) => {
                left_input.join_on(scan.build()?, JoinType::Inner, translator.translate_all(on)?)?
            }
            (Some(left_input), SourceJoin::Left(on)) => {
                left_input.join_on(scan.build()?, JoinType::Left, translator.translate_all(on)?)?
            }
        });
    }
    let mut plan = joined.ok_or_else(|| external(Error::internal("site query has no source table")))?;
    plan = filtered(plan, translator.translate_all(&query.filter)?)?;
    if let Some(keys) = &query.group {
        let values = collect_matching(query, |e| matches!(e, SiteExpr::Aggregate { .. }));
        let groups = translator.translate_aliased("group", keys)?;
        let mut aggregates = translator.translate_aliased("value", &values)?;
        if groups.is_empty() && aggregates.is_empty() {
            aggregates.push(count::count(lit(1)));
        }
        plan = plan.aggregate(groups, aggregates)?;
        translator.mark_computed("group", keys);
        translator.mark_computed("value", &values);
        plan = filtered(plan, translator.translate_all(&query.having)?)?;
    }
    let windows = collect_matching(query, |e| matches!(e, SiteExpr::Window { .. }));
    // Add one node per function, because DataFusion assumes that all window functions in a node use the same ordering.
    for window in translator.translate_aliased("window", &windows)? {
        plan = plan.window([window])?;
    }
    translator.mark_computed("window", &windows);
    if !query.order.is_empty() {
        // Bypass the builder, which misresolves a sort key as a column if the same expression also appears in a
        // condition.
        let sort = Sort { expr: translator.order(&query.order)?, input: Arc::new(plan.build()?), fetch: None };
        plan = LogicalPlanBuilder::from(LogicalPlan::Sort(sort));
    }
    if query.offset > 0 || query.limit.is_some() {
        let rows = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
        plan = plan.limit(rows(query.offset), query.limit.map(rows))?;
    }
    let outputs = query.outputs.iter().map(|output| Ok(translator.expr(&output.expr)?.alias(&output.name)));
    let mut outputs = outputs.collect::<Result<Vec<_>>>()?;
    if outputs.is_empty() {
        // Only the row count matters, so the value is never read.
        outputs.push(lit(true).alias("row"));
    }
    plan.project(outputs)?.build()
}

fn filtered(plan: LogicalPlanBuilder, conditions: Vec<Expr>) -> Result<LogicalPlanBuilder> {
    match conditions.into_iter().reduce(Expr::and) {
        Some(condition) => plan.filter(condition),
        None => Ok(plan),
    }
}

/// Collects the distinct matching subexpressions from the query's outputs, HAVING and ORDER BY.
fn collect_matching(query: &SiteQuery, is_match: fn(&SiteExpr) -> bool) -> Vec<SiteExpr> {
    fn visit(expr: &SiteExpr, is_match: fn(&SiteExpr) -> bool, matches: &mut Vec<SiteExpr>) {
        if !is_match(expr) {
            expr.children().into_iter().for_each(|part| visit(part, is_match, matches));
        } else if !matches.contains(expr) {
            matches.push(expr.clone());
        }
    }
    let mut matches = vec![];
    let order = query.order.iter().map(|key| &key.expr);
    let exprs = query.outputs.iter().map(|output| &output.expr).chain(&query.having).chain(order);
    exprs.for_each(|expr| visit(expr, is_match, &mut matches));
    matches
}

fn source_name(index: usize) -> TableReference {
    TableReference::bare(format!("s{index}"))
}

/// Translates site query expressions into expressions over the plan built so far.
struct ExprTranslator<'a> {
    sources: &'a [Source],
    /// Expressions that the plan has already computed, each with its output column.
    computed: Vec<(SiteExpr, Expr)>,
}

impl ExprTranslator<'_> {
    fn translate_aliased(&self, prefix: &str, exprs: &[SiteExpr]) -> Result<Vec<Expr>> {
        exprs.iter().enumerate().map(|(index, expr)| Ok(self.expr(expr)?.alias(format!("{prefix} {index}")))).collect()
    }

    /// Records that the plan now computes the expressions returned by [`ExprTranslator::translate_aliased`].
    fn mark_computed(&mut self, prefix: &str, exprs: &[SiteExpr]) {
        let column = |index: usize| Expr::Column(Column::new_unqualified(format!("{prefix} {index}")));
        self.computed.extend(exprs.iter().enumerate().map(|(index, expr)| (expr.clone(), column(index))));
    }

    fn translate_all(&self, exprs: &[SiteExpr]) -> Result<Vec<Expr>> {
        exprs.iter().map(|expr| self.expr(expr)).collect()
    }

    fn order(&self, keys: &[SortKey]) -> Result<Vec<SortExpr>> {
        keys.iter().map(|key| Ok(self.expr(&key.expr)?.sort(!key.descending, key.nulls_first))).collect()
    }

    fn expr(&self, expr: &SiteExpr) -> Result<Expr> {
        if let Some((_, cached)) = self.computed.iter().find(|(cached, _)| cached == expr) {
            return Ok(cached.clone());
        }
        Ok(match expr {
            SiteExpr::Column { source, position, .. } => {
                let column = self.sources.get(*source).and_then(|s| s.replica.table.columns.get(*position));
                let column =
                    column.ok_or_else(|| external(Error::internal("site query references an unknown column")))?;
                Expr::Column(Column::new(Some(source_name(*source)), &column.name))
            }
            SiteExpr::Value(ty, value) => Expr::Literal(rows::to_scalar(ty, value).map_err(external)?, None),
            SiteExpr::Compare(op, left, right) => {
                binary_expr(self.operand(left)?, comparison(*op), self.operand(right)?)
            }
            SiteExpr::And(parts) => {
                self.translate_all(parts)?.into_iter().reduce(Expr::and).unwrap_or_else(|| lit(true))
            }
            SiteExpr::Or(parts) => {
                self.translate_all(parts)?.into_iter().reduce(Expr::or).unwrap_or_else(|| lit(false))
            }
            SiteExpr::Not(inner) => Expr::Not(Box::new(self.expr(inner)?)),
            SiteExpr::IsNull(inner) => self.expr(inner)?.is_null(),
            SiteExpr::In(value, list) => {
                self.operand(value)?.in_list(list.iter().map(|item| self.operand(item)).collect::<Result<_>>()?, false)
            }
            SiteExpr::Like(value, pattern) => {
                let value = Box::new(self.expr(value)?);
                let pattern = Box::new(self.expr(pattern)?);
                Expr::Like(Like::new(false, value, pattern, None, false))
            }
            SiteExpr::Arithmetic(op, left, right, ty) => {
                let operator = match op {
                    Arithmetic::Add => Operator::Plus,
                    Arithmetic::Subtract => Operator::Minus,
                    Arithmetic::Multiply => Operator::Multiply,
                };
                let operation = if ty.arrow().is_integer() { checked_arithmetic } else { binary_expr };
                operation(self.expr(left)?, operator, self.expr(right)?)
            }
            SiteExpr::Case { branches, otherwise, .. } => {
                let branches = branches.iter().map(|(when, then)| {
                    let when = self.expr(when)?;
                    let then = self.expr(then)?;
                    Ok((Box::new(when), Box::new(then)))
                });
                let otherwise = otherwise.as_deref().map(|e| self.expr(e).map(Box::new)).transpose()?;
                Expr::Case(Case::new(None, branches.collect::<Result<_>>()?, otherwise))
            }
            SiteExpr::Coalesce(parts, _) => {
                let mut values = self.translate_all(parts)?;
                let last = values.pop().unwrap_or_default();
                let branch = |value: Expr| (Box::new(value.clone().is_not_null()), Box::new(value));
                if values.is_empty() {
                    last
                } else {
                    Expr::Case(Case::new(None, values.into_iter().map(branch).collect(), Some(Box::new(last))))
                }
            }
            SiteExpr::Widen(inner, ty) => cast(self.expr(inner)?, ty.arrow()),
            SiteExpr::Aggregate { function, argument, distinct, ty } => {
                let exact = numeric::aggregate(*function).filter(|_| numeric::is_exact(ty));
                let function = exact.cloned().unwrap_or_else(|| aggregate(*function));
                let argument = self.argument(argument.as_deref())?;
                let call = AggregateFunction::new_udf(function, argument, *distinct, None, vec![], None);
                Expr::AggregateFunction(call)
            }
            SiteExpr::Window { function, partition, order, .. } => {
                let call = match function {
                    WindowFunction::RowNumber => row_number(),
                    WindowFunction::Rank => rank(),
                    WindowFunction::DenseRank => dense_rank(),
                    WindowFunction::Aggregate(function, argument) => {
                        let function = WindowFunctionDefinition::AggregateUDF(aggregate(*function));
                        Expr::from(WindowCall::new(function, self.argument(argument.as_deref())?))
                    }
                };
                // SQL's default frame: all rows without ORDER BY, otherwise up to the current row's last peer.
                let frame = WindowFrame::new((!order.is_empty()).then_some(false));
                call.partition_by(self.translate_all(partition)?)
                    .order_by(self.order(order)?)
                    .window_frame(frame)
                    .build()?
            }
        })
    }

    /// Translates an operand of a comparison.
    fn operand(&self, expr: &SiteExpr) -> Result<Expr> {
        self.expr(expr).map(|value| if numeric::is_exact(&expr.ty()) { numeric::key(value) } else { value })
    }

    fn argument(&self, argument: Option<&SiteExpr>) -> Result<Vec<Expr>> {
        Ok(vec![argument.map_or_else(|| Ok(lit(1i64)), |argument| self.expr(argument))?])
    }
}

fn aggregate(function: Aggregate) -> Arc<AggregateUDF> {
    match function {
        Aggregate::Count => count::count_udaf(),
        Aggregate::Sum => SUM.clone(),
        Aggregate::Min => MIN.clone(),
        Aggregate::Max => MAX.clone(),
        Aggregate::Every => bool_and_or::bool_and_udaf(),
        Aggregate::Any => bool_and_or::bool_or_udaf(),
    }
}

fn comparison(op: Comparison) -> Operator {
    match op {
        Comparison::Equal => Operator::Eq,
        Comparison::NotEqual => Operator::NotEq,
        Comparison::Less => Operator::Lt,
        Comparison::LessOrEqual => Operator::LtEq,
        Comparison::Greater => Operator::Gt,
        Comparison::GreaterOrEqual => Operator::GtEq,
    }
}

//! Converts part of a localized plan into a single query for one site.
//!
//! Invariant: the query returns the plan's rows, with one column for each column of the plan, in the same order.

use super::expr::{Reason, Scope, compare, is_key};
use crate::read::numeric;
use crate::read::table::table_of;
use atoll_model::{SiteId, SqlType};
use atoll_ports::query::{Comparison, Output, SiteExpr, SiteQuery, SortKey, Source, SourceJoin, WindowFunction};
use atoll_ports::site::Replica;
use datafusion_common::{DFSchema, NullEquality};
use datafusion_expr::expr::Sort as SortExpr;
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{Aggregate, Expr, Filter, Join, JoinType, LogicalPlan, TableScan, Window};

/// A site query under construction.
#[derive(Clone)]
pub(super) struct QueryBlock {
    /// The site that runs the query.
    pub(super) site: SiteId,
    query: SiteQuery,
    /// The expression for each column of the plan.
    columns: Vec<SiteExpr>,
}

impl QueryBlock {
    /// Converts a plan into a query block.
    ///
    /// # Errors
    /// Returns the reason why the plan cannot be pushed down.
    pub(super) fn from_plan(plan: &LogicalPlan) -> Result<QueryBlock, Reason> {
        match plan {
            LogicalPlan::TableScan(scan) => Self::scan(scan),
            LogicalPlan::SubqueryAlias(alias) => Self::from_plan(&alias.input),
            LogicalPlan::Filter(filter) => Self::from_plan(&filter.input)?.filter(filter),
            LogicalPlan::Projection(projection) => {
                let input_block = Self::from_plan(&projection.input)?;
                let scope = Scope { schema: projection.input.schema(), columns: &input_block.columns };
                let columns = projection.expr.iter().map(|e| scope.expr(e)).collect::<Result<Vec<_>, _>>()?;
                Ok(QueryBlock { columns, ..input_block })
            }
            LogicalPlan::Aggregate(aggregate) => Self::from_plan(&aggregate.input)?.aggregate(aggregate),
            LogicalPlan::Window(window) => Self::from_plan(&window.input)?.window(window),
            LogicalPlan::Join(join) => Self::from_join(join),
            other => {
                Err(format!("{} operator", other.display().to_string().split([':', ' ']).next().unwrap_or("unknown")))
            }
        }
    }

    fn scan(scan: &TableScan) -> Result<QueryBlock, Reason> {
        let table = table_of(scan).ok_or("scan of a system table")?;
        let (fragments, site) = table.site_fragments().ok_or("scan of fragments on several sites or on this node")?;
        let columns = match &scan.projection {
            Some(projection) => projection.clone(),
            None => (0..table.table.columns.len()).collect(),
        };
        let mut ids = fragments.iter().map(|fragment_index| table.table.fragments[*fragment_index].id);
        let fragment = ids.next().ok_or("scan without fragments")?;
        let replica = Replica::new(site, fragment, table.table.clone());
        let column =
            |position: usize| SiteExpr::Column { source: 0, position, ty: table.table.columns[position].ty.clone() };
        Ok(QueryBlock {
            site,
            columns: columns.into_iter().map(column).collect(),
            query: SiteQuery {
                sources: vec![Source { replica, extra_fragments: ids.collect(), join: SourceJoin::First }],
                filter: vec![],
                group: None,
                having: vec![],
                outputs: vec![],
                order: vec![],
                offset: 0,
                limit: None,
                batch_size: 0,
            },
        })
    }

    fn is_grouped(&self) -> bool {
        self.query.group.is_some()
    }

    /// Returns true if a column contains a window function, whose value would change if rows were removed.
    fn has_window_function(&self) -> bool {
        self.columns.iter().any(SiteExpr::has_window)
    }

    fn filter(mut self, filter: &Filter) -> Result<QueryBlock, Reason> {
        for condition in split_conjunction(&filter.predicate) {
            self.add_condition(filter.input.schema(), condition)?;
        }
        Ok(self)
    }

    /// Adds a WHERE or HAVING condition.
    ///
    /// # Errors
    /// Returns the reason why the site cannot evaluate the condition. The block is then unchanged.
    pub(super) fn add_condition(&mut self, schema: &DFSchema, condition: &Expr) -> Result<(), Reason> {
        if self.has_window_function() {
            return Err("filter on the result of a window function".into());
        }
        let condition = Scope { schema, columns: &self.columns }.expr(condition)?;
        let grouped = self.is_grouped();
        if grouped { &mut self.query.having } else { &mut self.query.filter }.push(condition);
        Ok(())
    }

    fn aggregate(mut self, aggregate: &Aggregate) -> Result<QueryBlock, Reason> {
        let scope = Scope { schema: aggregate.input.schema(), columns: &self.columns };
        let groups = aggregate.group_expr.iter().map(|e| scope.expr(e)).collect::<Result<Vec<_>, _>>()?;
        let values = aggregate.aggr_expr.iter().map(|e| scope.aggregate(e)).collect::<Result<Vec<_>, _>>()?;
        if self.is_grouped() || self.has_window_function() {
            return Err("aggregation over the result of an aggregate or window function".into());
        }
        for key in &groups {
            if !is_key(key) {
                return Err(format!("grouping by a value of type {}", key.ty()));
            }
        }
        self.columns = groups.iter().cloned().chain(values).collect();
        self.query.group = Some(groups);
        Ok(self)
    }

    fn window(mut self, window: &Window) -> Result<QueryBlock, Reason> {
        if self.is_grouped() {
            return Err("window function over the result of an aggregate".into());
        }
        let scope = Scope { schema: window.input.schema(), columns: &self.columns };
        let values = window.window_expr.iter().map(|e| scope.window(e)).collect::<Result<Vec<_>, _>>()?;
        for value in &values {
            if value.children().into_iter().any(SiteExpr::has_window) {
                return Err("nested window functions".into());
            }
        }
        self.columns.extend(values);
        Ok(self)
    }

    /// Converts a join. A right join becomes a left one. An inner join begins with the input that has more tables, so
    /// that the sources are in the order in which the plan joins them.
    fn from_join(join: &Join) -> Result<QueryBlock, Reason> {
        let left = Self::from_plan(&join.left)?;
        let right = Self::from_plan(&join.right)?;
        let join_type = match join.join_type {
            JoinType::Right => JoinType::Left,
            JoinType::Inner if right.query.sources.len() > left.query.sources.len() => JoinType::Inner,
            _ => return left.join(right, join),
        };
        let on = join.on.iter().map(|(left, right)| (right.clone(), left.clone())).collect();
        let swapped = Join { left: join.right.clone(), right: join.left.clone(), on, join_type, ..join.clone() };
        let mut block = right.join(left, &swapped)?;
        block.columns.rotate_left(swapped.left.schema().fields().len());
        Ok(block)
    }

    fn join(mut self, right: QueryBlock, join: &Join) -> Result<QueryBlock, Reason> {
        if self.site != right.site {
            return Err("join across sites".into());
        }
        if self.is_grouped() || right.is_grouped() {
            return Err("join with the result of an aggregate".into());
        }
        if self.has_window_function() || right.has_window_function() {
            return Err("join with the result of a window function".into());
        }
        if join.null_equality != NullEquality::NullEqualsNothing {
            return Err("join that treats NULLs as equal".into());
        }
        let shift = self.query.sources.len();
        let shifted = |e: &SiteExpr| shift_sources(e, shift);
        let right_columns: Vec<SiteExpr> = right.columns.iter().map(shifted).collect();
        let mut on = vec![];
        for (l, r) in &join.on {
            let l = Scope { schema: join.left.schema(), columns: &self.columns }.expr(l)?;
            let r = Scope { schema: join.right.schema(), columns: &right_columns }.expr(r)?;
            on.push(compare(Comparison::Equal, l, r)?);
        }
        let columns: Vec<SiteExpr> = self.columns.iter().cloned().chain(right_columns).collect();
        if let Some(filter) = &join.filter {
            let schema = join.left.schema().join(join.right.schema()).map_err(|e| e.to_string())?;
            on.push(Scope { schema: &schema, columns: &columns }.expr(filter)?);
        }
        let first = match join.join_type {
            JoinType::Inner => {
                self.query.filter.extend(right.query.filter.iter().map(shifted));
                if right.query.sources.len() == 1 {
                    SourceJoin::Inner(on)
                } else {
                    // The conditions may reference any of the right side's sources, so they cannot be attached to the
                    // first one.
                    self.query.filter.extend(on);
                    SourceJoin::Inner(vec![])
                }
            }
            JoinType::Left => {
                let has_only_plain_columns =
                    columns[self.columns.len()..].iter().all(|c| matches!(c, SiteExpr::Column { .. }));
                if right.query.sources.len() > 1 || !has_only_plain_columns {
                    return Err("outer join whose nullable side is not a plain table".into());
                }
                on.extend(right.query.filter.iter().map(shifted));
                SourceJoin::Left(on)
            }
            other => return Err(format!("{other} join")),
        };
        let mut first = Some(first);
        for source in right.query.sources {
            let join = match source.join {
                SourceJoin::First => first.take().unwrap_or(SourceJoin::First),
                SourceJoin::Inner(on) => SourceJoin::Inner(on.iter().map(shifted).collect()),
                SourceJoin::Left(on) => SourceJoin::Left(on.iter().map(shifted).collect()),
            };
            self.query.sources.push(Source { join, ..source });
        }
        self.columns = columns;
        Ok(self)
    }

    /// Sets the query's ORDER BY and LIMIT.
    ///
    /// # Errors
    /// Returns the reason why the site cannot sort. The block is then unchanged.
    pub(super) fn sort(&mut self, schema: &DFSchema, keys: &[SortExpr], fetch: Option<usize>) -> Result<(), Reason> {
        self.query.order = Scope { schema, columns: &self.columns }.order(keys)?;
        self.query.limit = fetch.map(|n| n as u64);
        Ok(())
    }

    /// Limits the number of result rows.
    pub(super) fn limit(&mut self, rows: usize) {
        let rows = rows as u64;
        self.query.limit = Some(self.query.limit.map_or(rows, |limit| limit.min(rows)));
    }

    /// Returns the inputs for row estimation: the sources, whether there is a filter, the limit, and the grouping keys.
    pub(super) fn estimation_inputs(&self) -> (&[Source], bool, Option<u64>, &Option<Vec<SiteExpr>>) {
        (&self.query.sources, !self.query.filter.is_empty(), self.query.limit, &self.query.group)
    }

    /// Returns the output column, `descending` and `nulls_first` for each sort key. Returns `None` if a key is not an
    /// output column.
    pub(super) fn order_columns(&self) -> Option<Vec<(usize, bool, bool)>> {
        let column = |key: &SortKey| {
            let column_index = self.columns.iter().position(|c| *c == key.expr)?;
            Some((column_index, key.descending, key.nulls_first))
        };
        self.query.order.iter().map(column).collect()
    }

    /// Builds the complete query.
    ///
    /// # Errors
    /// Returns a `Reason` if a column's type cannot be determined.
    pub(super) fn finish(mut self, schema: &DFSchema) -> Result<SiteQuery, Reason> {
        for (column_index, (expr, field)) in self.columns.into_iter().zip(schema.fields()).enumerate() {
            let ty = match &expr {
                _ if numeric::is_exact(&expr.ty()) => Some(expr.ty())
                    .filter(|ty| ty.arrow() == *field.data_type())
                    .ok_or("comparison key of a numeric")?,
                SiteExpr::Column { ty, .. } => ty.clone(),
                _ => SqlType::of_field(field).ok_or_else(|| format!("value of type {}", field.data_type()))?,
            };
            self.query.outputs.push(Output { expr, name: format!("c{column_index}"), ty, nullable: true });
        }
        Ok(self.query)
    }
}

/// Adds `shift` to the source indexes in an expression, for sources that are appended after others.
fn shift_sources(expr: &SiteExpr, shift: usize) -> SiteExpr {
    let shift_boxed = |e: &SiteExpr| Box::new(shift_sources(e, shift));
    let shift_all = |list: &[SiteExpr]| list.iter().map(|e| shift_sources(e, shift)).collect::<Vec<_>>();
    match expr {
        SiteExpr::Column { source, position, ty } => {
            SiteExpr::Column { source: source + shift, position: *position, ty: ty.clone() }
        }
        SiteExpr::Value(..) => expr.clone(),
        SiteExpr::Compare(op, a, b) => SiteExpr::Compare(*op, shift_boxed(a), shift_boxed(b)),
        SiteExpr::And(list) => SiteExpr::And(shift_all(list)),
        SiteExpr::Or(list) => SiteExpr::Or(shift_all(list)),
        SiteExpr::Not(e) => SiteExpr::Not(shift_boxed(e)),
        SiteExpr::IsNull(e) => SiteExpr::IsNull(shift_boxed(e)),
        SiteExpr::In(e, list) => SiteExpr::In(shift_boxed(e), shift_all(list)),
        SiteExpr::Like(a, b) => SiteExpr::Like(shift_boxed(a), shift_boxed(b)),
        SiteExpr::Arithmetic(op, a, b, ty) => SiteExpr::Arithmetic(*op, shift_boxed(a), shift_boxed(b), ty.clone()),
        SiteExpr::Case { branches, otherwise, ty } => SiteExpr::Case {
            branches: branches.iter().map(|(a, b)| (shift_sources(a, shift), shift_sources(b, shift))).collect(),
            otherwise: otherwise.as_deref().map(shift_boxed),
            ty: ty.clone(),
        },
        SiteExpr::Coalesce(list, ty) => SiteExpr::Coalesce(shift_all(list), ty.clone()),
        SiteExpr::Widen(e, ty) => SiteExpr::Widen(shift_boxed(e), ty.clone()),
        SiteExpr::Aggregate { function, argument, distinct, ty } => SiteExpr::Aggregate {
            function: *function,
            argument: argument.as_deref().map(shift_boxed),
            distinct: *distinct,
            ty: ty.clone(),
        },
        SiteExpr::Window { function, partition, order, ty } => SiteExpr::Window {
            function: match function {
                WindowFunction::Aggregate(function, argument) => {
                    WindowFunction::Aggregate(*function, argument.as_deref().map(shift_boxed))
                }
                WindowFunction::RowNumber | WindowFunction::Rank | WindowFunction::DenseRank => function.clone(),
            },
            partition: shift_all(partition),
            order: order.iter().map(|key| SortKey { expr: shift_sources(&key.expr, shift), ..*key }).collect(),
            ty: ty.clone(),
        },
    }
}

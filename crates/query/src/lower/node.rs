//! A lowered relation, and the steps that extend it.
//!
//! Invariant: the values of a node are plain columns of its plan, so an outer join above it makes them NULL. A node
//! keeps all columns of its input, and the optimizer removes those that nothing reads.

use super::context::Context;
use super::expr::Scope;
use super::value::Value;
use atoll_sql::algebra::{self, ColumnId};
use datafusion::common::{Column, JoinConstraint, JoinType, NullEquality};
use datafusion::logical_expr::{Expr, Filter, Join, LogicalPlan, Projection, Sort, SortExpr};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Node {
    pub plan: Arc<LogicalPlan>,
    pub columns: HashMap<ColumnId, Value>,
    /// The order of the rows in the algebra. DataFusion keeps an order only directly below a limit and at the top of a
    /// plan, so the sort is added there.
    pub order: Vec<SortExpr>,
    /// The conditions of a subquery that read columns of the enclosing query. The join of the two applies them.
    pub correlation: Vec<algebra::Expr>,
}

impl Node {
    pub fn new(plan: LogicalPlan, columns: impl IntoIterator<Item = (ColumnId, Value)>) -> Node {
        Node { plan: Arc::new(plan), columns: columns.into_iter().collect(), order: vec![], correlation: vec![] }
    }

    pub fn scope<'a>(&'a self, cx: &'a Context<'_>) -> Scope<'a> {
        Scope::new(&self.columns, &cx.functions)
    }

    /// Returns true if the node has all columns that an expression reads.
    pub fn covers(&self, expr: &algebra::Expr) -> bool {
        !expr.reads(|column| !self.columns.contains_key(&column))
    }

    /// Returns the columns in an order that is the same for each execution.
    pub fn ordered_columns(&self) -> impl Iterator<Item = (ColumnId, Value)> + use<> {
        self.columns.clone().into_iter().collect::<BTreeMap<_, _>>().into_iter()
    }

    /// Adds a projection. `build` receives a function that turns an expression into a column of it.
    pub fn compute<T>(
        &mut self,
        cx: &mut Context<'_>,
        build: impl FnOnce(&mut dyn FnMut(Expr) -> Expr) -> T,
    ) -> Option<T> {
        let mut added = Vec::new();
        let result = build(&mut |expr| if matches!(expr, Expr::Column(_)) { expr } else { name(cx, expr, &mut added) });
        if !added.is_empty() {
            let kept = self.plan.schema().columns().into_iter().map(Expr::Column);
            self.plan = Arc::new(project(self.plan.clone(), kept.chain(added).collect())?);
        }
        Some(result)
    }

    /// Adds columns.
    pub fn define(&mut self, cx: &mut Context<'_>, values: Vec<(ColumnId, Value)>) -> Option<()> {
        let columns: Vec<_> =
            self.compute(cx, |column| values.into_iter().map(|(id, value)| (id, value.map(&mut *column))).collect())?;
        self.columns.extend(columns);
        Some(())
    }

    /// Returns columns that Arrow compares as SQL compares the values.
    pub fn keys(&mut self, cx: &mut Context<'_>, values: &[Value]) -> Option<Vec<Expr>> {
        let keys: Vec<Expr> = values.iter().map(|value| value.key(&cx.functions)).collect();
        self.compute(cx, |column| keys.into_iter().map(column).collect())
    }

    pub fn filter(&mut self, condition: Expr) -> Option<()> {
        self.plan = Arc::new(LogicalPlan::Filter(built(Filter::try_new(condition, self.plan.clone()))?));
        Some(())
    }

    /// Joins with `right`, on its correlation and further conditions. The rows keep their order.
    pub fn join(&mut self, cx: &Context<'_>, kind: JoinType, right: Node, on: Vec<algebra::Expr>) -> Option<()> {
        let mut columns = self.columns.clone();
        columns.extend(right.columns);
        let on = [right.correlation, on].concat();
        let scope = Scope::new(&columns, &cx.functions);
        let filter = if on.is_empty() { None } else { Some(scope.condition(&algebra::Expr::conjunction(on))?) };
        self.plan = Arc::new(LogicalPlan::Join(join(self.plan.clone(), kind, right.plan, filter)?));
        if !matches!(kind, JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark) {
            self.columns = columns;
        }
        Some(())
    }

    /// Sorts the plan in the node's order.
    pub fn sorted(mut self) -> Node {
        let has_order = |plan: &LogicalPlan| matches!(plan, LogicalPlan::Sort(sort) if sort.expr == self.order);
        let is_sorted = matches!(&*self.plan, LogicalPlan::Limit(limit) if has_order(&limit.input));
        if !self.order.is_empty() && !is_sorted {
            self.plan = Arc::new(LogicalPlan::Sort(Sort { expr: self.order.clone(), input: self.plan, fetch: None }));
        }
        self
    }
}

pub(super) fn join(left: Arc<LogicalPlan>, kind: JoinType, right: Arc<LogicalPlan>, on: Option<Expr>) -> Option<Join> {
    built(Join::try_new(left, right, vec![], on, kind, JoinConstraint::On, NullEquality::NullEqualsNothing, false))
}

pub(super) fn project(input: Arc<LogicalPlan>, exprs: Vec<Expr>) -> Option<LogicalPlan> {
    built(Projection::try_new(exprs, input)).map(LogicalPlan::Projection)
}

/// Adds an expression to the outputs of an operator, unless it is among them, and returns its column.
pub(super) fn name(cx: &mut Context<'_>, expr: Expr, outputs: &mut Vec<Expr>) -> Expr {
    let existing = outputs.iter().find_map(|output| match output {
        Expr::Alias(alias) if *alias.expr == expr => Some(alias.name.clone()),
        _ => None,
    });
    column(existing.unwrap_or_else(|| {
        let name = cx.new_name();
        outputs.push(expr.alias(&name));
        name
    }))
}

pub(super) fn column(name: String) -> Expr {
    Expr::Column(Column::new_unqualified(name))
}

/// Leaves an operator that DataFusion rejects to the row evaluator.
pub(super) fn built<T>(result: datafusion::common::Result<T>) -> Option<T> {
    result.inspect_err(|error| tracing::debug!(%error, "could not lower an operator")).ok()
}

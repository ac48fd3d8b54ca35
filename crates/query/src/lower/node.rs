//! A lowered relation, and the steps that extend it.
//!
//! Invariant: the values of a node are plain columns of its plan, so an outer join above it makes them NULL. A node
//! keeps all columns of its input, and the optimizer removes those that nothing reads.

use super::context::Context;
use super::expr::Scope;
use super::value::Value;
use crate::read::{RecordId, placement};
use atoll_sql::algebra::{self, ColumnId, JoinKind};
use atoll_sql::planner::{HashJoin, Pairing, PartEstimate};
use datafusion_common::{Column, JoinConstraint, JoinType, NullEquality};
use datafusion_expr::{Expr, Filter, Join, LogicalPlan, Projection, Sort, SortExpr};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The cost of copying a value without a fixed size, relative to that of others.
const VARIABLE_WIDTH: f64 = 4.0;

#[derive(Clone)]
pub(super) struct Node {
    pub plan: Arc<LogicalPlan>,
    pub columns: HashMap<ColumnId, Value>,
    /// The order of the rows in the algebra. DataFusion keeps an order only directly below a limit and at the top of a
    /// plan, so the sort is added there.
    pub order: Vec<SortExpr>,
    /// The conditions of a subquery that read columns of the enclosing query. The join of the two applies them.
    pub correlation: Vec<algebra::Expr>,
    /// The estimate of all rows, before the correlation.
    pub estimate: PartEstimate,
    /// The scan, join or aggregate above which the plan has only filters and projections.
    pub record: Option<RecordId>,
}

impl Node {
    pub fn new(
        plan: LogicalPlan,
        columns: impl IntoIterator<Item = (ColumnId, Value)>,
        estimate: PartEstimate,
    ) -> Node {
        let columns = columns.into_iter().collect();
        Node { plan: Arc::new(plan), columns, order: vec![], correlation: vec![], estimate, record: None }
    }

    /// Sets the estimate after a filter.
    pub fn set_filtered(&mut self, cx: &mut Context<'_>, estimate: PartEstimate) {
        self.estimate = estimate;
        if let Some(record) = self.record {
            cx.estimates.set_filtered(record, estimate);
        }
    }

    /// Like [`Node::set_filtered`], for a known number of rows.
    pub fn set_filtered_rows(&mut self, cx: &mut Context<'_>, rows: f64) {
        let mut estimate = self.estimate;
        estimate.rows = rows.max(1.0);
        self.set_filtered(cx, estimate);
    }

    /// Sets the estimate after an operator that the keys of a join cannot pass.
    pub fn set_computed(&mut self, rows: f64) {
        self.estimate = PartEstimate::computed(rows, self.estimate.cost);
        self.record = None;
    }

    /// Returns the estimate with the width and the place of the rows, on which the cost of a join depends.
    pub fn join_input(&self, cx: &Context<'_>) -> PartEstimate {
        let width = |value: &Value| if value.form().arrow().is_primitive() { 1.0 } else { VARIABLE_WIDTH };
        let place = cx.inputs.reads_remote_site.then(|| placement::place(&self.plan, cx.inputs.cluster)).flatten();
        let mut estimate = self.estimate;
        estimate.width = self.columns.values().map(width).sum();
        estimate.place = place.unwrap_or(estimate.place);
        estimate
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
    pub fn join(&mut self, cx: &mut Context<'_>, kind: JoinType, right: Node, on: Vec<algebra::Expr>) -> Option<()> {
        let plan = self.plan_join(cx, kind, &right, &on);
        self.join_as(cx, kind, right, on, plan)
    }

    /// Chooses the build side of a join that the planner has not ordered.
    pub fn plan_join(&self, cx: &Context<'_>, kind: JoinType, right: &Node, on: &[algebra::Expr]) -> HashJoin {
        let conditions: Vec<&algebra::Expr> = right.correlation.iter().chain(on).collect();
        let (kind, is_test) = match kind {
            JoinType::Inner => (JoinKind::Inner, false),
            JoinType::Left => (JoinKind::Left, false),
            JoinType::Right => (JoinKind::Right, false),
            JoinType::Full => (JoinKind::Full, false),
            JoinType::LeftSemi => (JoinKind::Inner, true),
            _ => (JoinKind::Left, true),
        };
        let planner = &cx.planner;
        let keys = planner.keys(&conditions, &|column| right.columns.contains_key(&column));
        let joined_rows = || planner.estimator.join_rows(kind, self.estimate.rows, right.estimate.rows, &conditions);
        let rows = if is_test { self.estimate.rows } else { joined_rows() };
        planner.join(self.join_input(cx), right.join_input(cx), Pairing { kind, is_test, keys, rows })
    }

    /// Like [`Node::join`], with a given build side and estimate.
    pub fn join_as(
        &mut self,
        cx: &mut Context<'_>,
        kind: JoinType,
        right: Node,
        on: Vec<algebra::Expr>,
        plan: HashJoin,
    ) -> Option<()> {
        let mut columns = self.columns.clone();
        columns.extend(right.columns.clone());
        let has_condition = !right.correlation.is_empty() || !on.is_empty();
        let on = algebra::Expr::conjunction([right.correlation.clone(), on].concat());
        let scope = Scope::new(&columns, &cx.functions);
        let filter = if has_condition { Some(scope.condition(&on)?) } else { None };
        let build = if plan.builds_right { &right } else { &*self };
        let is_built = |column: ColumnId| build.columns.contains_key(&column);
        let mut conditions = Vec::new();
        for condition in on.conjuncts().into_iter().filter(|own| !self.covers(own) && !right.covers(own)) {
            let matched_share = cx.planner.estimator.match_share(&[condition], &is_built, build.estimate.rows);
            conditions.push((scope.condition(condition)?, matched_share));
        }
        self.record = Some(cx.estimates.add_join(plan, [self.estimate.rows, right.estimate.rows], &conditions));
        self.estimate = plan.estimate;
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
pub(super) fn built<T>(result: datafusion_common::Result<T>) -> Option<T> {
    result.inspect_err(|error| tracing::debug!(%error, "could not lower an operator")).ok()
}

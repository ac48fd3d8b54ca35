//! Turns subqueries into joins.
//!
//! A subquery that decides whether a row is kept becomes a semijoin or an antijoin. Any other test becomes a mark
//! join. A value is grouped by the columns that its conditions equate with the enclosing query, and joined on them.
//!
//! Invariant: the join for a value returns each row of the enclosing query exactly once.

use super::aggregate::Grouping;
use super::context::Context;
use super::expr::Scope;
use super::node::{self, Node};
use super::primitive::Primitive;
use super::value::{Value, case};
use super::{aggregate, relation};
use atoll_sql::algebra::{
    self, AggregateCall, ColumnId, Executor, ExprKind, JoinKind, Relation, Subplan, Subquery, SubqueryKind, Test,
};
use datafusion_common::JoinType;
use datafusion_expr::{BinaryExpr, Expr, ExprSchemable, Join, LogicalPlan, Operator, lit};
use std::sync::Arc;

/// Returns the subquery of `[NOT] EXISTS`, ANY or ALL, and whether it is negated.
fn as_semijoin(condition: &algebra::Expr) -> Option<(&Subquery, bool)> {
    let (kind, negated) = match &condition.kind {
        ExprKind::Not(operand) => (&operand.kind, true),
        kind => (kind, false),
    };
    let ExprKind::Subquery(subquery) = kind else { return None };
    matches!(subquery.kind, SubqueryKind::Exists | SubqueryKind::Any | SubqueryKind::All).then_some((subquery, negated))
}

pub(super) fn is_semijoin(condition: &algebra::Expr) -> bool {
    as_semijoin(condition).is_some()
}

/// Keeps the rows for which a condition that satisfies [`is_semijoin`] is true.
pub(super) fn semijoin(cx: &mut Context<'_>, node: &mut Node, condition: &algebra::Expr) -> Option<()> {
    let (subquery, negated) = as_semijoin(condition).filter(|_| !condition.is_volatile())?;
    let rows = relation::lower(cx, rows_of(cx, subquery))?;
    let is_all = subquery.kind == SubqueryKind::All;
    // `x > ALL (…)` is `NOT (NOT x > ANY (…))`.
    let test = if is_all { subquery.value.clone().negated() } else { subquery.value.clone() };
    let kind = if negated == is_all { JoinType::LeftSemi } else { JoinType::LeftAnti };
    if subquery.kind == SubqueryKind::Exists {
        let on = if rows.correlation.is_empty() { vec![test] } else { vec![] };
        return node.join(cx, kind, rows, on);
    }
    let rows = extremes(cx, &rows, subquery).unwrap_or(rows);
    let (lowered, is_nullable) = lower_test(cx, node, &rows, &test)?;
    match lowered {
        _ if kind == JoinType::LeftSemi || !is_nullable => node.join(cx, kind, rows, vec![test]),
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right })
            if rows.correlation.is_empty() && left.any_column_refs() && right.any_column_refs() =>
        {
            let join = node::join(node.plan.clone(), kind, rows.plan, None)?;
            let join = Join { on: vec![(*left, *right)], null_aware: true, null_aware_value_keys: 1, ..join };
            node.plan = Arc::new(LogicalPlan::Join(join));
            node.set_computed(node.estimate.rows);
            Some(())
        }
        _ => node.join(cx, kind, rows, vec![test.test(Test::False).negated()]),
    }
}

/// Reduces the rows for `x < ANY (…)` and the like to those that can decide: the least or greatest value, and NULL.
fn extremes(cx: &mut Context<'_>, rows: &Node, subquery: &Subquery) -> Option<Node> {
    let ExprKind::Call(call) = &subquery.value.kind else { return None };
    let operator = call.comparison().filter(|operator| *operator != "=" && rows.correlation.is_empty())?;
    let inner = &call.arguments[1];
    let column = call.arguments[1].as_column()?;
    let name = if operator.starts_with('<') == (subquery.kind == SubqueryKind::Any) { "max" } else { "min" };
    let is_null = vec![(cx.new_column(), Value::boolean(rows.columns.get(&column)?.expr.clone().is_null()))];
    aggregate::group(
        cx,
        rows.clone(),
        Grouping { keys: is_null, groups: 2.0 },
        &[(column, aggregate::plain_call(name, vec![inner.clone()])?)],
        Vec::new(),
    )
}

/// Returns the relation of a subquery, without a LIMIT that makes no difference to EXISTS.
fn rows_of<'s>(cx: &Context<'_>, subquery: &'s Subquery) -> &'s Relation {
    match below_select_list(&subquery.relation).0 {
        Relation::Limit(input, limit)
            if subquery.kind == SubqueryKind::Exists
                && subquery.correlated
                && limit.offset.is_none()
                && limit.count.as_ref().and_then(|count| cx.count(count)) > Some(0) =>
        {
            input
        }
        _ => &subquery.relation,
    }
}

type SelectList = [(ColumnId, algebra::Expr)];

/// Returns the operator below the computed columns of a query, and those columns from the top down.
fn below_select_list(mut relation: &Relation) -> (&Relation, Vec<&SelectList>) {
    let mut lists = Vec::new();
    while let Relation::Project(input, _) | Relation::Map(input, _) = relation {
        if let Relation::Map(_, columns) = relation {
            lists.push(columns.as_slice());
        }
        relation = input;
    }
    (relation, lists)
}

/// Lowers the comparison of ANY or ALL, and returns whether it can be NULL.
fn lower_test(cx: &Context<'_>, node: &Node, rows: &Node, test: &algebra::Expr) -> Option<(Expr, bool)> {
    let mut columns = node.columns.clone();
    columns.extend(rows.columns.clone());
    let test = Scope::new(&columns, &cx.functions).condition(test)?;
    let both = node::join(node.plan.clone(), JoinType::Inner, rows.plan.clone(), None)?;
    let is_nullable = test.nullable(&*both.schema).ok()?;
    Some((test, is_nullable))
}

/// Joins a node with the subqueries of an expression, and replaces them with columns. If `is_condition`, the caller
/// treats NULL like false.
pub(super) fn replace_all(
    cx: &mut Context<'_>,
    node: &mut Node,
    expr: &mut algebra::Expr,
    is_condition: bool,
) -> Option<()> {
    if !expr.has_subquery() {
        return Some(());
    }
    if let ExprKind::Subquery(subquery) = &expr.kind {
        let value = (!expr.is_volatile() && cx.admit_subquery()).then(|| lower(cx, node, subquery, is_condition))??;
        let column = cx.new_column();
        *expr = algebra::Expr::column(column, expr.ty.clone());
        return node.define(cx, vec![(column, value)]);
    }
    let is_condition = is_condition && matches!(expr.kind, ExprKind::And(_) | ExprKind::Or(_));
    // A join would also compute the branches that no row reaches, which may fail.
    let eager_operands = match expr.kind {
        ExprKind::Case(..) | ExprKind::Coalesce(_) | ExprKind::Let(..) | ExprKind::MapArray(..) => 1,
        _ => usize::MAX,
    };
    let mut operands = Vec::new();
    expr.for_each_operand_mut(&mut |operand| operands.push(operand));
    cx.nested(|cx| {
        operands.into_iter().take(eager_operands).try_for_each(|operand| replace_all(cx, node, operand, is_condition))
    })
}

fn lower(cx: &mut Context<'_>, node: &mut Node, subquery: &Subquery, is_condition: bool) -> Option<Value> {
    match (subquery.kind, below_select_list(&subquery.relation)) {
        (SubqueryKind::Single, (Relation::Aggregate(input, aggregate), lists)) if aggregate.sets == [[0; 0]] => {
            let rows = relation::lower(cx, input)?;
            join_groups(cx, node, rows, &aggregate.calls, Vec::new())?;
            lists.into_iter().rev().try_for_each(|columns| relation::map(cx, node, columns))?;
            node.scope(cx).value(&subquery.value)
        }
        (SubqueryKind::Single, _) => {
            let rows = relation::lower(cx, &subquery.relation)?;
            let column = subquery.value.as_column()?;
            let carried = vec![(column, rows.columns.get(&column)?.clone())];
            let count = join_count(cx, node, rows, carried)?;
            let value = node.columns.get(&column)?.clone();
            Some(Value { expr: Primitive::OnlyRow.call(vec![count, value.expr.clone()]), ..value })
        }
        // Without correlation, the row evaluator stops at the first row.
        (SubqueryKind::Exists, _) if subquery.correlated => {
            let rows = relation::lower(cx, rows_of(cx, subquery))?;
            join_exists(cx, node, rows)
        }
        (SubqueryKind::Any, _) => {
            let rows = relation::lower(cx, &subquery.relation)?;
            let mut rows = extremes(cx, &rows, subquery).unwrap_or(rows);
            (is_condition || !lower_test(cx, node, &rows, &subquery.value)?.1).then_some(())?;
            rows.correlation.extend(subquery.value.conjuncts().into_iter().cloned());
            join_exists(cx, node, rows)
        }
        _ => None,
    }
}

/// Returns for each row of a node whether it has a correlated row.
fn join_exists(cx: &mut Context<'_>, node: &mut Node, mut rows: Node) -> Option<Value> {
    // The join's extra column takes the table name of the right input, unless that has none.
    let mut renamed = Vec::new();
    rows.columns =
        rows.ordered_columns().map(|(id, value)| (id, value.map(|own| node::name(cx, own, &mut renamed)))).collect();
    // DataFusion's projection pruning keeps the first column of the right input, and panics if there is none.
    if renamed.is_empty() {
        node::name(cx, lit(true), &mut renamed);
    }
    rows.plan = Arc::new(node::project(rows.plan, renamed)?);
    let mut outputs: Vec<Expr> = node.plan.schema().columns().into_iter().map(Expr::Column).collect();
    (!rows.correlation.is_empty()).then(|| node.join(cx, JoinType::LeftMark, rows, Vec::new()))??;
    let exists = node::name(cx, Expr::Column(node.plan.schema().columns().pop()?), &mut outputs);
    node.plan = Arc::new(node::project(node.plan.clone(), outputs)?);
    Some(Value::boolean(exists))
}

/// Gives each row of a node the number of its correlated rows, and the `carried` values of one of them.
fn join_count(cx: &mut Context<'_>, node: &mut Node, rows: Node, carried: Vec<(ColumnId, Value)>) -> Option<Expr> {
    let call = aggregate::plain_call("count", Vec::new())?;
    let column = cx.new_column();
    join_groups(cx, node, rows, &[(column, call)], carried)?;
    Some(node.columns.get(&column)?.expr.clone())
}

/// Gives each row of a node the aggregates over its correlated rows.
fn join_groups(
    cx: &mut Context<'_>,
    node: &mut Node,
    mut rows: Node,
    calls: &[(ColumnId, AggregateCall)],
    carried: Vec<(ColumnId, Value)>,
) -> Option<()> {
    let grouping = correlation_keys(cx, &mut rows)?;
    let on = std::mem::take(&mut rows.correlation);
    let groups = aggregate::group(cx, rows, grouping, calls, carried)?;
    if on.is_empty() {
        return node.join(cx, JoinType::Inner, groups, on);
    }
    let outer_rows = node.estimate.rows;
    node.join(cx, JoinType::Left, groups, on)?;
    node.set_filtered_rows(cx, outer_rows);
    let or_zero = |count: Expr| case(&[count.clone().is_null()], [lit(0_i64), count]);
    let counts = calls.iter().filter(|(_, call)| call.call.function.name == "count");
    let counts = counts.map(|(id, _)| (*id, node.columns[id].clone().map(or_zero))).collect();
    node.define(cx, counts)
}

/// Returns the values that a subquery equates with its enclosing query. New columns replace them in its conditions, and
/// the caller must define those. Returns `None` if another kind of condition reads both queries.
pub(super) fn correlation_keys(cx: &mut Context<'_>, rows: &mut Node) -> Option<Grouping> {
    let mut on = std::mem::take(&mut rows.correlation);
    let mut keys = Vec::new();
    let mut replaced = Vec::new();
    let reads_rows = |expr: &algebra::Expr| expr.reads(|column| rows.columns.contains_key(&column));
    for condition in on.iter_mut().filter(|condition| reads_rows(condition)) {
        let (left, _) = condition.as_equality().filter(|(left, right)| reads_rows(left) != reads_rows(right))?;
        let side = usize::from(!reads_rows(left));
        let ExprKind::Call(call) = &mut condition.kind else { return None };
        let key = &mut call.arguments[side];
        let column = cx.new_column();
        keys.push((column, rows.scope(cx).value(key)?));
        let copy = algebra::Expr::column(column, key.ty.clone());
        cx.planner.estimator.define_copy(column, key);
        replaced.push(std::mem::replace(key, copy));
    }
    rows.correlation = on;
    let groups = cx.planner.estimator.groups(&replaced.iter().collect::<Vec<_>>(), rows.estimate.rows);
    Some(Grouping { keys, groups })
}

/// Returns true if the planner would rather read each table of a correlated relation once than look its rows up.
pub(super) fn is_run_often(relation: &Subplan) -> bool {
    let mut subplans = vec![relation];
    for operator in relation.operators() {
        operator.for_each_subplan(&mut |input| subplans.push(input));
    }
    subplans.retain(|subplan| matches!(***subplan, Relation::Scan(_)));
    !subplans.is_empty() && subplans.iter().all(|scan| scan.estimate().executor == Executor::Batch)
}

/// Lowers a lateral join whose right input is one row of aggregates.
pub(super) fn lateral_aggregate(cx: &mut Context<'_>, join: &algebra::Join) -> Option<Node> {
    let mut relation = &*join.right;
    let mut above = Vec::new();
    while let Relation::Project(input, _) | Relation::Map(input, _) | Relation::Filter(input, _) = relation {
        above.push(relation);
        relation = input;
    }
    let Relation::Aggregate(input, aggregate) = relation else { return None };
    let always_matches =
        join.condition.conjuncts().is_empty() && !above.iter().any(|own| matches!(own, Relation::Filter(..)));
    (join.kind == JoinKind::Inner || (join.kind == JoinKind::Left && always_matches)).then_some(())?;
    (join.lateral && aggregate.sets == [[0; 0]] && is_run_often(input) && !join.right.is_volatile()).then_some(())?;
    let rows = relation::lower(cx, input)?;
    let mut node = relation::lower(cx, &join.left)?;
    join_groups(cx, &mut node, rows, &aggregate.calls, Vec::new())?;
    for operator in above.into_iter().rev() {
        match operator {
            Relation::Map(_, columns) => relation::map(cx, &mut node, columns)?,
            Relation::Filter(_, condition) => node = relation::filter(cx, node, &cx.fold(condition))?,
            _ => {}
        }
    }
    relation::filter(cx, node, &cx.fold(&join.condition))
}

//! Lowers the relational operators.
//!
//! Invariant: a correlated condition moves up only through operators that treat each row by itself, and through
//! a limit that has become a window over its keys.

use super::aggregate::Grouping;
use super::context::Context;
use super::node::{self, Node, built};
use super::unify;
use super::value::Value;
use super::{aggregate, joins, row_aggregate, set_function, source, subquery, window};
use crate::read::guards;
use atoll_sql::algebra::{self, ColumnId, CommonTableId, JoinKind, Relation, SetOperation, SetOperator, SortKey};
use atoll_sql::catalog::TypeId;
use atoll_sql::planner::{HashJoin, JoinGraph, PartEstimate};
use atoll_sql::types::Datum;
use datafusion_common::JoinType;
use datafusion_expr::{Limit, LogicalPlan, SortExpr, Union, lit};
use std::sync::Arc;

pub(super) fn lower(cx: &mut Context<'_>, relation: &Relation) -> Option<Node> {
    cx.nested(|cx| {
        let node = if source::is_streaming(relation) { None } else { operator(cx, relation) };
        node.or_else(|| source::evaluated(cx, relation))
    })
}

/// Lowers a relation that reads no column of an enclosing query.
pub(super) fn closed(cx: &mut Context<'_>, relation: &Relation) -> Option<Node> {
    lower(cx, relation).filter(|node| node.correlation.is_empty())
}

fn operator(cx: &mut Context<'_>, relation: &Relation) -> Option<Node> {
    match relation {
        Relation::Scan(scan) => source::scan(cx, scan),
        Relation::Project(input, _) | Relation::With(input, _) => lower(cx, input),
        Relation::Filter(..) | Relation::Join(_) if let Some(graph) = JoinGraph::of(&cx.planner, relation) => {
            joins::lower(cx, &graph)
        }
        Relation::Filter(input, condition) => lower(cx, input).and_then(|node| filter(cx, node, &cx.fold(condition))),
        Relation::Map(input, columns) => {
            let mut node = lower(cx, input)?;
            map(cx, &mut node, columns).map(|()| node)
        }
        Relation::Join(operator) if let Some((node, condition)) = set_function::lower(cx, operator) => {
            filter(cx, node, &cx.fold(&condition))
        }
        Relation::Join(operator) => subquery::lateral_aggregate(cx, operator).or_else(|| join(cx, operator)),
        Relation::Aggregate(input, operator) => aggregate::lower(cx, input, operator),
        Relation::Window(input, operator) => closed(cx, input).and_then(|node| window::lower(cx, node, operator)),
        Relation::Distinct(input, keys) => closed(cx, input).and_then(|node| aggregate::distinct(cx, node, keys)),
        Relation::Sort(input, keys) => {
            let mut node = lower(cx, input)?;
            // Rows with equal keys keep the order of the input.
            node.order = [sort_keys(cx, &mut node, keys)?, node.order].concat();
            Some(node)
        }
        Relation::Limit(input, operator) => limit(cx, input, operator),
        Relation::SetOperation(operation) => set_operation(cx, operation),
        Relation::CommonTableScan { id, columns, .. } => common_table(cx, *id, columns),
        Relation::Unit | Relation::Values { .. } | Relation::Functions { .. } | Relation::Recursion(_) => None,
        Relation::Lock(..) | Relation::Modify(..) => None,
    }
}

/// Lowers an expression over a node, which is joined with the expression's subqueries.
pub(super) fn value(cx: &mut Context<'_>, node: &mut Node, expr: &algebra::Expr) -> Option<Value> {
    let mut expr = cx.fold(expr);
    subquery::replace_all(cx, node, &mut expr, false)?;
    node.scope(cx).value(&expr)
}

pub(super) fn map(cx: &mut Context<'_>, node: &mut Node, columns: &[(ColumnId, algebra::Expr)]) -> Option<()> {
    let mut pending: Vec<(ColumnId, Value)> = Vec::new();
    for (column, expr) in columns {
        if expr.reads(|read| pending.iter().any(|(own, _)| *own == read)) {
            node.define(cx, std::mem::take(&mut pending))?;
        }
        pending.push((*column, value(cx, node, expr)?));
    }
    node.define(cx, pending)
}

pub(super) fn sort_keys(cx: &mut Context<'_>, node: &mut Node, keys: &[SortKey]) -> Option<Vec<SortExpr>> {
    let values = keys.iter().map(|key| value(cx, node, &key.expr)).collect::<Option<Vec<_>>>()?;
    let mut columns = node.keys(cx, &values)?;
    for (column, value) in columns.iter_mut().zip(values) {
        // Only a bare column can be sorted by an index or a site. `read::zeros` takes care of a stored -0.
        if value.form().is_ordered() && value.expr.try_as_col().is_some_and(|own| own.relation.is_some()) {
            *column = value.expr;
        }
    }
    let columns = columns.into_iter().zip(keys);
    Some(columns.map(|(column, key)| column.sort(!key.order.descending, key.order.nulls_first)).collect())
}

pub(super) fn filter(cx: &mut Context<'_>, mut node: Node, condition: &algebra::Expr) -> Option<Node> {
    let mut plain = Vec::new();
    let mut nested = Vec::new();
    let mut guarded = Vec::new();
    for condition in condition.conjuncts().into_iter().cloned() {
        if condition.has_subquery() {
            nested.push(condition);
        } else if !nested.is_empty() && node.scope(cx).condition(&condition).is_some_and(|own| guards::may_fail(&own)) {
            guarded.push(condition);
        } else {
            plain.push(condition);
        }
    }
    restrict(cx, &mut node, plain)?;
    for mut condition in nested {
        let rows = node.estimate.rows * cx.planner.estimator.selectivity(&[&condition]);
        if subquery::is_semijoin(&condition) {
            subquery::semijoin(cx, &mut node, &condition)?;
        } else {
            subquery::replace_all(cx, &mut node, &mut condition, true)?;
            restrict(cx, &mut node, vec![condition])?;
        }
        node.set_filtered_rows(cx, rows);
    }
    if !guarded.is_empty() {
        node.filter(guards::fence())?;
        restrict(cx, &mut node, guarded)?;
    }
    Some(node)
}

/// Applies conditions without subqueries. Those that read an enclosing query are left to the join with it.
fn restrict(cx: &mut Context<'_>, node: &mut Node, conditions: Vec<algebra::Expr>) -> Option<()> {
    let (own, correlated): (Vec<_>, Vec<_>) = conditions.into_iter().partition(|condition| node.covers(condition));
    node.correlation.extend(correlated);
    if own.is_empty() {
        return Some(());
    }
    let condition = algebra::Expr::conjunction(own);
    let estimate = cx.planner.filter(node.estimate, &[&condition]);
    node.set_filtered(cx, estimate);
    node.filter(node.scope(cx).condition(&condition)?)
}

fn join(cx: &mut Context<'_>, join: &algebra::Join) -> Option<Node> {
    let kind = match join.kind {
        _ if join.lateral && join.right.is_volatile() => return None,
        JoinKind::Inner => JoinType::Inner,
        JoinKind::Left => JoinType::Left,
        JoinKind::Right => JoinType::Right,
        JoinKind::Full => JoinType::Full,
    };
    let mut right = lower(cx, &join.right)?;
    let mut node = lower(cx, &join.left)?;
    let condition = cx.fold(&join.condition);
    if matches!(kind, JoinType::Right | JoinType::Full) {
        node.order.clear();
        (node.correlation.is_empty() && right.correlation.is_empty()).then_some(())?;
    }
    if join.lateral && join.right.operators().iter().any(|operator| matches!(operator, Relation::Limit(..))) {
        // Programs expect the first rows of each group together, and in their order.
        node.order.append(&mut right.order);
    }
    join_nodes(cx, kind, [node, right], condition, None)
}

/// Joins two nodes on a folded condition. `plan` is present if the planner has ordered the join.
pub(super) fn join_nodes(
    cx: &mut Context<'_>,
    kind: JoinType,
    [mut node, mut right]: [Node; 2],
    condition: algebra::Expr,
    plan: Option<HashJoin>,
) -> Option<Node> {
    // DataFusion takes an outer join without a condition for a cross join.
    let (own, rest) = if kind == JoinType::Inner {
        split_condition(&node, &mut right, &condition)
    } else {
        (vec![condition], vec![])
    };
    let plan = plan.unwrap_or_else(|| node.plan_join(cx, kind, &right, &own));
    node.join_as(cx, kind, right, own, plan)?;
    filter(cx, node, &algebra::Expr::conjunction(rest))
}

/// Returns the conjuncts that an inner join tests itself, and those that must follow it.
fn split_condition(
    node: &Node,
    right: &mut Node,
    condition: &algebra::Expr,
) -> (Vec<algebra::Expr>, Vec<algebra::Expr>) {
    let mut conditions = std::mem::take(&mut right.correlation);
    conditions.extend(condition.conjuncts().into_iter().cloned());
    let is_own = |condition: &algebra::Expr| {
        let is_outer = |column| !node.columns.contains_key(&column) && !right.columns.contains_key(&column);
        !condition.has_subquery() && !condition.is_volatile() && !condition.reads(is_outer)
    };
    conditions.into_iter().partition(is_own)
}

fn limit(cx: &mut Context<'_>, input: &algebra::Subplan, limit: &algebra::Limit) -> Option<Node> {
    let [skip, fetch] = [&limit.offset, &limit.count].map(|expr| match expr.as_ref().map(|expr| cx.fold(expr)) {
        Some(expr) if expr.as_constant() != Some(&Datum::Null) => cx.count(&expr).map(Some),
        _ => Some(None),
    });
    let skip = skip?;
    let fetch = fetch?;
    let mut node = lower(cx, input)?;
    if !node.correlation.is_empty() {
        (limit.ties.is_empty() && subquery::is_run_often(input)).then_some(())?;
        return window::correlated_limit(cx, node, skip.unwrap_or(0) as u64, fetch? as u64);
    }
    if (skip, fetch) == (Some(0), None) && node.order.is_empty() {
        // Programs write OFFSET 0 to keep conditions out of a subquery.
        return node.filter(guards::fence()).map(|()| node);
    }
    let mut node = node.sorted();
    let rows = node.estimate.rows - skip.unwrap_or(0) as f64;
    node.set_computed(fetch.map_or(rows, |fetch| rows.min(fetch as f64)));
    // The optimizer adds the two.
    skip.unwrap_or(0).checked_add(fetch.unwrap_or(0)).filter(|_| limit.ties.is_empty())?;
    let [skip, fetch] = [skip, fetch].map(|rows| rows.map(|rows| Box::new(lit(rows))));
    Some(Node { plan: Arc::new(LogicalPlan::Limit(Limit { skip, fetch, input: node.plan })), ..node })
}

fn set_operation(cx: &mut Context<'_>, operation: &SetOperation) -> Option<Node> {
    (operation.operator == SetOperator::Union || !operation.all).then_some(())?;
    let mut inputs = Vec::new();
    for input in [&operation.left, &operation.right] {
        // Programs expect UNION ALL to return sorted inputs one after the other, which only the row evaluator does.
        let node = closed(cx, input).filter(|node| node.order.is_empty() || !operation.all)?;
        inputs.push(rename(node, input, &operation.columns)?);
    }
    if operation.operator != SetOperator::Union {
        return intersect_or_except(cx, inputs, operation);
    }
    let node = union(cx, inputs, &operation.columns)?;
    if operation.all { Some(node) } else { aggregate::distinct(cx, node, &operation.columns) }
}

/// Groups the rows of both inputs, and keeps a group depending on the inputs that its rows come from.
fn intersect_or_except(cx: &mut Context<'_>, mut inputs: Vec<Node>, operation: &SetOperation) -> Option<Node> {
    let [is_left, any_left, all_left] = [(); 3].map(|()| cx.new_column());
    for (input, side) in inputs.iter_mut().zip([true, false]) {
        input.define(cx, vec![(is_left, Value::boolean(lit(side)))])?;
    }
    let node = union(cx, inputs, &[operation.columns.as_slice(), &[is_left]].concat())?;
    let keys = operation.columns.iter().map(|id| (*id, node.columns[id].clone())).collect();
    let call = |name| aggregate::plain_call(name, vec![algebra::Expr::column(is_left, TypeId::BOOL)]);
    let calls = [(any_left, call("bool_or")?), (all_left, call("bool_and")?)];
    let groups = cx.planner.estimator.column_groups(&operation.columns, node.estimate.rows);
    let mut node = aggregate::group(cx, node, Grouping { keys, groups }, &calls, Vec::new())?;
    let [any, all] = [any_left, all_left].map(|id| node.columns[&id].expr.clone());
    node.filter(if operation.operator == SetOperator::Intersect { any.and(!all) } else { all }).map(|()| node)
}

/// Returns the rows of all nodes, each of which has the given columns.
pub(super) fn union(cx: &mut Context<'_>, inputs: Vec<Node>, ids: &[ColumnId]) -> Option<Node> {
    let mut outputs = vec![Vec::new(); inputs.len()];
    let mut columns = Vec::new();
    for id in ids {
        let values = inputs.iter().map(|input| input.columns.get(id).cloned()).collect::<Option<_>>()?;
        let values = unify::unify(values, &cx.functions)?;
        let mut names = Vec::new();
        columns.push((
            *id,
            values.first()?.clone().map(|_| {
                let name = cx.new_name();
                names.push(name.clone());
                node::column(name)
            }),
        ));
        for (value, output) in values.iter().zip(&mut outputs) {
            output.extend(value.exprs().zip(&names).map(|(expr, name)| expr.clone().alias(name)));
        }
    }
    let rows = inputs.iter().map(|input| input.estimate.rows).sum();
    let cost = inputs.iter().map(|input| input.estimate.cost).sum();
    let plans = inputs.into_iter().zip(outputs).map(|(input, exprs)| node::project(input.plan, exprs).map(Arc::new));
    let plan = LogicalPlan::Union(built(Union::try_new(plans.collect::<Option<_>>()?))?);
    Some(Node::new(plan, columns, PartEstimate::computed(rows, cost).taking_keys()))
}

/// Gives the columns of a lowered relation other IDs, by position.
fn rename(node: Node, relation: &Relation, ids: &[ColumnId]) -> Option<Node> {
    let values = relation.columns().into_iter().zip(ids).map(|(own, id)| Some((*id, node.columns.get(&own)?.clone())));
    Some(Node { columns: values.collect::<Option<_>>()?, ..node })
}

/// Inlines a common table.
fn common_table(cx: &mut Context<'_>, id: CommonTableId, columns: &[ColumnId]) -> Option<Node> {
    let (table, references) = cx.common_table(id)?;
    if cx.inputs.computed_tables.contains_key(&id) {
        return source::computed(cx, table, columns);
    }
    let can_inline = !table.correlated && (references == 1 || is_repeatable(cx, &table.relation));
    let mut node = can_inline.then(|| closed(cx, &table.relation))??;
    if table.materialized == Some(true) {
        node.filter(guards::fence())?;
    }
    rename(node, &table.relation, columns)
}

/// Returns true if each run of a relation returns the same rows, in whatever order its inputs arrive.
pub(super) fn is_repeatable(cx: &mut Context<'_>, relation: &Relation) -> bool {
    let is_float = |call: &algebra::AggregateCall| matches!(call.ty.id, TypeId::FLOAT4 | TypeId::FLOAT8);
    !relation.is_volatile()
        && relation.operators().into_iter().all(|operator| match operator {
            Relation::Limit(..) | Relation::Window(..) | Relation::Distinct(..) => false,
            Relation::Aggregate(_, aggregate) => {
                aggregate.calls.iter().all(|(_, call)| !is_float(call) && row_aggregate::ignores_order(call))
            }
            Relation::CommonTableScan { id, .. } => {
                cx.nested(|cx| Some(is_repeatable(cx, &cx.common_table(*id)?.0.relation))) == Some(true)
            }
            _ => true,
        })
}

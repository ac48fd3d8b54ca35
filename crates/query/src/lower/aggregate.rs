//! Lowers grouping, DISTINCT, and the aggregates `count`, `sum`, `avg`, `min`, `max`, `bool_and` and `bool_or`.
//! Other aggregates run [the evaluator's accumulators](super::row_aggregate).
//!
//! Invariant: each of the named aggregates ignores NULL and the order of its rows. Without rows, `count` returns 0 and
//! the others return NULL.

use super::codec::{Digits, DisplayScale, Form};
use super::context::Context;
use super::expr::Scope;
use super::node::{self, Node, built};
use super::value::{self, Value, case};
use super::{decimal, relation, row_aggregate, set_function, window};
use crate::read::{MAX, MIN, SUM, numeric};
use atoll_model::SqlType;
use atoll_ports::query;
use atoll_sql::algebra::{self, AggregateCall, ColumnId, ExprKind, FunctionCall, Relation};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::types::Datum;
use datafusion_expr::{Aggregate, Expr, ExprSchemable, LogicalPlan, lit};
use datafusion_functions_aggregate::bool_and_or::{bool_and, bool_or};
use datafusion_functions_aggregate::count::{count, count_distinct};
use datafusion_functions_aggregate::first_last::first_value;

/// Maximum number of grouping sets, each of which reads the input again.
const MAX_GROUPING_SETS: usize = 16;

/// Adds an aggregate call to an operator, and returns the column with its result.
pub(super) type Collect<'c> = dyn FnMut(&mut Context<'_>, Expr) -> Expr + 'c;

/// The values by which rows are grouped, with the estimated number of groups.
pub(super) struct Grouping {
    pub keys: Vec<(ColumnId, Value)>,
    pub groups: f64,
}

pub(super) fn lower(cx: &mut Context<'_>, input: &Relation, aggregate: &algebra::Aggregate) -> Option<Node> {
    let sets = aggregate.sets.len();
    let is_volatile = aggregate.keys.iter().any(|(_, key)| key.is_volatile())
        || aggregate
            .calls
            .iter()
            .flat_map(|(_, call)| call.call.arguments.iter().chain(&call.sort_values).chain(&call.filter))
            .any(algebra::Expr::is_volatile);
    (sets == 1 || (sets <= MAX_GROUPING_SETS && !is_volatile && relation::is_repeatable(cx, input))).then_some(())?;
    set_function::find_unordered_joins(cx, input, aggregate);
    let mut nodes = Vec::new();
    for set in &aggregate.sets {
        let mut node = relation::closed(cx, input)?;
        let mut keys = Vec::new();
        let mut constants = Vec::new();
        for (index, (column, key)) in aggregate.keys.iter().enumerate() {
            if set.contains(&index) {
                keys.push((*column, relation::value(cx, &mut node, key)?));
            } else {
                constants.push((*column, Value::constant(&Datum::Null, &key.ty)?));
            }
        }
        for (column, keys) in &aggregate.groupings {
            let mask = algebra::Aggregate::grouping(set, keys);
            constants.push((*column, Value::constant(&mask.into(), &TypeId::INT4.into())?));
        }
        let exprs: Vec<&algebra::Expr> = set.iter().map(|key| &aggregate.keys[*key].1).collect();
        let groups = cx.planner.estimator.groups(&exprs, node.estimate.rows);
        let mut node = group_rows(cx, node, Some(input), Grouping { keys, groups }, &aggregate.calls, Vec::new())?;
        node.define(cx, constants)?;
        nodes.push(node);
    }
    let columns: Vec<ColumnId> = nodes.first()?.ordered_columns().map(|(id, _)| id).collect();
    if sets == 1 { nodes.pop() } else { relation::union(cx, nodes, &columns) }
}

/// Groups a node. The result has the keys, the calls, and the `carried` values of one row of each group.
pub(super) fn group(
    cx: &mut Context<'_>,
    node: Node,
    grouping: Grouping,
    calls: &[(ColumnId, AggregateCall)],
    carried: Vec<(ColumnId, Value)>,
) -> Option<Node> {
    group_rows(cx, node, None, grouping, calls, carried)
}

/// Like [`group`]. If the node computes the relation `input`, the calls may also need the evaluator's accumulators.
fn group_rows(
    cx: &mut Context<'_>,
    mut node: Node,
    input: Option<&Relation>,
    grouping: Grouping,
    calls: &[(ColumnId, AggregateCall)],
    carried: Vec<(ColumnId, Value)>,
) -> Option<Node> {
    let keys = grouping.keys;
    let mut groups = Vec::new();
    let mut outputs = Vec::new();
    let mut results = Vec::new();
    let ids: Vec<ColumnId> = keys.iter().map(|(id, _)| *id).collect();
    node.define(cx, keys)?;
    let values: Vec<Value> = ids.iter().map(|id| node.columns[id].clone()).collect();
    node.keys(cx, &values)?.into_iter().for_each(|key| _ = value::position_or_push(&mut groups, key));
    for (id, value) in ids.into_iter().zip(values).chain(carried) {
        let of_group =
            |expr| if groups.contains(&expr) { expr } else { node::name(cx, first_value(expr, vec![]), &mut outputs) };
        results.push((id, value.map(of_group)));
    }
    for (id, aggregate) in calls {
        let AggregateCall { call, distinct, filter, .. } = aggregate;
        let has_kernel = match call.function.name {
            "count" | "min" | "max" | "bool_and" | "every" | "bool_or" => true,
            "sum" | "avg" => !*distinct,
            _ => false,
        };
        if !has_kernel {
            results.push((*id, row_aggregate::lower(cx, &mut node, input?, aggregate, &mut outputs)?));
            continue;
        }
        let collect: &mut Collect<'_> = &mut |cx, call| node::name(cx, call, &mut outputs);
        let value = argument(cx, &mut node, call, filter.as_ref())?;
        results.push((*id, lower_call(cx, &node, call, value, *distinct, collect)?));
    }
    if groups.is_empty() && outputs.is_empty() {
        node::name(cx, count(lit(1_i64)), &mut outputs);
    }
    let estimate = node.estimate.grouped(grouping.groups);
    let record = Some(cx.estimates.add_aggregate(&groups, estimate));
    let plan = LogicalPlan::Aggregate(built(Aggregate::try_new(node.plan, groups, outputs))?);
    let mut node = Node { record, ..Node::new(plan, [], estimate) };
    node.define(cx, results).map(|()| node)
}

/// Keeps the first row for each combination of values in `keys`.
pub(super) fn distinct(cx: &mut Context<'_>, mut node: Node, keys: &[ColumnId]) -> Option<Node> {
    let values = keys.iter().map(|id| node.columns.get(id).cloned()).collect::<Option<Vec<_>>>()?;
    let groups = cx.planner.estimator.column_groups(keys, node.estimate.rows);
    let is_key = |expr: &Expr| values.iter().any(|value| value.key(&cx.functions) == *expr);
    if keys.is_empty() || !node.order.iter().all(|key| is_key(&key.expr)) {
        let partition = node.keys(cx, &values)?;
        return window::first_rows(cx, node, partition, groups);
    }
    let others = node.ordered_columns().filter(|(id, _)| !keys.contains(id)).collect();
    let order = node.order.clone();
    let grouping = Grouping { keys: keys.iter().copied().zip(values).collect(), groups };
    Some(Node { order, ..group(cx, node, grouping, &[], others)? })
}

/// Returns the value that an aggregate reads. It is NULL for the rows that the filter rejects.
pub(super) fn argument(
    cx: &mut Context<'_>,
    node: &mut Node,
    call: &FunctionCall,
    filter: Option<&algebra::Expr>,
) -> Option<Value> {
    let mut argument = call.arguments.first().cloned().unwrap_or_else(|| algebra::Expr::constant(1_i64, TypeId::INT8));
    if let Some(filter) = filter {
        let ty = argument.ty.clone();
        let null = algebra::Expr::constant(Datum::Null, argument.ty.clone());
        argument =
            algebra::Expr::new(ExprKind::Case(vec![(filter.clone(), argument)], null.into()), ty, filter.position);
    }
    let mut value = relation::value(cx, node, &argument)?;
    if argument.is_volatile() || value.scale.is_some() {
        // Several calls may read the value.
        value = node.compute(cx, |column| value.map(column))?;
    }
    Some(value)
}

/// Returns the result of an aggregate as an expression over the calls that it passes to `collect`.
pub(super) fn lower_call(
    cx: &mut Context<'_>,
    node: &Node,
    call: &FunctionCall,
    value: Value,
    distinct: bool,
    collect: &mut Collect<'_>,
) -> Option<Value> {
    match (call.function.name, distinct) {
        ("count", true) => Some(Value::bigint(collect(cx, count_distinct(value.key(&cx.functions))))),
        ("count", false) => Some(Value::bigint(collect(cx, count(value.expr)))),
        (name @ ("min" | "max"), _) if value.form().is_ordered() => Some(extreme(cx, value, name == "min", collect)),
        ("min", _) => exact(cx, query::Aggregate::Min, &value, collect),
        ("max", _) => exact(cx, query::Aggregate::Max, &value, collect),
        ("bool_and" | "every", _) => Some(Value::boolean(collect(cx, bool_and(value.expr)))),
        ("bool_or", _) => Some(Value::boolean(collect(cx, bool_or(value.expr)))),
        ("sum", false) if value.codec.ty == TypeId::FLOAT4 => {
            let sum = sum(cx, &value, collect)?;
            apply(cx, "float4", vec![sum])
        }
        ("sum", false) => sum(cx, &value, collect),
        ("avg", false) => {
            // The averages of NOT NULL columns share one count.
            let is_stored = value.expr.try_as_col().is_some_and(|column| column.relation.is_some());
            let is_never_null = is_stored && !value.expr.nullable(node.plan.schema()).ok()?;
            let counted = if is_never_null { lit(1_i64) } else { value.expr.clone() };
            let sum = sum(cx, &value, collect)?;
            let count = Value::bigint(collect(cx, count(counted)));
            quotient(cx, sum, &count)
        }
        _ => None,
    }
}

fn extreme(cx: &mut Context<'_>, value: Value, is_min: bool, collect: &mut Collect<'_>) -> Value {
    let expr = collect(cx, if is_min { &MIN } else { &MAX }.call(vec![value.expr.clone()]));
    let scale = value.scale.map(|scale| collect(cx, first_value(scale, vec![value.expr.sort(is_min, false)])));
    Value { expr, scale, codec: value.codec }
}

fn sum(cx: &mut Context<'_>, value: &Value, collect: &mut Collect<'_>) -> Option<Value> {
    let mut total = |form: &Form| collect(cx, SUM.call(vec![value.cast(form)]));
    match *value.form() {
        Form::Stored(SqlType::Int2 | SqlType::Int4) => Some(Value::bigint(total(&Form::Stored(SqlType::Int4)))),
        Form::Stored(SqlType::Int8) => sum(cx, &decimal::from_integer(value), collect),
        Form::Stored(SqlType::Float4 | SqlType::Float8) => {
            let form = Form::Stored(SqlType::Float8);
            Some(Value::new(total(&form), TypeId::FLOAT8, form))
        }
        Form::Decimal(Digits { precision, scale }, display) => {
            let sum = total(value.form());
            let from_minimal = display.depends_on_minimal();
            // DataFusion gives a sum ten more digits.
            let digits = Digits { precision: (precision + 10).min(crate::datums::MAX_PRECISION), scale };
            Some(if display == DisplayScale::Fixed {
                decimal::number(sum, digits, display)
            } else if from_minimal && cx.inputs.reads_remote_site {
                // Sites cannot compute this scale, and would have to send all rows for the sake of trailing zeros.
                decimal::number(sum, digits, DisplayScale::Minimal)
            } else {
                let scale = case(&[value.expr.clone().is_not_null()], [decimal::display_scale(value)?]);
                decimal::with_scale(sum, digits, collect(cx, MAX.call(vec![scale])), from_minimal)
            })
        }
        _ => exact(cx, query::Aggregate::Sum, value, collect),
    }
}

/// Aggregates numerics that have no `Decimal128` form.
fn exact(cx: &mut Context<'_>, function: query::Aggregate, value: &Value, collect: &mut Collect<'_>) -> Option<Value> {
    let function = numeric::aggregate(function).filter(|_| value.codec.ty == TypeId::NUMERIC)?;
    // A site could compute a constant or a column, and would take the binary format for `bytea`.
    let is_readable = *value.form() == Form::Encoded && matches!(value.expr, Expr::ScalarFunction(_));
    let call = function.call(vec![if is_readable { value.expr.clone() } else { value.exact_numeric(&cx.functions) }]);
    Some(Value::new(collect(cx, call), TypeId::NUMERIC, Form::EXACT_NUMERIC))
}

fn quotient(cx: &Context<'_>, sum: Value, count: &Value) -> Option<Value> {
    match sum.codec.ty {
        TypeId::FLOAT8 => {
            // Unlike a sum, an average starts at 0 and not at -0.
            let dividend = Value { expr: sum.expr.clone() + lit(0_f64), ..sum.clone() };
            apply(cx, "float8div", vec![dividend, Value { expr: count.cast(sum.form()), ..sum }])
        }
        TypeId::INT8 => quotient(cx, decimal::from_integer(&sum), count),
        _ => apply(cx, "numeric_div", vec![sum, decimal::from_integer(count)]),
    }
}

/// Calls a built-in function on lowered values.
fn apply(cx: &Context<'_>, name: &str, values: Vec<Value>) -> Option<Value> {
    let ids = || (0..).map(ColumnId);
    let call =
        built_in(name, ids().zip(&values).map(|(id, value)| algebra::Expr::column(id, value.codec.ty)).collect())?;
    let ty = call.function.result;
    let columns = ids().zip(values).collect();
    Scope::new(&columns, &cx.functions).value(&algebra::Expr::new(ExprKind::Call(call), ty, Default::default()))
}

/// Returns a call of a built-in aggregate without any clause.
pub(super) fn plain_call(name: &str, arguments: Vec<algebra::Expr>) -> Option<AggregateCall> {
    let call = built_in(name, arguments)?;
    let (direct_arguments, order_by, sort_values) = Default::default();
    Some(AggregateCall {
        ty: call.function.result.into(),
        call,
        direct_arguments,
        distinct: false,
        order_by,
        sort_values,
        filter: None,
    })
}

fn built_in(name: &str, arguments: Vec<algebra::Expr>) -> Option<FunctionCall> {
    let types: Vec<TypeId> = arguments.iter().map(|argument| argument.ty.id).collect();
    Some(FunctionCall::new(
        catalog::functions_named(name).iter().find(|function| function.arguments == types)?,
        arguments,
    ))
}

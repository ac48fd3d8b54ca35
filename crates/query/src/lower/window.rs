//! Lowers window functions whose frames have no exclusion and count their offsets in rows.
//!
//! Invariant: a row that leaves a frame is subtracted from an aggregate only where that is exact.

use super::codec::Codec;
use super::context::Context;
use super::node::{self, Node, built};
use super::value::Value;
use super::{aggregate, relation, subquery};
use crate::read::{guards, numeric};
use atoll_sql::algebra::{self, FrameBound, FrameExclusion, FrameUnit, WindowCall};
use atoll_sql::catalog::TypeId;
use datafusion_common::ScalarValue;
use datafusion_expr::expr::WindowFunction;
use datafusion_expr::{
    Expr, ExprSchemable, LogicalPlan, SortExpr, Window, WindowFrame, WindowFrameBound, WindowFrameUnits, cast, lit,
};
use datafusion_functions_window::cume_dist::cume_dist_udwf;
use datafusion_functions_window::lead_lag::{lag_udwf, lead_udwf};
use datafusion_functions_window::nth_value::{first_value_udwf, last_value_udwf};
use datafusion_functions_window::ntile::ntile_udwf;
use datafusion_functions_window::rank::{dense_rank_udwf, percent_rank_udwf, rank_udwf};
use datafusion_functions_window::row_number::row_number_udwf;
use std::sync::Arc;

/// The calls over one partitioning and order.
struct Calls {
    partition: Vec<Expr>,
    order: Vec<SortExpr>,
    outputs: Vec<Expr>,
}

impl Calls {
    /// Adds a call, and returns the column with its result.
    fn add(&mut self, cx: &mut Context<'_>, mut call: WindowFunction, frame: WindowFrame) -> Expr {
        call.params.partition_by.clone_from(&self.partition);
        call.params.order_by.clone_from(&self.order);
        call.params.window_frame = frame;
        node::name(cx, call.into(), &mut self.outputs)
    }

    fn apply(self, node: &mut Node) -> Option<()> {
        if !self.outputs.is_empty() {
            node.plan = Arc::new(LogicalPlan::Window(built(Window::try_new(self.outputs, node.plan.clone()))?));
            node.set_computed(node.estimate.rows);
        }
        Some(())
    }
}

pub(super) fn lower(cx: &mut Context<'_>, mut node: Node, window: &algebra::Window) -> Option<Node> {
    // The order of a subquery would decide the order of peers.
    node.order.is_empty().then_some(())?;
    let keys = window.partition_by.iter().map(|key| relation::value(cx, &mut node, key)).collect::<Option<Vec<_>>>()?;
    let partition = node.keys(cx, &keys)?;
    let order = relation::sort_keys(cx, &mut node, &window.order_by)?;
    let mut calls = Calls { partition, order, outputs: Vec::new() };
    let mut results = Vec::new();
    for (id, call) in &window.calls {
        results.push((*id, lower_call(cx, &mut node, call, &mut calls)?));
    }
    calls.apply(&mut node)?;
    node.define(cx, results).map(|()| node)
}

/// Keeps the first row of each of about `groups` partitions, in the node's order.
pub(super) fn first_rows(cx: &mut Context<'_>, mut node: Node, partition: Vec<Expr>, groups: f64) -> Option<Node> {
    let number = number_rows(cx, &mut node, partition)?;
    node.set_computed(groups);
    node.filter(number.eq(lit(1_u64))).map(|()| node)
}

/// Applies the OFFSET and LIMIT of a sorted subquery to the rows that each row of the enclosing query matches.
pub(super) fn correlated_limit(cx: &mut Context<'_>, mut node: Node, skip: u64, fetch: u64) -> Option<Node> {
    (!node.order.is_empty()).then_some(())?;
    let aggregate::Grouping { keys, groups } = subquery::correlation_keys(cx, &mut node)?;
    node.define(cx, keys.clone())?;
    let values: Vec<Value> = keys.iter().map(|(id, _)| node.columns[id].clone()).collect();
    let partition = node.keys(cx, &values)?;
    let number = number_rows(cx, &mut node, partition.clone())?;
    node.set_computed(node.estimate.rows.min(groups * fetch as f64));
    node.filter(number.clone().lt_eq(lit(skip + fetch)))?;
    if skip > 0 {
        node.filter(number.clone().gt(lit(skip)))?;
    }
    node.order = partition.into_iter().chain([number]).filter(|_| fetch > 1).map(|key| key.sort(true, false)).collect();
    Some(node)
}

/// Returns a column that numbers the rows of each partition, in the node's order.
fn number_rows(cx: &mut Context<'_>, node: &mut Node, partition: Vec<Expr>) -> Option<Expr> {
    let mut calls = Calls { partition, order: node.order.clone(), outputs: Vec::new() };
    let number = calls.add(cx, WindowFunction::new(row_number_udwf(), vec![]), up_to_current_row());
    calls.apply(node).map(|()| number)
}

fn lower_call(cx: &mut Context<'_>, node: &mut Node, call: &WindowCall, calls: &mut Calls) -> Option<Value> {
    let frame = frame(cx, call, node, &calls.order)?;
    let mut arguments = Vec::new();
    let ranking = match (call.call.function.name, call.call.arguments.as_slice()) {
        ("row_number", _) => row_number_udwf(),
        ("rank", _) if !calls.order.is_empty() => rank_udwf(),
        ("dense_rank", _) if !calls.order.is_empty() => dense_rank_udwf(),
        ("percent_rank", _) if !calls.order.is_empty() => percent_rank_udwf(),
        ("cume_dist", _) if !calls.order.is_empty() => cume_dist_udwf(),
        ("ntile", [buckets]) => {
            arguments.push(lit(cx.count(buckets).filter(|buckets| *buckets > 0)?));
            ntile_udwf()
        }
        (name @ ("lag" | "lead"), [value, distance @ ..]) if distance.len() <= 1 => {
            let distance = distance.first().map_or(Some(1), |distance| cx.count(distance))?;
            let function = if name == "lag" { lag_udwf() } else { lead_udwf() };
            let shifted = |expr| WindowFunction::new(function.clone(), vec![expr, lit(distance)]);
            let value = relation::value(cx, node, value)?;
            return Some(argument(cx, node, value)?.map(|expr| calls.add(cx, shifted(expr), frame.clone())));
        }
        (name @ ("first_value" | "last_value"), [value]) => {
            let function = if name == "first_value" { first_value_udwf() } else { last_value_udwf() };
            let of_frame = |expr| WindowFunction::new(function.clone(), vec![expr]);
            let value = relation::value(cx, node, value)?;
            return Some(argument(cx, node, value)?.map(|expr| calls.add(cx, of_frame(expr), frame.clone())));
        }
        _ if !frame.start_bound.is_unbounded()
            && matches!(call.ty.id, TypeId::BOOL | TypeId::FLOAT4 | TypeId::FLOAT8) =>
        {
            return None;
        }
        _ => {
            let mut has_window_form = true;
            // A sliding `min` or `max` keeps the values of its frame in memory.
            let is_bounded = frame.units == WindowFrameUnits::Rows && !frame.end_bound.is_unbounded();
            let collect: &mut aggregate::Collect<'_> = &mut |cx, call| match call {
                Expr::AggregateFunction(call)
                    if call.params.order_by.is_empty()
                        && (frame.start_bound.is_unbounded()
                            || (numeric::aggregate_named(call.func.name()).is_none()
                                && (is_bounded || call.func.is_descending().is_none()))) =>
                {
                    calls.add(cx, WindowFunction::new(call.func, call.params.args), frame.clone())
                }
                other => {
                    has_window_form = false;
                    other
                }
            };
            let value = aggregate::argument(cx, node, &call.call, call.filter.as_ref())?;
            let value = argument(cx, node, value)?;
            return aggregate::lower_call(cx, node, &call.call, value, false, collect).filter(|_| has_window_form);
        }
    };
    let Codec { ty, form } = Codec::of(&call.ty)?;
    Some(Value::new(cast(calls.add(cx, WindowFunction::new(ranking, arguments), frame), form.arrow()), ty, form))
}

/// Computes an argument that may fail in a projection. The window operator would evaluate both operands of an AND.
fn argument(cx: &mut Context<'_>, node: &mut Node, value: Value) -> Option<Value> {
    if guards::may_fail(&value.expr) { node.compute(cx, |column| value.map(column)) } else { Some(value) }
}

fn up_to_current_row() -> WindowFrame {
    let start = WindowFrameBound::Preceding(ScalarValue::UInt64(None));
    WindowFrame::new_bounds(WindowFrameUnits::Rows, start, WindowFrameBound::CurrentRow)
}

fn frame(
    cx: &Context<'_>,
    WindowCall { frame, .. }: &WindowCall,
    node: &Node,
    order: &[SortExpr],
) -> Option<WindowFrame> {
    (frame.exclusion == FrameExclusion::NoOthers).then_some(())?;
    let (units, unbounded) = match order.first().filter(|_| frame.unit != FrameUnit::Rows) {
        Some(key) => {
            (WindowFrameUnits::Range, built(key.expr.get_type(node.plan.schema()).and_then(ScalarValue::try_from))?)
        }
        None => (WindowFrameUnits::Rows, ScalarValue::UInt64(None)),
    };
    let rows = |offset: &algebra::FrameOffset| {
        let rows = cx.count(&offset.distance).filter(|_| frame.unit == FrameUnit::Rows)?;
        Some(ScalarValue::from(u64::from(u32::try_from(rows).ok()?)))
    };
    // Each of these frames contains the current row.
    let start = match &frame.start {
        FrameBound::UnboundedPreceding => WindowFrameBound::Preceding(unbounded.clone()),
        FrameBound::Preceding(offset) => WindowFrameBound::Preceding(rows(offset)?),
        FrameBound::CurrentRow => WindowFrameBound::CurrentRow,
        _ => return None,
    };
    let end = match &frame.end {
        FrameBound::UnboundedFollowing => WindowFrameBound::Following(unbounded),
        FrameBound::Following(offset) => WindowFrameBound::Following(rows(offset)?),
        FrameBound::CurrentRow => WindowFrameBound::CurrentRow,
        _ => return None,
    };
    let all_are_peers = order.is_empty() && frame.unit != FrameUnit::Rows;
    Some(if all_are_peers { WindowFrame::new(None) } else { WindowFrame::new_bounds(units, start, end) })
}

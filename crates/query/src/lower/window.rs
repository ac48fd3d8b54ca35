//! Lowers ranking functions, `lag`, `lead`, and aggregates whose frames begin with the partition.
//!
//! Invariant: no lowered frame ever loses a row, so no result depends on subtracting one from an aggregate.

use super::context::Context;
use super::node::{self, Node, built};
use super::value::Value;
use super::{aggregate, relation};
use atoll_sql::algebra::{self, FrameBound, FrameExclusion, FrameUnit, WindowCall};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::functions_window::lead_lag::{lag_udwf, lead_udwf};
use datafusion::functions_window::rank::{dense_rank_udwf, rank_udwf};
use datafusion::functions_window::row_number::row_number_udwf;
use datafusion::logical_expr::expr::WindowFunction;
use datafusion::logical_expr::{
    Expr, ExprSchemable, LogicalPlan, SortExpr, Window, WindowFrame, WindowFrameBound, WindowFrameUnits, cast, lit,
};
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
        }
        Some(())
    }
}

pub(super) fn lower(cx: &mut Context<'_>, mut node: Node, window: &algebra::Window) -> Option<Node> {
    // The order of a subquery would decide the order of peers.
    node.order.is_empty().then_some(())?;
    let keys = window.partition_by.iter().map(|key| relation::value(cx, &mut node, key)).collect::<Option<Vec<_>>>()?;
    let (partition, order) = (node.keys(cx, &keys)?, relation::sort_keys(cx, &mut node, &window.order_by)?);
    let (mut calls, mut results) = (Calls { partition, order, outputs: Vec::new() }, Vec::new());
    for (id, call) in &window.calls {
        results.push((*id, lower_call(cx, &mut node, call, &mut calls)?));
    }
    calls.apply(&mut node)?;
    node.define(cx, results).map(|()| node)
}

/// Keeps the first row of each partition, in the node's order.
pub(super) fn first_rows(cx: &mut Context<'_>, mut node: Node, partition: Vec<Expr>) -> Option<Node> {
    let mut calls = Calls { partition, order: node.order.clone(), outputs: Vec::new() };
    let number = calls.add(cx, WindowFunction::new(row_number_udwf(), vec![]), up_to_current_row());
    calls.apply(&mut node)?;
    node.filter(number.eq(lit(1_u64))).map(|()| node)
}

fn lower_call(cx: &mut Context<'_>, node: &mut Node, call: &WindowCall, calls: &mut Calls) -> Option<Value> {
    let frame = frame(call, node, &calls.order)?;
    let ranking =
        match (call.call.function.name, call.call.arguments.as_slice()) {
            ("row_number", _) => row_number_udwf(),
            ("rank", _) if !calls.order.is_empty() => rank_udwf(),
            ("dense_rank", _) if !calls.order.is_empty() => dense_rank_udwf(),
            (name @ ("lag" | "lead"), [value, distance @ ..]) if distance.len() <= 1 => {
                let distance = distance.first().map_or(Some(1), |distance| cx.count(distance))?;
                let function = if name == "lag" { lag_udwf() } else { lead_udwf() };
                let shifted = |expr| WindowFunction::new(function.clone(), vec![expr, lit(distance)]);
                return Some(relation::value(cx, node, value)?.map(|expr| calls.add(cx, shifted(expr), frame.clone())));
            }
            _ => {
                return aggregate::lower_call(cx, node, &call.call, false, call.filter.as_ref(), &mut |cx, call| {
                    match call {
                        Expr::AggregateFunction(call) => {
                            calls.add(cx, WindowFunction::new(call.func, call.params.args), frame.clone())
                        }
                        other => other,
                    }
                });
            }
        };
    Some(Value::bigint(cast(calls.add(cx, WindowFunction::new(ranking, vec![]), frame), DataType::Int64)))
}

fn up_to_current_row() -> WindowFrame {
    let start = WindowFrameBound::Preceding(ScalarValue::UInt64(None));
    WindowFrame::new_bounds(WindowFrameUnits::Rows, start, WindowFrameBound::CurrentRow)
}

fn frame(WindowCall { frame, .. }: &WindowCall, node: &Node, order: &[SortExpr]) -> Option<WindowFrame> {
    (frame.start == FrameBound::UnboundedPreceding && frame.exclusion == FrameExclusion::NoOthers).then_some(())?;
    match (&frame.end, frame.unit, order.first()) {
        (FrameBound::CurrentRow, FrameUnit::Rows, _) => Some(up_to_current_row()),
        (FrameBound::UnboundedFollowing, ..) | (FrameBound::CurrentRow, _, None) => Some(WindowFrame::new(None)),
        (FrameBound::CurrentRow, _, Some(key)) => {
            let unbounded = built(key.expr.get_type(node.plan.schema()).and_then(ScalarValue::try_from))?;
            let start = WindowFrameBound::Preceding(unbounded);
            Some(WindowFrame::new_bounds(WindowFrameUnits::Range, start, WindowFrameBound::CurrentRow))
        }
        _ => None,
    }
}

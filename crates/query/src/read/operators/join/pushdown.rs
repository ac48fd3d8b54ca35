//! Traces the keys of a join's probe side to the scans that they come from, and gives each scan a key filter.
//!
//! Invariant: removing a scanned row that fails the filter changes only probe rows with that row's key, which the join
//! discards anyway. Columns are traced by position, because their names can repeat.

use super::key_filter::KeyFilter;
use super::spec::Spec;
use crate::read::operators::exec::{self, Plan};
use arrow::datatypes::DataType;
use datafusion_common::config::ConfigOptions;
use datafusion_common::{JoinSide, Result};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_expr::expressions::{CastExpr, Column};
use datafusion_physical_plan::aggregates::AggregateExec;
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::filter_pushdown::{ChildFilterPushdownResult, ChildPushdownResult, FilterPushdownPhase};
use datafusion_physical_plan::projection::ProjectionExec;
use datafusion_physical_plan::replace_children_if_necessary;
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use std::sync::LazyLock;

static OPTIONS: LazyLock<ConfigOptions> = LazyLock::new(ConfigOptions::default);

/// Returns the filters that the scans of `probe` have accepted.
pub(super) fn add_filters(spec: &Spec, probe: &mut Plan) -> Result<Vec<KeyFilter>> {
    let mut filters = Vec::new();
    if !(spec.probe.keeps_unmatched() || spec.nulls_are_equal || spec.is_not_in) {
        for (key, expr) in spec.probe_keys.iter().enumerate() {
            if let Some(column) = column_of(expr, probe) {
                push(probe, column, key, &mut filters)?;
            }
        }
    }
    Ok(filters)
}

fn push(plan: &mut Plan, column: usize, key: usize, filters: &mut Vec<KeyFilter>) -> Result<()> {
    let mut inputs: Vec<Plan> = plan.children().into_iter().cloned().collect();
    if plan.fetch().is_some() {
        return Ok(());
    }
    if !inputs.is_empty() {
        for (input, column) in sources(plan, &inputs, column) {
            push(&mut inputs[input], column, key, filters)?;
        }
        *plan = replace_children_if_necessary(plan.clone(), inputs)?;
    } else if let Some(filter) = KeyFilter::new(key, plan.schema(), column) {
        let parent_filters = vec![ChildFilterPushdownResult { filter: filter.expr(), child_results: Vec::new() }];
        let offer = ChildPushdownResult { parent_filters, self_filters: Vec::new() };
        if let Some(scan) = plan.handle_child_pushdown_result(FilterPushdownPhase::Post, offer, &OPTIONS)?.updated_node
        {
            *plan = scan;
            filters.push(filter);
        }
    }
    Ok(())
}

/// Returns the inputs, each with a column, that can be filtered in place of a column of the node.
fn sources(plan: &Plan, inputs: &[Plan], column: usize) -> Vec<(usize, usize)> {
    let source = if exec::forwards_rows(plan) || plan.is::<SortExec>() || plan.is::<SortPreservingMergeExec>() {
        Some(column)
    } else if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        column_of(&projection.expr()[column].expr, &inputs[0])
    } else if let Some(filter) = plan.downcast_ref::<FilterExec>() {
        Some(filter.projection().as_ref().map_or(column, |positions| positions[column]))
    } else if let Some(aggregate) = plan.downcast_ref::<AggregateExec>() {
        let keys = aggregate.group_expr();
        let key = keys.expr().get(column).filter(|_| aggregate.limit_options().is_none());
        key.and_then(|(key, _)| column_of(key, &inputs[0]))
    } else {
        return Spec::of(plan).map(|join| join_sources(&join, inputs, column)).unwrap_or_default();
    };
    source.into_iter().flat_map(|column| (0..inputs.len()).map(move |input| (input, column))).collect()
}

fn join_sources(join: &Spec, inputs: &[Plan], column: usize) -> Vec<(usize, usize)> {
    let position = join.columns[column].index;
    match join.columns[column].side {
        // The lower join passes its remaining keys on to its own probe side.
        JoinSide::Left if !join.probe.keeps_unmatched() => vec![(0, position)],
        JoinSide::Right if !join.build.keeps_unmatched() => {
            let key = join.probe_keys.iter().position(|key| column_of(key, &inputs[1]) == Some(position));
            let key = key.filter(|_| !join.probe.keeps_unmatched());
            let equal = key.and_then(|key| column_of(&join.build_keys[key], &inputs[0]));
            equal.map(|column| (0, column)).into_iter().chain([(1, position)]).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the column of `input` that has the value of an expression, perhaps as a narrower integer.
fn column_of(expr: &PhysicalExprRef, input: &Plan) -> Option<usize> {
    use DataType::{Int16, Int32, Int64};
    let Some(cast) = expr.downcast_ref::<CastExpr>() else { return expr.downcast_ref::<Column>().map(Column::index) };
    let column = cast.expr().downcast_ref::<Column>()?.index();
    let schema = input.schema();
    matches!((schema.field(column).data_type(), cast.cast_type()), (Int16 | Int32, Int32 | Int64)).then_some(column)
}

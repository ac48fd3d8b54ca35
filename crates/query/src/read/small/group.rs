//! Aggregation in a small plan (the fast path for queries that read few rows).
//!
//! Invariant: each group that the parent operator needs is computed from all of its rows.

use super::RunResult;
use super::formula::{self, Arguments, Formula};
use super::node::{self, Node, RowHints};
use datafusion::arrow::array::{Array as _, ArrayRef, RecordBatch, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{HashMap, ScalarValue};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use std::sync::Arc;

pub(super) struct Group {
    pub(super) input: Node,
    pub(super) keys: Vec<Formula>,
    pub(super) functions: Vec<AggregateCall>,
}

/// A call of an aggregate function.
pub(super) struct AggregateCall {
    pub(super) function: Arc<AggregateFunctionExpr>,
    pub(super) arguments: Vec<Formula>,
    pub(super) filter: Option<Formula>,
}

/// Returns a converter that encodes rows of these columns so that equal rows have equal bytes.
pub(super) fn row_converter(columns: &[ArrayRef]) -> RunResult<RowConverter> {
    Ok(RowConverter::new(columns.iter().map(|column| SortField::new(column.data_type().clone())).collect())?)
}

impl Group {
    pub(super) fn input_hints(&self, hints: &RowHints) -> RowHints {
        RowHints { top_k: None, ..hints.map_to_input(|index| self.keys.get(index)?.column()) }
    }

    pub(super) fn apply(
        &self,
        rows: &RecordBatch,
        arguments: &Arguments<'_>,
        schema: &SchemaRef,
    ) -> RunResult<RecordBatch> {
        let keys = formula::columns(&self.keys, rows, arguments)?;
        // Without keys there is exactly one group, even for empty input.
        let groups = if keys.is_empty() { vec![(0..).take(rows.num_rows()).collect()] } else { groups(&keys)? };
        if groups.is_empty() {
            return Ok(RecordBatch::new_empty(schema.clone()));
        }
        let first_rows: UInt32Array = groups.iter().filter_map(|group| group.first().copied()).collect();
        let mut columns = take_arrays(&keys, &first_rows, None)?;
        for function in &self.functions {
            columns.push(function.apply(rows, &groups, arguments)?);
        }
        node::batch(schema, columns, groups.len())
    }
}

/// Returns the row positions of each group.
fn groups(keys: &[ArrayRef]) -> RunResult<Vec<Vec<u32>>> {
    let keys = row_converter(keys)?.convert_columns(keys)?;
    let (mut groups, mut group_indexes) = (Vec::<Vec<u32>>::new(), HashMap::new());
    for (index, key) in (0..).zip(&keys) {
        let group_index = *group_indexes.entry(key).or_insert(groups.len());
        groups.resize_with(group_indexes.len(), Vec::new);
        groups[group_index].push(index);
    }
    Ok(groups)
}

impl AggregateCall {
    fn apply(&self, rows: &RecordBatch, groups: &[Vec<u32>], arguments: &Arguments<'_>) -> RunResult<ArrayRef> {
        let values = formula::columns(&self.arguments, rows, arguments)?;
        let filter = self.filter.as_ref().map(|filter| filter.evaluate_condition(rows, arguments)).transpose()?;
        let passes_filter =
            |index: &u32| filter.as_ref().is_none_or(|f| f.is_valid(*index as usize) && f.value(*index as usize));
        let mut results = Vec::with_capacity(groups.len());
        for group in groups {
            let mut accumulator = self.function.create_accumulator()?;
            let positions = UInt32Array::from(group.iter().copied().filter(passes_filter).collect::<Vec<_>>());
            if !positions.is_empty() {
                accumulator.update_batch(&take_arrays(&values, &positions, None)?)?;
            }
            results.push(accumulator.evaluate()?);
        }
        Ok(ScalarValue::iter_to_array(results)?)
    }
}

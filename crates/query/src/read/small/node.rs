//! The operators of a small plan (the fast path for queries that read few rows), and the hints that they pass to their
//! inputs.
//!
//! Invariant: [`RowHints`] allows an operator to return fewer rows, but never requires it to.

use super::formula::{self, Formula};
use super::group::Group;
use super::join::Join;
use super::scan::Scan;
use super::{RunContext, RunError, RunResult};
use datafusion::arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions, UInt32Array};
use datafusion::arrow::compute::{SortColumn, SortOptions, filter_record_batch, lexsort_to_indices, take_arrays};
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::ScalarValue;
use futures::future::BoxFuture;
use std::sync::Arc;

/// Factor by which the row limit grows when too few rows remain after filtering.
const LIMIT_GROWTH_FACTOR: usize = 4;

pub(super) struct Node {
    pub(super) operator: Box<Operator>,
    pub(super) schema: SchemaRef,
}

pub(super) enum Operator {
    OneRow,
    Scan(Scan),
    Filter(Node, Formula),
    Project(Node, Vec<Formula>),
    Sort { input: Node, by: Vec<(Formula, SortOptions)>, fetch: Option<usize> },
    Limit { input: Node, skip: Option<Formula>, fetch: Option<Formula> },
    Group(Group),
    Join(Join),
}

/// Hints about which rows the parent operator needs.
#[derive(Clone, Default)]
pub(super) struct RowHints {
    /// Only rows that have one of the given non-NULL values in each listed column are needed.
    pub(super) values: Vec<(usize, ArrayRef)>,
    /// Set if the parent operator probably needs only the first rows in some order.
    pub(super) top_k: Option<TopK>,
}

/// A request for the first `rows` rows in the given order. If `order` is empty, any rows will do.
#[derive(Clone)]
pub(super) struct TopK {
    pub(super) rows: usize,
    pub(super) order: Vec<(usize, SortOptions)>,
}

impl RowHints {
    /// Translates the hints for an input. `position` maps an output column to its input column, if there is one.
    pub(super) fn map_to_input(&self, position: impl Fn(usize) -> Option<usize>) -> RowHints {
        let top_k = self.top_k.as_ref().and_then(|top_k| {
            let order = top_k.order.iter().map(|(column_index, options)| Some((position(*column_index)?, *options)));
            Some(TopK { rows: top_k.rows, order: order.collect::<Option<_>>()? })
        });
        let values =
            self.values.iter().filter_map(|(column_index, values)| Some((position(*column_index)?, values.clone())));
        RowHints { values: values.collect(), top_k }
    }
}

/// The output of an operator.
pub(super) struct Rows {
    pub(super) batch: RecordBatch,
    /// True if rows may be missing. No missing row sorts before a returned row in the order of [`RowHints::top_k`].
    pub(super) is_truncated: bool,
}

impl Rows {
    fn complete(batch: RecordBatch) -> Rows {
        Rows { batch, is_truncated: false }
    }
}

/// Builds a batch, which may have no columns. The run falls back if the column types differ from the schema.
pub(super) fn batch(schema: &SchemaRef, columns: Vec<ArrayRef>, rows: usize) -> RunResult<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    Ok(RecordBatch::try_new_with_options(schema.clone(), columns, &options)?)
}

/// Returns the rows at the given positions.
pub(super) fn take(rows: &RecordBatch, positions: &UInt32Array) -> RunResult<RecordBatch> {
    batch(rows.schema_ref(), take_arrays(rows.columns(), positions, None)?, positions.len())
}

impl Node {
    /// Estimates the cost of reading this node first in a join: the number of rows to read before the other side can be
    /// looked up.
    pub(super) fn cost(&self, run: &RunContext<'_>, hints: &RowHints) -> RunResult<u64> {
        match &*self.operator {
            Operator::OneRow => Ok(1),
            Operator::Scan(scan) => scan.cost(run, hints),
            Operator::Filter(input, _) => input.cost(run, hints),
            Operator::Project(input, formulas) => {
                input.cost(run, &hints.map_to_input(|column_index| formulas[column_index].column()))
            }
            // These operators do not support lookups, so they are best read first.
            Operator::Sort { .. } | Operator::Limit { .. } => Ok(0),
            Operator::Group(group) => group.input.cost(run, &group.input_hints(hints)),
            Operator::Join(join) => join.cost(run, hints),
        }
    }

    pub(super) fn run<'a>(&'a self, run: &'a mut RunContext<'_>, hints: RowHints) -> BoxFuture<'a, RunResult<Rows>> {
        Box::pin(async move {
            Ok(match &*self.operator {
                Operator::OneRow => Rows::complete(batch(&self.schema, vec![], 1)?),
                Operator::Scan(scan) => scan.run(run, &hints, &self.schema).await?,
                Operator::Filter(input, condition) => {
                    let Rows { batch, is_truncated } = input.run(run, hints).await?;
                    Rows {
                        batch: filter_record_batch(&batch, &condition.evaluate_condition(&batch, &run.arguments)?)?,
                        is_truncated,
                    }
                }
                Operator::Project(input, formulas) => {
                    let rows =
                        input.run(run, hints.map_to_input(|column_index| formulas[column_index].column())).await?;
                    let columns = formula::columns(formulas, &rows.batch, &run.arguments)?;
                    let computed = formulas.iter().zip(&columns).filter(|(formula, _)| formula.column().is_none());
                    run.consume_budget(0, computed.map(|(_, column)| column.get_array_memory_size()).sum())?;
                    Rows { batch: batch(&self.schema, columns, rows.batch.num_rows())?, ..rows }
                }
                Operator::Sort { input, by: sort_keys, fetch } => {
                    // A parameterized LIMIT is not pushed into the sort below it, so take it from the hints.
                    let hinted_limit =
                        hints.top_k.filter(|top_k| top_k.order.is_empty() && fetch.is_none()).map(|f| f.rows);
                    let batch = input.run_sorted(run, sort_keys, fetch.or(hinted_limit)).await?;
                    Rows { is_truncated: hinted_limit == Some(batch.num_rows()), batch }
                }
                Operator::Limit { input, skip, fetch } => {
                    let (skip, fetch) = (
                        evaluate_row_count(skip.as_ref(), run)?.unwrap_or(0),
                        evaluate_row_count(fetch.as_ref(), run)?,
                    );
                    let end = fetch.map(|fetch| fetch.saturating_add(skip));
                    let batch = input.run_top_k(run, end.map(|rows| TopK { rows, order: vec![] })).await?;
                    let end = end.unwrap_or(usize::MAX).min(batch.num_rows());
                    Rows::complete(batch.slice(skip.min(end), end.saturating_sub(skip)))
                }
                Operator::Group(group) => {
                    let rows = group.input.run(run, group.input_hints(&hints)).await?;
                    Rows::complete(group.apply(&rows.batch, &run.arguments, &self.schema)?)
                }
                Operator::Join(join) => join.run(run, &hints, &self.schema).await?,
            })
        })
    }

    /// Returns a batch that includes the requested first rows, or all rows if `top_k` is `None`.
    async fn run_top_k(&self, run: &mut RunContext<'_>, mut top_k: Option<TopK>) -> RunResult<RecordBatch> {
        let needed = top_k.as_ref().map_or(0, |top_k| top_k.rows);
        loop {
            let rows = self.run(run, RowHints { values: vec![], top_k: top_k.clone() }).await?;
            match &mut top_k {
                Some(top_k) if rows.is_truncated && rows.batch.num_rows() < needed => top_k.rows *= LIMIT_GROWTH_FACTOR,
                _ => return Ok(rows.batch),
            }
        }
    }

    async fn run_sorted(
        &self,
        run: &mut RunContext<'_>,
        sort_keys: &[(Formula, SortOptions)],
        fetch: Option<usize>,
    ) -> RunResult<RecordBatch> {
        let order = sort_keys.iter().map(|(key, options)| Some((key.column()?, *options))).collect::<Option<Vec<_>>>();
        let rows = self.run_top_k(run, fetch.zip(order).map(|(rows, order)| TopK { rows, order })).await?;
        let column = |(key, options): &(Formula, SortOptions)| {
            Ok(SortColumn { values: key.evaluate(&rows, &run.arguments)?, options: Some(*options) })
        };
        take(&rows, &lexsort_to_indices(&sort_keys.iter().map(column).collect::<RunResult<Vec<_>>>()?, fetch)?)
    }
}

/// Evaluates a LIMIT or OFFSET.
fn evaluate_row_count(formula: Option<&Formula>, run: &RunContext<'_>) -> RunResult<Option<usize>> {
    let Some(formula) = formula else { return Ok(None) };
    let values = formula.evaluate(&batch(&Arc::new(Schema::empty()), vec![], 1)?, &run.arguments)?;
    match ScalarValue::try_from_array(&values, 0)? {
        ScalarValue::Int64(count) => count.map(usize::try_from).transpose().map_err(|_| RunError::Fallback),
        _ => Err(RunError::Fallback),
    }
}

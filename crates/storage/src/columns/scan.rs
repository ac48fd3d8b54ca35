//! The projection and filters of a scan, and their application to a block or to decoded rows.
//!
//! Invariant: a block and the same rows in Arrow give the same result. A chunk is loaded only if some rows have passed
//! all earlier filters, and only those rows are decoded.

use super::chunk::{Chunk, Values};
use super::corrupt;
use super::decode::{decode, decode_binary, decode_entries, needs_default};
use super::filter::{Condition, Filter};
use super::footer::Summary;
use super::selection::Selection;
use crate::rows::TableCodec;
use arrow_array::{ArrayRef, BooleanArray, RecordBatch, RecordBatchOptions};
use arrow_buffer::BooleanBuffer;
use arrow_schema::SchemaRef;
use arrow_select::filter::filter_record_batch;
use atoll_model::{ColumnId, Error, Result, Table};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The chunks of one block. Both methods return `None` for a column that is newer than the segment.
pub(super) trait ChunkSource {
    fn summary(&self, column: ColumnId) -> Option<&Summary>;
    fn chunk(&mut self, column: ColumnId) -> Result<Option<Arc<Chunk>>>;
}

/// The columns to return and the filters that each row must pass.
pub struct ColumnScan {
    table: Arc<Table>,
    schema: SchemaRef,
    input_columns: Vec<usize>,
    steps: Vec<FilterStep>,
    /// True if the result may have `jsonb` values in the [binary form](atoll_model::jsonb). Filters always get text.
    pub(crate) returns_binary_jsonb: bool,
}

struct FilterStep {
    filter: Filter,
    /// The indexes of the filter's columns in `input_columns`.
    inputs: Vec<usize>,
    /// The percentage of rows that passed in the latest block. The most selective filter runs first.
    passed_percent: AtomicUsize,
}

/// The rows of a block that passed a scan's filters.
pub struct BlockRows {
    /// The rows in key order.
    pub batch: RecordBatch,
    block_start: u32,
    selection: Selection,
}

impl BlockRows {
    /// Returns the number of the batch's rows that precede `position` in the segment.
    pub fn rank(&self, position: u32) -> usize {
        self.selection.rank(position.saturating_sub(self.block_start) as usize)
    }
}

impl ColumnScan {
    /// Prepares a scan of the columns at the positions `columns`. The filters may refer to other columns too.
    ///
    /// # Errors
    /// Returns `Internal` if a position is out of range.
    pub fn new(codec: &Arc<TableCodec>, columns: &[usize], filters: &[Filter]) -> Result<Self> {
        let table = codec.table().clone();
        let schema = Arc::new(codec.schema_of(columns)?);
        let mut input_columns = columns.to_vec();
        let mut input_of = |column: &usize| {
            input_columns.iter().position(|input| input == column).unwrap_or_else(|| {
                input_columns.push(*column);
                input_columns.len() - 1
            })
        };
        let step = |filter: &Filter| FilterStep {
            filter: filter.clone(),
            inputs: filter.columns().iter().map(&mut input_of).collect(),
            passed_percent: AtomicUsize::new(0),
        };
        let steps = filters.iter().map(step).collect();
        if input_columns.iter().any(|column| *column >= table.columns.len()) {
            return Err(Error::internal(format!("filter column is out of range for table \"{}\"", table.name)));
        }
        Ok(ColumnScan { table, schema, input_columns, steps, returns_binary_jsonb: false })
    }

    /// Returns the schema of the result.
    pub fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    /// Returns the positions of the result's columns, followed by those that only the filters need.
    pub fn input_columns(&self) -> &[usize] {
        &self.input_columns
    }

    /// Evaluates the filters on a batch of the [input columns](ColumnScan::input_columns). The result has no NULLs.
    ///
    /// # Errors
    /// Those of the predicates.
    pub fn select(&self, input: &RecordBatch) -> Result<BooleanArray> {
        let mut passed = BooleanBuffer::new_set(input.num_rows());
        for step in &self.steps {
            let arrays: Vec<ArrayRef> = step.inputs.iter().map(|index| input.column(*index).clone()).collect();
            passed = &passed & &step.filter.evaluate(&arrays)?;
        }
        Ok(BooleanArray::new(passed, None))
    }

    /// Filters a batch of the [input columns](ColumnScan::input_columns) and projects it to the result's columns.
    ///
    /// # Errors
    /// Those of the predicates.
    pub fn apply(&self, input: &RecordBatch) -> Result<RecordBatch> {
        let output = self.batch(input.columns()[..self.schema.fields().len()].to_vec(), input.num_rows())?;
        if self.steps.is_empty() {
            return Ok(output);
        }
        filter_record_batch(&output, &self.select(input)?).map_err(|error| Error::internal(error.to_string()))
    }

    pub(crate) fn column_ids(&self) -> impl Iterator<Item = ColumnId> {
        self.input_columns.iter().map(|column| self.table.columns[*column].id)
    }

    /// Implements [`Segment::read`](super::Segment::read) for the block whose first position is `block_start`.
    pub(super) fn read(
        &self,
        block: &mut dyn ChunkSource,
        block_start: u32,
        rows: Range<u32>,
        deleted: &[u32],
    ) -> Result<Option<BlockRows>> {
        let Some(steps) = self.undecided_steps(block) else { return Ok(None) };
        let row = |position: &u32| (position - block_start) as usize;
        let mut selection = Selection::Range(row(&rows.start)..row(&rows.end));
        for step in steps {
            let before = selection.len();
            if before == 0 {
                break;
            }
            if !self.filter_encoded(&step.filter, block, &mut selection)? {
                let arrays = self.decode(step.filter.columns(), block, &selection, false)?;
                selection.retain_masked(&step.filter.evaluate(&arrays)?);
            }
            step.passed_percent.store(selection.len() * 100 / before, Ordering::Relaxed);
        }
        // Deleted rows are removed last, because filters are faster on consecutive rows.
        let deleted = &deleted[deleted.partition_point(|position| *position < rows.start)..];
        let deleted = &deleted[..deleted.partition_point(|position| *position < rows.end)];
        if !deleted.is_empty() {
            selection.remove(deleted.iter().map(row));
        }
        if selection.is_empty() {
            return Ok(None);
        }
        let columns = &self.input_columns[..self.schema.fields().len()];
        let arrays = self.decode(columns, block, &selection, self.returns_binary_jsonb)?;
        Ok(Some(BlockRows { batch: self.batch(arrays, selection.len())?, block_start, selection }))
    }

    /// Returns the filters that the block's bounds do not decide, in the order of evaluation, or `None` if the bounds
    /// exclude all rows.
    fn undecided_steps(&self, block: &dyn ChunkSource) -> Option<Vec<&FilterStep>> {
        let mut steps = Vec::new();
        for step in &self.steps {
            let outcome = match &step.filter.0 {
                Condition::Values(column, filter) => {
                    let column = &self.table.columns[*column];
                    let summary = block.summary(column.id);
                    let summary = summary.filter(|summary| !summary.has_missing || column.missing.is_null());
                    summary.and_then(|summary| filter.decide(summary))
                }
                Condition::Predicate(..) => None,
            };
            match outcome {
                Some(false) => return None,
                Some(true) => {}
                None => steps.push(step),
            }
        }
        // The keys are cached because another thread may change them.
        steps.sort_by_cached_key(|step| {
            (matches!(step.filter.0, Condition::Predicate(..)), step.passed_percent.load(Ordering::Relaxed))
        });
        Some(steps)
    }

    /// Applies a filter without decoding the rows. Returns false if that is not possible.
    fn filter_encoded(&self, filter: &Filter, block: &mut dyn ChunkSource, rows: &mut Selection) -> Result<bool> {
        let [column] = filter.columns() else { return Ok(false) };
        let column = &self.table.columns[*column];
        let Some(chunk) = block.chunk(column.id)?.filter(|chunk| !chunk.is_jsonb && !needs_default(chunk, column))
        else {
            return Ok(false);
        };
        Ok(match (&filter.0, &chunk.values) {
            (Condition::Values(_, filter), _) => filter.retain(&chunk, rows),
            (Condition::Predicate(..), Values::Dictionary { entries, codes }) if entries.len() < rows.len() => {
                let Some(entries) = decode_entries(&chunk, entries, column)? else { return Ok(false) };
                // An error may be due to an entry that no selected row has, so the rows must decide.
                let Ok(passed) = filter.evaluate(&[entries]) else { return Ok(false) };
                let passed: Vec<bool> = passed.iter().collect();
                codes.retain(rows, move |code| passed[code as usize]);
                true
            }
            (Condition::Predicate(..), _) => false,
        })
    }

    fn decode(
        &self,
        columns: &[usize],
        block: &mut dyn ChunkSource,
        rows: &Selection,
        keeps_binary: bool,
    ) -> Result<Vec<ArrayRef>> {
        let decode = if keeps_binary { decode_binary } else { decode };
        let columns = columns.iter().map(|column| &self.table.columns[*column]);
        columns.map(|column| decode(block.chunk(column.id)?.as_deref(), column, rows)).collect()
    }

    fn batch(&self, arrays: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options).map_err(corrupt)
    }
}

//! Reads one block of a segment as a view sees it.
//!
//! Invariant: the result has the block's unchanged rows and the rows of its patch that pass the filters, in key order.
//! The patch is filtered even if the block's bounds exclude the whole block.

use super::patch::PatchCache;
use super::segment::TrackedSegment;
use crate::columns::{ColumnScan, Filter};
use crate::kv::View;
use crate::rows::TableCodec;
use arrow_array::{Array, ArrayRef, RecordBatch, RecordBatchOptions, make_array};
use arrow_data::transform::MutableArrayData;
use arrow_schema::{ArrowError, SchemaRef};
use atoll_model::{Error, Result};
use std::ops::Range;
use std::sync::Arc;

/// Consecutive rows of one of the two inputs of a merge.
type Run = (usize, Range<usize>);
const BLOCK: usize = 0;
const PATCH: usize = 1;

/// The projection and filters of a scan.
pub(super) struct BlockReader {
    codec: Arc<TableCodec>,
    pub(super) scan: ColumnScan,
    /// The schema of the scan's input columns.
    input_schema: SchemaRef,
}

impl BlockReader {
    pub(super) fn new(codec: &Arc<TableCodec>, columns: &[usize], filters: &[Filter]) -> Result<BlockReader> {
        let scan = ColumnScan::new(codec, columns, filters)?;
        Ok(BlockReader { codec: codec.clone(), input_schema: Arc::new(codec.schema_of(scan.input_columns())?), scan })
    }

    /// Returns the rows of a block's span, or `None` if they must be read from the row store.
    pub(super) fn read(
        &self,
        patches: &PatchCache,
        segment: &TrackedSegment,
        block: usize,
        view: &View,
    ) -> Result<Option<RecordBatch>> {
        let patch = patches.get(segment, block, view)?;
        let Some(patch) = patch.filter(|patch| patch.covers(&self.scan)) else { return Ok(None) };
        let edits = patch.edits(&segment.file, block, &self.scan)?;
        let unchanged = segment.file.read(&self.scan, segment.file.block_rows(block), &edits.deleted)?;
        if edits.inserted.is_empty() {
            let empty = || RecordBatch::new_empty(self.scan.schema().clone());
            return Ok(Some(unchanged.map_or_else(empty, |rows| rows.batch)));
        }
        let changed = patch.rows(&self.codec, &self.scan, &self.input_schema)?;
        let Some(unchanged) = unchanged else { return self.scan.apply(&changed).map(Some) };
        let selected = self.scan.select(&changed)?;
        let selected = edits.inserted.into_iter().filter(|(row, _)| selected.value(*row));
        let runs = runs(selected.map(|(row, position)| (row, unchanged.rank(position))), unchanged.batch.num_rows());
        if runs.len() == 1 {
            return Ok(Some(unchanged.batch));
        }
        merge(&unchanged.batch, &changed, &runs).map(Some).map_err(|error| Error::internal(error.to_string()))
    }
}

/// Plans a merge. Each insertion is a row of the patch, and the number of the block's rows that precede it.
fn runs(insertions: impl Iterator<Item = (usize, usize)>, block_rows: usize) -> Vec<Run> {
    let mut runs = Vec::new();
    let mut copied = 0;
    for (row, rank) in insertions {
        if rank > copied {
            runs.push((BLOCK, copied..rank));
            copied = rank;
        }
        match runs.last_mut() {
            Some((PATCH, rows)) if rows.end == row => rows.end += 1,
            _ => runs.push((PATCH, row..row + 1)),
        }
    }
    runs.push((BLOCK, copied..block_rows));
    runs
}

/// Concatenates runs. The patch may have additional columns after those of the block.
fn merge(block: &RecordBatch, patch: &RecordBatch, runs: &[Run]) -> Result<RecordBatch, ArrowError> {
    let count: usize = runs.iter().map(|(_, rows)| rows.len()).sum();
    let merge_column = |(block, patch): (&ArrayRef, &ArrayRef)| -> Result<ArrayRef, ArrowError> {
        let block = block.to_data();
        let patch = patch.to_data();
        let mut merged = MutableArrayData::new(vec![&block, &patch], false, count);
        runs.iter().try_for_each(|(input, rows)| merged.try_extend(*input, rows.start, rows.end))?;
        Ok(make_array(merged.freeze()))
    };
    let columns = block.columns().iter().zip(patch.columns()).map(merge_column).collect::<Result<_, _>>()?;
    RecordBatch::try_new_with_options(block.schema(), columns, &RecordBatchOptions::new().with_row_count(Some(count)))
}

//! Point lookups, and range scans over the primary key or an index.
//!
//! Invariant: a scan reads rows and index entries from the same immutable view, so every entry points to an existing
//! row. A dangling entry indicates corruption.

use super::batch::BatchBuilder;
use super::codec::TableCodec;
use super::row::corrupt;
use crate::kv::{KeySpan, Scan, Space, Txn, View};
use arrow_array::RecordBatch;
use atoll_model::{Result, Row, Value};
use std::ops::Bound;
use std::sync::Arc;

/// The rows and columns to read from a fragment.
#[derive(Clone, Debug)]
pub struct ScanPlan {
    /// Positions of the columns to return. If empty, only row counts are returned.
    pub columns: Vec<usize>,
    /// The index to scan, or 0 for the primary key.
    pub index: u16,
    /// Lower bound, as values for the leading columns of the index.
    pub lower: Bound<Vec<Value>>,
    /// Upper bound.
    pub upper: Bound<Vec<Value>>,
    /// True to scan in descending order.
    pub reverse: bool,
    /// Maximum number of rows to return.
    pub limit: Option<usize>,
    /// Rows per batch.
    pub batch_size: usize,
}

/// Batches decoded from stored rows.
pub struct RowBatches {
    codec: Arc<TableCodec>,
    fragment: u32,
    /// The view in which an index scan looks up rows, and the position of the index.
    rows: Option<(View, usize)>,
    scan: Scan,
    builder: BatchBuilder,
    remaining: usize,
}

impl TableCodec {
    /// Returns the row with primary key `key` in the transaction's view.
    ///
    /// # Errors
    /// Returns `DataCorrupted` or `Io` if the read fails.
    pub fn get(&self, txn: &Txn, space: &Space, fragment: u32, key: &[Value]) -> Result<Option<Row>> {
        let key = self.row_key(fragment, key)?;
        txn.get(space, &key)?.map(|stored| self.decode(stored.payload())).transpose()
    }

    /// Scans rows in the transaction's current view and returns them as batches.
    ///
    /// # Errors
    /// Returns `DatatypeMismatch` if a bound does not match the column types.
    pub fn scan(self: &Arc<Self>, txn: &Txn, space: &Arc<Space>, fragment: u32, plan: &ScanPlan) -> Result<RowBatches> {
        self.scan_view(&txn.view(space), fragment, plan)
    }

    pub(crate) fn scan_view(self: &Arc<Self>, view: &View, fragment: u32, plan: &ScanPlan) -> Result<RowBatches> {
        let (lower, upper) = self.range(fragment, plan.index, &plan.lower, &plan.upper)?;
        let remaining = plan.limit.unwrap_or(usize::MAX);
        let builder = BatchBuilder::new(self, &plan.columns, plan.batch_size.clamp(1, 1 << 20).min(remaining.max(1)))?;
        let scan = view.scan(as_bytes(&lower), as_bytes(&upper), plan.reverse);
        let index = self.indexes.iter().position(|index| index.id == plan.index);
        let needs_rows = |index: &usize| !plan.columns.iter().all(|at| self.indexes[*index].covered.contains(at));
        let rows = index.filter(needs_rows).map(|index| (view.clone(), index));
        Ok(RowBatches { codec: self.clone(), fragment, rows, scan, builder, remaining })
    }

    /// Scans the rows whose storage keys are in `span`, in ascending order.
    pub(crate) fn scan_span(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        span: &KeySpan,
        columns: &[usize],
        batch_size: usize,
    ) -> Result<RowBatches> {
        let (builder, scan) = (BatchBuilder::new(self, columns, batch_size)?, view.scan_span(span));
        Ok(RowBatches { codec: self.clone(), fragment, rows: None, scan, builder, remaining: usize::MAX })
    }
}

fn as_bytes(bound: &Bound<fjall::Slice>) -> Bound<&[u8]> {
    bound.as_ref().map(|slice| slice.as_ref())
}

impl RowBatches {
    fn fill(&mut self) -> Result<()> {
        while self.remaining > 0 && !self.builder.is_full() {
            let Some(entry) = self.scan.next() else {
                self.remaining = 0;
                break;
            };
            let (key, stored) = entry?;
            self.remaining -= 1;
            if self.builder.is_count_only() {
                self.builder.count();
                continue;
            }
            match &self.rows {
                None => self.builder.push(stored.payload())?,
                Some((rows, index)) => {
                    let index = &self.codec.indexes[*index];
                    let row_key = self.codec.row_key_of_entry(index, self.fragment, &key, stored.payload())?;
                    let row = rows.get(&row_key)?.ok_or_else(|| corrupt("index entry without row"))?;
                    self.builder.push(row.payload())?;
                }
            }
        }
        Ok(())
    }
}

impl Iterator for RowBatches {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Err(error) = self.fill() {
            self.remaining = 0;
            // Discard the partial batch, so that no rows are returned after the error.
            let _ = self.builder.finish();
            return Some(Err(self.codec.with_table_name(error)));
        }
        (!self.builder.is_empty()).then(|| self.builder.finish().map_err(|e| self.codec.with_table_name(e)))
    }
}

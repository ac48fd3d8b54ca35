//! Scan requests, their filters and results, and the information with which scans are planned.
//!
//! Invariant: a filtered scan returns the same rows whether a site tests encoded values or Arrow arrays.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow_array::{ArrayRef, BooleanArray, RecordBatch};
use arrow_select::filter::filter_record_batch;
use atoll_model::{Domain, Error, IndexId, Result, Value};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

/// A stream of result batches. Dropping it cancels the query.
pub type BatchStream = BoxStream<'static, Result<RecordBatch>>;

/// A range of primary key or index entries. Bounds are key prefixes: for a key `(a, b)`, `Included([1])` includes every
/// `b`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyRange {
    /// Lower bound.
    pub lower: Bound<Vec<Value>>,
    /// Upper bound.
    pub upper: Bound<Vec<Value>>,
}

impl KeyRange {
    /// The unbounded range.
    pub const ALL: KeyRange = KeyRange { lower: Bound::Unbounded, upper: Bound::Unbounded };

    /// Returns the range of all entries that start with `values`.
    pub fn prefix(values: Vec<Value>) -> Self {
        KeyRange { lower: Bound::Included(values.clone()), upper: Bound::Included(values) }
    }

    /// Returns the range of the entries that start with `prefix`, and whose further keys are within this range.
    pub fn with_prefix(&self, prefix: &[Value]) -> Self {
        let extend = |bound: &Bound<Vec<Value>>| match bound {
            Bound::Unbounded if !prefix.is_empty() => Bound::Included(prefix.to_vec()),
            bound => bound.as_ref().map(|suffix| [prefix, suffix.as_slice()].concat()),
        };
        KeyRange { lower: extend(&self.lower), upper: extend(&self.upper) }
    }

    /// Returns the key, if the range has exactly one key of this length.
    pub fn only_key(&self, length: usize) -> Option<&[Value]> {
        let Bound::Included(key) = &self.lower else { return None };
        (key.len() == length && self.lower == self.upper).then_some(key.as_slice())
    }
}

/// A request to scan one replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScanRequest {
    /// The positions in `Table::columns` to return, in this order. May be empty if only the row count matters.
    pub columns: Vec<usize>,
    /// The index to scan, or `None` for the primary key.
    pub index: Option<IndexId>,
    /// The range to scan, in terms of the key's or the index's columns. NULLs sort last in an index. For an index with
    /// terms, the lower bound can be a [search](atoll_model::term_search) instead. For a vector index, it must be a
    /// [search](atoll_model::vector_search), which only the scans of decoded rows support.
    pub range: KeyRange,
    /// True to scan in descending order.
    pub reverse: bool,
    /// The maximum number of rows to return.
    pub limit: Option<usize>,
    /// Rows per batch.
    pub batch_size: usize,
}

/// Evaluates a condition for each row of its columns. NULL counts as false.
pub type RowTest = Arc<dyn Fn(&[ArrayRef]) -> Result<BooleanArray> + Send + Sync>;

/// A condition on the rows of a scan.
#[derive(Clone)]
pub struct Condition {
    /// The positions in `Table::columns` of the test's arguments. Never empty.
    pub columns: Vec<usize>,
    /// The test. No value may make it fail, because it also receives values that the transaction cannot see.
    pub test: RowTest,
    /// The values of the only column that pass, if known. Text is compared in byte order.
    pub domain: Option<Domain>,
}

/// The conjunction of the conditions of a scan.
#[derive(Clone, Default)]
pub struct ScanFilter {
    /// The conditions.
    pub conditions: Vec<Condition>,
    /// Before a scan returns a batch, it adds the rows that it has read for it, including the rejected ones.
    pub rows_read: Arc<AtomicU64>,
}

impl ScanFilter {
    /// Creates a filter with its own count of rows.
    pub fn new(conditions: Vec<Condition>) -> Self {
        ScanFilter { conditions, rows_read: Arc::default() }
    }

    /// Returns `columns`, followed by the columns that only the conditions need.
    pub fn input_columns(&self, columns: &[usize]) -> Vec<usize> {
        let mut input = columns.to_vec();
        for column in self.conditions.iter().flat_map(|condition| &condition.columns) {
            if !input.contains(column) {
                input.push(*column);
            }
        }
        input
    }

    /// Filters a batch of the [input columns](ScanFilter::input_columns), and keeps only `columns`.
    ///
    /// # Errors
    /// `Internal` if the batch has other columns.
    pub fn apply(&self, mut batch: RecordBatch, columns: &[usize]) -> Result<RecordBatch> {
        let failed = |error| Error::internal(format!("could not filter a batch: {error}"));
        let input = self.input_columns(columns);
        for condition in &self.conditions {
            let indexes = condition.columns.iter().filter_map(|column| input.iter().position(|read| read == column));
            let arguments = batch.project(&indexes.collect::<Vec<_>>()).map_err(failed)?;
            batch = filter_record_batch(&batch, &(condition.test)(arguments.columns())?).map_err(failed)?;
        }
        batch.project(&(0..columns.len()).collect::<Vec<_>>()).map_err(failed)
    }

    /// Serves a filtered scan with an ordinary one, whose batches it filters.
    ///
    /// # Errors
    /// Those of `scan`.
    pub fn apply_to_scan(
        self,
        mut request: ScanRequest,
        scan: impl FnOnce(ScanRequest) -> Result<BatchStream>,
    ) -> Result<BatchStream> {
        let input = self.input_columns(&request.columns);
        let columns = std::mem::replace(&mut request.columns, input);
        let batches = scan(request)?.map(move |batch| {
            let batch = batch?;
            self.rows_read.fetch_add(batch.num_rows() as u64, Ordering::Relaxed);
            self.apply(batch, &columns)
        });
        Ok(batches.boxed())
    }
}

/// Describes the latest state of a replica that has column segments in this process.
pub trait ScanAdvisor: Send + Sync + fmt::Debug {
    /// Returns the number of rows in segments.
    fn segment_rows(&self) -> u64;

    /// Counts the entries in a range of an index, up to `limit`.
    ///
    /// # Errors
    /// `DataCorrupted` or `Io`.
    fn count_entries(&self, index: IndexId, range: &KeyRange, limit: usize) -> Result<usize>;

    /// Returns fewer than `parts` ascending primary keys within `range` that divide it about evenly.
    fn split_keys(&self, range: &KeyRange, parts: usize) -> Vec<Vec<Value>>;
}

//! A scan of many key ranges in the fragments that a table has at one site. Another node needs only one request for it.
//!
//! Invariant: it returns the same rows as one scan for each range, apart from those that a [`SkipScan`] lets it omit.

use super::row_stream::{RowChunk, RowStream};
use crate::replica::Replica;
use crate::scan::{KeyRange, ScanRequest};
use atoll_model::{Error, FragmentId, IndexId, Result, Row, Value};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::VecDeque;

/// The size at which a batch ends, however few rows it has.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The smallest batch that a merge reads from each of its sequences.
const MIN_MERGED_BATCH_ROWS: usize = 4;
/// The number of rows up to which the batches of all sequences of a merge grow together.
const MAX_MERGED_ROWS: usize = 16 << 10;

/// The request of [`EmbeddedReads::scan_ranges`](super::EmbeddedReads::scan_ranges).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RangeScan {
    /// See [`ScanRequest::columns`].
    pub columns: Vec<usize>,
    /// The index to scan, or `None` for the primary key.
    pub index: Option<IndexId>,
    /// True to scan each range in descending order.
    pub reverse: bool,
    /// The ranges. A fragment can have several sequences.
    pub sequences: Vec<RangeSequence>,
    /// The order of the first columns in each sequence, by which the sequences are merged. Without one, they are read
    /// in turn.
    pub order: Vec<SortOrder>,
    /// True if each row ends with the [position](RangeSequence::position) of its fragment, as an `Int4`.
    pub appends_position: bool,
    /// The number of leading rows that the caller only counts. If there is one sequence, they have no columns, and come
    /// in batches of their own.
    pub skipped_rows: usize,
    /// The number of rows in the first batch. Each further one has twice as many.
    pub batch_size: usize,
    /// The number of rows beyond which batches do not grow.
    pub max_batch_size: usize,
    /// True if the first batch will probably suffice, so that another node should not read ahead.
    pub may_stop_early: bool,
    /// The number of rows after which each range may end. Release 0.5.0 lacks it, so it is sent apart from the rest.
    #[serde(skip)]
    pub rows_per_range: Option<usize>,
    /// Present only if each sequence is [`KeyRange::ALL`] in ascending order. It is also sent apart from the rest.
    #[serde(skip)]
    pub skip_scan: Option<SkipScan>,
}

/// Narrows the scan of a whole B-tree to some ranges for each value of its first key. A site may return further
/// entries, and one of release 0.5.0 returns all.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SkipScan {
    /// The position of the first key in `Table::columns`.
    pub column: usize,
    /// Disjoint ranges of the further keys.
    pub suffixes: Vec<KeyRange>,
    /// Present if the entry at this end of each of those ranges suffices. It is sent apart from the rest.
    #[serde(skip)]
    pub only_entry: Option<RangeEnd>,
}

/// An end of a range, in the order of its B-tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeEnd {
    /// The least entry.
    First,
    /// The greatest entry.
    Last,
}

/// Ranges of one fragment, which are read in turn.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RangeSequence {
    /// The fragment.
    pub fragment: FragmentId,
    /// The position of the fragment in its table.
    pub position: u32,
    /// See [`ScanRequest::range`].
    pub ranges: Vec<KeyRange>,
}

/// The direction in which a column is sorted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SortOrder {
    /// True if greater values come first.
    pub descending: bool,
    /// True if NULL comes before all values.
    pub nulls_first: bool,
}

impl SortOrder {
    /// Compares two values of the column.
    #[inline]
    pub fn compare(self, a: &Value, b: &Value) -> Ordering {
        let by_value = a.compare(b).filter(|_| !a.is_null() && !b.is_null());
        let reverses = if by_value.is_some() { self.descending } else { self.nulls_first };
        let ordering = by_value.unwrap_or_else(|| a.is_null().cmp(&b.is_null()));
        if reverses { ordering.reverse() } else { ordering }
    }
}

impl RangeScan {
    /// Returns true if a batch ends with this number of rows and this size.
    pub fn is_batch_full(&self, rows: usize, bytes: usize) -> bool {
        rows >= self.batch_size.max(1) || bytes >= MAX_BATCH_BYTES
    }

    /// Sets the size of the batch that follows the current one.
    pub fn grow_batch(&mut self) {
        self.batch_size = self.batch_size.saturating_mul(2).min(self.max_batch_size);
    }

    /// Returns the number of ranges.
    pub fn range_count(&self) -> usize {
        self.sequences.iter().map(|sequence| sequence.ranges.len()).sum()
    }

    /// Returns the request that reads one of the ranges.
    pub fn request(&self, range: KeyRange) -> ScanRequest {
        let RangeScan { index, reverse, rows_per_range: limit, batch_size, .. } = *self;
        ScanRequest { columns: self.columns.clone(), index, range, reverse, limit, batch_size }
    }

    /// Starts one scan for each sequence, and combines their rows. `start` receives the replica of the sequence's
    /// fragment, and a request with only that sequence.
    ///
    /// # Errors
    /// Those of `start`.
    pub fn for_each_sequence(
        mut self,
        replica: &Replica,
        start: &mut dyn FnMut(&Replica, RangeScan) -> Result<RowStream>,
    ) -> Result<RowStream> {
        let mut replica = replica.clone();
        if let [only] = self.sequences.as_slice() {
            replica.fragment = only.fragment;
            return start(&replica, self);
        }
        let sequences = std::mem::take(&mut self.sequences);
        let mut each = RangeScan { order: Vec::new(), skipped_rows: 0, ..self.clone() };
        if !self.order.is_empty() {
            let count = sequences.len().max(1);
            each.max_batch_size = (MAX_MERGED_ROWS / count).max(MIN_MERGED_BATCH_ROWS).min(self.max_batch_size);
            each.batch_size = (2 * self.batch_size / count + 1).max(MIN_MERGED_BATCH_ROWS).min(self.batch_size);
        }
        let mut unread = VecDeque::with_capacity(sequences.len());
        for sequence in sequences {
            replica.fragment = sequence.fragment;
            let chunks = start(&replica, RangeScan { sequences: vec![sequence], ..each.clone() })?;
            unread.push_back(Input { rows: VecDeque::new(), chunks: Some(chunks) });
        }
        let combination = Combination { scan: self, ready: VecDeque::new(), unread };
        Ok(stream::try_unfold(Some(combination), next_chunk).boxed())
    }
}

/// The scan of one sequence.
struct Input {
    rows: VecDeque<Row>,
    /// `None` after the last chunk.
    chunks: Option<RowStream>,
}

impl Input {
    fn is_finished(&self) -> bool {
        self.rows.is_empty() && self.chunks.is_none()
    }

    /// Reads further rows unless some are at hand.
    async fn fill(&mut self) -> Result<()> {
        while self.rows.is_empty()
            && let Some(mut chunks) = self.chunks.take()
        {
            match chunks.try_next().await? {
                Some(RowChunk::Decoded { rows, is_last }) => {
                    self.rows = rows.into();
                    self.chunks = (!is_last).then_some(chunks);
                }
                Some(RowChunk::Batch(_)) => return Err(Error::internal("a scan of ranges has returned a batch")),
                None => {}
            }
        }
        Ok(())
    }
}

/// Merges or concatenates its inputs.
struct Combination {
    /// The request, without its sequences.
    scan: RangeScan,
    /// The inputs that have rows at hand, in the order of their next rows.
    ready: VecDeque<Input>,
    /// The inputs whose place among those is not known yet.
    unread: VecDeque<Input>,
}

impl Combination {
    async fn next_row(&mut self) -> Result<Option<Row>> {
        while (!self.scan.order.is_empty() || self.ready.is_empty())
            && let Some(mut input) = self.unread.pop_front()
        {
            input.fill().await?;
            if let Some(row) = input.rows.front() {
                let precedes = |other: &Input| compare(&self.scan.order, &other.rows[0], row).is_le();
                let place = self.ready.partition_point(precedes);
                self.ready.insert(place, input);
            }
        }
        let Some(mut input) = self.ready.pop_front() else { return Ok(None) };
        let row = input.rows.pop_front();
        self.unread.push_front(input);
        Ok(row)
    }

    fn is_finished(&self) -> bool {
        self.ready.is_empty() && self.unread.iter().all(Input::is_finished)
    }
}

async fn next_chunk(combination: Option<Combination>) -> Result<Option<(RowChunk, Option<Combination>)>> {
    let Some(mut combination) = combination else { return Ok(None) };
    let mut rows = Vec::new();
    let mut bytes = 0;
    while !combination.scan.is_batch_full(rows.len(), bytes)
        && let Some(row) = combination.next_row().await?
    {
        bytes += row.iter().map(Value::size).sum::<usize>();
        rows.push(row);
    }
    combination.scan.grow_batch();
    let is_last = combination.is_finished();
    Ok(Some((RowChunk::Decoded { rows, is_last }, (!is_last).then_some(combination))))
}

fn compare(order: &[SortOrder], a: &[Value], b: &[Value]) -> Ordering {
    let mut orderings = order.iter().zip(a.iter().zip(b)).map(|(order, (a, b))| order.compare(a, b));
    orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
}

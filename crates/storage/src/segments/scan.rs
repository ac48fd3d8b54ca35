//! Scans that read from segments where they can, and from rows elsewhere.
//!
//! A scan's key range is divided into consecutive steps. Only blocks that are entirely within the range are read from
//! segments, so a narrow range costs no more than without them.
//!
//! Invariant: each step returns the rows of its span in the scan's view, whichever way it reads them. A block that
//! cannot be read has returned nothing, so its span is read from rows.

use super::directory::{Directory, Piece};
use super::merge::BlockReader;
use super::replica::Replica;
use super::segment::TrackedSegment;
use crate::columns::Filter;
use crate::kv::{KeySpan, View};
use crate::rows::{RowBatches, ScanPlan};
use arrow_array::RecordBatch;
use atoll_model::{ErrorKind, Result, effort};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The number of rows of a plain scan that cost as much as a row that is found through an index.
const ROWS_PER_INDEX_ENTRY: u64 = 8;

enum Step {
    /// A span that is read from rows, and whether a build would avoid that.
    Rows {
        span: KeySpan,
        needs_build: bool,
    },
    Block(Arc<TrackedSegment>, usize),
}

/// Returns the span of a scan that can use segments.
pub(super) fn segment_span(replica: &Replica, plan: &ScanPlan) -> Result<Option<KeySpan>> {
    if plan.index != 0 || plan.reverse || plan.limit.is_some() {
        return Ok(None);
    }
    Ok(match replica.codec.range(replica.fragment, 0, &plan.lower, &plan.upper)? {
        (Bound::Included(lower), Bound::Excluded(upper)) => Some(KeySpan { lower, upper }),
        _ => None,
    })
}

/// The rows that a scan has read, before filtering.
#[derive(Default)]
struct RowCounts {
    from_segments: u64,
    from_store: u64,
    /// The rows for which a segment was missing or stale.
    needing_build: u64,
}

/// An iterator over the batches of a scan. It returns an empty batch where all rows were filtered out, so that each
/// call does a bounded amount of work.
pub struct MergedScan {
    directory: Arc<Directory>,
    replica: Replica,
    view: View,
    columns: Vec<usize>,
    batch_size: usize,
    /// True if the scan reads a whole range of a secondary index.
    reads_index_range: bool,
    /// Absent if the scan has neither filters nor blocks.
    reader: Option<BlockReader>,
    steps: VecDeque<Step>,
    /// The current step, if it reads rows, and whether a build would avoid that.
    rows: Option<(Box<RowBatches>, bool)>,
    /// The rest of a block that exceeded the batch size.
    remainder: Option<RecordBatch>,
    counts: RowCounts,
}

impl MergedScan {
    pub(super) fn new(
        directory: Arc<Directory>,
        replica: Replica,
        view: View,
        plan: &ScanPlan,
        filters: &[Filter],
    ) -> Result<MergedScan> {
        let span = segment_span(&replica, plan)?;
        if span.is_some() {
            replica.codec.check_bounds(&view, replica.fragment, 0, [&plan.lower, &plan.upper])?;
        }
        let reader = (!filters.is_empty()).then(|| BlockReader::new(&replica.codec, &plan.columns, filters));
        let mut scan = MergedScan {
            directory,
            replica,
            view: match &span {
                Some(span) => view.having_read(span),
                None => view,
            },
            columns: plan.columns.clone(),
            batch_size: plan.batch_size.clamp(1, 1 << 20),
            reads_index_range: plan.index != 0 && plan.limit.is_none(),
            reader: reader.transpose()?,
            steps: VecDeque::new(),
            rows: None,
            remainder: None,
            counts: RowCounts::default(),
        };
        if let Some(span) = span {
            scan.directory.pieces(scan.replica.key(), &span).into_iter().try_for_each(|piece| scan.add_steps(piece))?;
        } else {
            let widened =
                scan.reader.as_ref().map(|_| ScanPlan { columns: scan.input_columns().to_vec(), ..plan.clone() });
            let plan = widened.as_ref().unwrap_or(plan);
            let rows = scan.replica.codec.scan_for_query(&scan.view, scan.replica.fragment, plan)?;
            scan.rows = Some((Box::new(rows), false));
        }
        Ok(scan)
    }

    /// Returns the number of rows that the scan has read so far, before filtering.
    pub fn rows_read(&self) -> u64 {
        self.counts.from_segments + self.counts.from_store
    }

    fn add_steps(&mut self, Piece { span, segment }: Piece) -> Result<()> {
        let Some(segment) = segment else {
            self.add_rows(span, true);
            return Ok(());
        };
        let blocks = segment.blocks_within(&span);
        if blocks.is_empty()
            || self.view.complete_through() < segment.descriptor.built_at
            || self.replica.codec.derives_any(self.input_columns())
        {
            self.add_rows(span, false);
            return Ok(());
        }
        let codec = &self.replica.codec;
        let mut reader = self.reader.take().map_or_else(|| BlockReader::new(codec, &self.columns, &[]), Ok)?;
        reader.scan.returns_binary_jsonb = true;
        if !segment.file.covers(&self.reader.insert(reader).scan) {
            self.add_rows(span, true);
            return Ok(());
        }
        let first = segment.block_span(blocks.start);
        let last = segment.block_span(blocks.end - 1);
        self.add_rows(KeySpan { lower: span.lower, upper: first.lower }, false);
        self.steps.extend(blocks.map(|block| Step::Block(segment.clone(), block)));
        self.add_rows(KeySpan { lower: last.upper, upper: span.upper }, false);
        Ok(())
    }

    fn add_rows(&mut self, span: KeySpan, needs_build: bool) {
        if span.lower < span.upper {
            self.steps.push_back(Step::Rows { span, needs_build });
        }
    }

    fn input_columns(&self) -> &[usize] {
        self.reader.as_ref().map_or(self.columns.as_slice(), |reader| reader.scan.input_columns())
    }

    fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.remainder.take() {
                if batch.num_rows() <= self.batch_size {
                    return Ok(Some(batch));
                }
                self.remainder = Some(batch.slice(self.batch_size, batch.num_rows() - self.batch_size));
                return Ok(Some(batch.slice(0, self.batch_size)));
            }
            if let Some(batch) = self.next_rows()? {
                return Ok(Some(batch));
            }
            match self.steps.pop_front() {
                Some(Step::Block(segment, block)) => self.read_block(&segment, block),
                Some(Step::Rows { span, needs_build }) => {
                    let Replica { codec, fragment, .. } = &self.replica;
                    let rows = codec.scan_span(&self.view, *fragment, &span, self.input_columns(), self.batch_size)?;
                    self.rows = Some((Box::new(rows), needs_build));
                }
                None => return Ok(None),
            }
        }
    }

    fn next_rows(&mut self) -> Result<Option<RecordBatch>> {
        let Some((rows, needs_build)) = &mut self.rows else { return Ok(None) };
        let Some(batch) = rows.next().transpose()? else {
            self.rows = None;
            return Ok(None);
        };
        self.counts.from_store += batch.num_rows() as u64;
        if *needs_build {
            self.counts.needing_build += batch.num_rows() as u64;
        }
        match &self.reader {
            Some(reader) => reader.scan.apply(&batch).map(Some),
            None => Ok(Some(batch)),
        }
    }

    /// Reads a block into `remainder`, or else makes its span the next step. An error that the segment did not cause
    /// occurs again there.
    fn read_block(&mut self, segment: &TrackedSegment, block: usize) {
        let directory = &self.directory;
        let read = |reader: &BlockReader| reader.read(&directory.patches, segment, block, &self.view);
        self.remainder = self.reader.as_ref().map_or(Ok(None), read).unwrap_or_else(|error| {
            if matches!(error.kind(), ErrorKind::DataCorrupted | ErrorKind::Io) {
                directory.discard_damaged(&segment.range, &error);
            }
            None
        });
        let needs_build = segment.is_stale(&directory.options) || !segment.range.is_open();
        if self.remainder.is_none() {
            return self.steps.push_front(Step::Rows { span: segment.block_span(block), needs_build });
        }
        let rows = segment.file.block_rows(block).len() as u64;
        effort::add_rows_read(rows);
        self.counts.from_segments += rows;
        if needs_build {
            self.counts.needing_build += rows;
        }
    }
}

impl Iterator for MergedScan {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch = self.next_batch();
        if batch.is_err() {
            self.rows = None;
            self.steps.clear();
        }
        batch.transpose()
    }
}

impl Drop for MergedScan {
    fn drop(&mut self) {
        let Directory { counters, scheduler, options, .. } = &*self.directory;
        counters.rows_from_segments.fetch_add(self.counts.from_segments, Ordering::Relaxed);
        counters.rows_from_store.fetch_add(self.counts.from_store, Ordering::Relaxed);
        let min_rows = options.min_rows as u64;
        if self.counts.needing_build >= min_rows {
            scheduler.add(&self.replica, self.counts.needing_build, 0);
        }
        // A query keeps using an unselective index until there are segments, as on a group's new leader.
        if self.reads_index_range
            && self.counts.from_store >= min_rows
            && self.directory.covered_rows(self.replica.key()) == 0
        {
            scheduler.add(&self.replica, self.counts.from_store * ROWS_PER_INDEX_ENTRY, 0);
        }
    }
}

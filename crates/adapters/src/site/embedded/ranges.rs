//! Reads the ranges of one sequence of a [`RangeScan`], all in the same view.

use super::segments::scan_plan;
use atoll_model::{ColumnMask, Result, Row, Value};
use atoll_ports::site::{KeyRange, RangeEnd, RangeScan, RowChunk, ScanRequest, SkipScan};
use atoll_storage::View;
use atoll_storage::rows::{DecodedRows, TableCodec};
use std::ops::Bound;
use std::sync::Arc;

/// The most ranges of a sequence that pass through the range cache. A longer list rarely repeats. Caching its ranges
/// would cost half as much as reading them, and displace those that do repeat.
const MAX_CACHED_RANGES: usize = 32;

/// The number of ranges from which a sequence is read in one pass, if its view and its index allow that.
const MIN_RANGES_OF_PASS: usize = 8;

/// The number of ranges after which a skip scan reads all remaining entries.
const MAX_SKIP_SCAN_RANGES: usize = 4096;

/// Returns full batches, however few rows each range has.
pub(super) struct SequenceScan {
    codec: Arc<TableCodec>,
    view: View,
    fragment: u32,
    /// The request, without its sequence.
    scan: RangeScan,
    needed: ColumnMask,
    /// The value that is appended to each row.
    position: Option<Value>,
    current: Option<DecodedRows>,
    rest: std::vec::IntoIter<KeyRange>,
    /// See [`SkipScan::only_entry`]. It applies to the ranges in `rest`.
    only_entry: Option<RangeEnd>,
    /// The entries in which a skip scan has not looked for values. All of them are read, after `rest`.
    unsearched: Option<KeyRange>,
    /// True until one pass over all ranges has been tried.
    tries_one_pass: bool,
    has_ended: bool,
}

impl SequenceScan {
    pub(super) fn new(codec: Arc<TableCodec>, view: View, mut scan: RangeScan, needed: ColumnMask) -> SequenceScan {
        let sequence = scan.sequences.pop().expect("each sequence is started separately");
        let reads_all = !scan.may_stop_early && scan.rows_per_range.is_none();
        let has_many_ranges = sequence.ranges.len() > MAX_CACHED_RANGES || scan.skip_scan.is_some();
        SequenceScan {
            codec,
            view: if has_many_ranges { view.without_range_cache() } else { view },
            fragment: sequence.fragment.0,
            position: scan.appends_position.then_some(Value::Int4(sequence.position.cast_signed())),
            tries_one_pass: sequence.ranges.len() >= MIN_RANGES_OF_PASS && reads_all,
            scan,
            needed,
            current: None,
            rest: sequence.ranges.into_iter(),
            only_entry: None,
            unsearched: None,
            has_ended: false,
        }
    }

    fn is_finished(&self) -> bool {
        self.current.is_none() && self.rest.as_slice().is_empty() && self.unsearched.is_none()
    }

    /// Takes the scan of the current range, or starts that of the next.
    fn take_scan(&mut self) -> Result<Option<DecodedRows>> {
        if self.current.is_some() {
            return Ok(self.current.take());
        }
        if let Some(skip_scan) = self.scan.skip_scan.take() {
            let (ranges, unsearched) = self.find_ranges(&skip_scan)?;
            self.rest = ranges.into_iter();
            self.only_entry = skip_scan.only_entry;
            self.unsearched = unsearched;
        }
        if std::mem::take(&mut self.tries_one_pass)
            && let Some(rows) = self.start_one_pass()?
        {
            return Ok(Some(rows));
        }
        let Some(request) = self.take_request() else { return Ok(None) };
        let mut rows = self.codec.scan_rows(&self.view, self.fragment, &scan_plan(request))?;
        rows.set_needed(self.needed);
        Ok(Some(rows))
    }

    /// Takes the next range, and returns the request that reads it.
    fn take_request(&mut self) -> Option<ScanRequest> {
        let Some(range) = self.rest.next() else {
            let range = self.unsearched.take()?;
            return Some(self.scan.request(range));
        };
        let request = self.scan.request(range);
        Some(match self.only_entry {
            Some(end) => ScanRequest { reverse: end == RangeEnd::Last, limit: Some(1), ..request },
            None => request,
        })
    }

    /// Seeks each value of the first key, and returns the ranges of a skip scan for those values. If there are too
    /// many, also returns the range of the remaining entries.
    fn find_ranges(&self, skip_scan: &SkipScan) -> Result<(Vec<KeyRange>, Option<KeyRange>)> {
        let mut ranges = Vec::new();
        let mut rest = KeyRange::ALL;
        while ranges.len() < MAX_SKIP_SCAN_RANGES {
            let plan = scan_plan(ScanRequest {
                columns: vec![skip_scan.column],
                index: self.scan.index,
                range: rest,
                reverse: false,
                limit: Some(1),
                batch_size: 1,
            });
            let batches = self.codec.scan_rows(&self.view, self.fragment, &plan)?.collect::<Result<Vec<Vec<Row>>>>()?;
            let Some(prefix) = batches.into_iter().flatten().next() else { return Ok((ranges, None)) };
            ranges.extend(skip_scan.suffixes.iter().map(|suffix| suffix.with_prefix(&prefix)));
            rest = KeyRange { lower: Bound::Excluded(prefix), upper: Bound::Unbounded };
        }
        Ok((ranges, Some(rest)))
    }

    /// Starts one scan that replaces those of all ranges.
    fn start_one_pass(&mut self) -> Result<Option<DecodedRows>> {
        let plan = scan_plan(ScanRequest { batch_size: self.scan.max_batch_size, ..self.scan.request(KeyRange::ALL) });
        let ranges = self.rest.as_slice().iter().map(|range| [&range.lower, &range.upper]);
        let Some(mut rows) = self.codec.scan_ranges(&self.view, self.fragment, &plan, ranges)? else { return Ok(None) };
        rows.set_needed(self.needed);
        self.rest = Vec::new().into_iter();
        Ok(Some(rows))
    }

    /// Returns further rows of the current range, or the first ones of the next.
    fn read(&mut self) -> Result<Vec<Row>> {
        let Some(mut current) = self.take_scan()? else { return Ok(Vec::new()) };
        let Some(rows) = current.next().transpose()? else { return Ok(Vec::new()) };
        self.current = (!current.is_finished()).then_some(current);
        Ok(rows)
    }

    /// Returns the next of the [skipped rows](RangeScan::skipped_rows).
    fn skip_chunk(&mut self) -> Result<RowChunk> {
        let wanted = self.scan.skipped_rows.min(self.scan.max_batch_size.max(1));
        let mut count = 0;
        while count < wanted
            && let Some(mut current) = self.take_scan()?
        {
            count += current.skip_rows(wanted - count)?;
            self.current = (!current.is_finished()).then_some(current);
        }
        self.scan.skipped_rows -= count;
        Ok(RowChunk::Decoded { rows: vec![Row::new(); count], is_last: self.is_finished() })
    }

    fn next_chunk(&mut self) -> Result<RowChunk> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while !self.scan.is_batch_full(rows.len(), bytes) && !self.is_finished() {
            for mut row in self.read()? {
                bytes += row.iter().map(Value::size).sum::<usize>();
                row.extend(self.position.clone());
                rows.push(row);
            }
        }
        self.scan.grow_batch();
        Ok(RowChunk::Decoded { rows, is_last: self.is_finished() })
    }
}

impl Iterator for SequenceScan {
    type Item = Result<RowChunk>;

    fn next(&mut self) -> Option<Result<RowChunk>> {
        if self.has_ended {
            return None;
        }
        let chunk = if self.scan.skipped_rows > 0 { self.skip_chunk() } else { self.next_chunk() };
        self.has_ended = chunk.is_err() || self.is_finished();
        Some(chunk)
    }
}

//! Derives split points and statistics from a replica's segments, and checks the segments against the rows.
//!
//! Invariant: a damaged segment is discarded and never makes these functions fail.

use super::directory::{Directory, Piece};
use super::merge::BlockReader;
use super::replica::Replica;
use super::segment::TrackedSegment;
use super::strata;
use crate::columns::Statistics;
use crate::kv::{FragmentSize, KeySpan, Slice, View};
use crate::rows::large::whole_size;
use atoll_model::{ColumnMask, Error, ErrorKind, Result, Value};

/// The maximum size of the rows that are read for statistics.
const STATISTICS_BYTES: u64 = 32 << 20;

/// The number of consecutive blocks that are tried as a split point.
const SPLIT_ATTEMPTS: usize = 8;

/// How much a summary may read.
#[derive(Clone, Copy, Debug)]
pub struct SummaryLimit {
    /// The number of rows beyond which only a sample of them is read.
    pub rows: u64,
    /// True if a replica within the limit is read even if it has segments, which lack its latest changes.
    pub prefers_rows: bool,
}

/// See [`Segments::split_keys`](super::Segments::split_keys).
pub(super) fn split_keys(
    directory: &Directory,
    replica: &Replica,
    view: &View,
    span: &KeySpan,
    parts: usize,
) -> Result<Vec<Vec<Value>>> {
    let mut starts: Vec<Slice> = Vec::new();
    for segment in directory.pieces(replica.key(), span).into_iter().filter_map(|piece| piece.segment) {
        starts.extend(segment.blocks_within(span).map(|block| segment.block_span(block).lower));
    }
    let parts = parts.min(starts.len());
    let mut keys = Vec::new();
    for part in 1..parts {
        // Keys cannot be decoded, so the block must still begin with a row.
        let candidates = &starts[part * starts.len() / parts..(part + 1) * starts.len() / parts];
        if let Some(stored) = candidates.iter().take(SPLIT_ATTEMPTS).find_map(|key| view.get(key).transpose()) {
            let row = replica.codec.decode_in(view, stored?.payload(), ColumnMask::NONE)?;
            keys.push(replica.codec.key.iter().map(|(position, _)| row[*position].clone()).collect());
        }
    }
    Ok(keys)
}

/// See [`Segments::summary`](super::Segments::summary).
pub(super) fn summary(
    directory: &Directory,
    replica: &Replica,
    view: &View,
    size: FragmentSize,
    limit: SummaryLimit,
) -> Result<Statistics> {
    let row_bytes = size.bytes / size.rows.max(1);
    let can_read = |rows: u64| rows <= limit.rows && rows.saturating_mul(row_bytes) <= STATISTICS_BYTES;
    if !can_read(size.rows.saturating_sub(directory.covered_rows(replica.key()))) {
        return strata::sample(&replica.codec, view, &replica.span(), size.rows);
    }
    let uses_segments = !limit.prefers_rows || !can_read(size.rows);
    let mut total = Statistics::default();
    let mut gaps = Vec::new();
    for Piece { span, segment } in directory.pieces(replica.key(), &replica.span()) {
        let stored = segment.filter(|_| uses_segments).and_then(|segment| {
            segment.file.statistics().inspect_err(|error| directory.discard_damaged(&segment.range, error)).ok()
        });
        match stored {
            Some(statistics) => total.merge(statistics),
            None => gaps.push(span),
        }
    }
    let mut bytes = 0;
    // The size is only an estimate.
    for row in gaps.iter().flat_map(|span| view.scan_span(span)).take(limit.rows as usize) {
        let (key, value) = row?;
        total.push_from(&replica.codec, view, &key, value.payload())?;
        bytes += whole_size(value.payload()) as u64;
        if bytes >= 2 * STATISTICS_BYTES {
            break;
        }
    }
    Ok(total)
}

/// See [`Segments::verify`](super::Segments::verify).
pub(super) fn verify(directory: &Directory, replica: &Replica, view: &View) -> Result<usize> {
    let mut columns = replica.all_columns();
    columns.retain(|position| !replica.codec.is_derived(*position));
    let reader = BlockReader::new(&replica.codec, &columns, &[])?;
    let mut discarded = 0;
    for segment in directory.pieces(replica.key(), &replica.span()).into_iter().filter_map(|piece| piece.segment) {
        if let Err(error) = verify_segment(directory, replica, view, &reader, &segment) {
            // If the rows cannot be read, the segment is not at fault.
            let span = KeySpan::new(segment.lower(), segment.upper());
            let columns = reader.scan.input_columns();
            let mut rows =
                replica.codec.scan_span(view, replica.fragment, &span, columns, directory.options.block_rows)?;
            rows.try_for_each(|batch| batch.map(drop))?;
            directory.discard_damaged(&segment.range, &error);
            discarded += 1;
        }
    }
    Ok(discarded)
}

fn verify_segment(
    directory: &Directory,
    replica: &Replica,
    view: &View,
    reader: &BlockReader,
    segment: &TrackedSegment,
) -> Result<()> {
    segment.file.verify()?;
    if !segment.file.covers(&reader.scan) {
        return Ok(());
    }
    let differs = || {
        Error::new(ErrorKind::DataCorrupted, format!("{} differs from the stored rows", segment.file.path().display()))
    };
    let columns = reader.scan.input_columns();
    let batch_size = directory.options.block_rows;
    for block in 0..segment.file.blocks() {
        let Some(mut unmatched) = reader.read(&directory.patches, segment, block, view)? else { continue };
        for rows in replica.codec.scan_span(view, replica.fragment, &segment.block_span(block), columns, batch_size)? {
            let rows = rows?;
            let remaining = unmatched.num_rows().checked_sub(rows.num_rows()).ok_or_else(differs)?;
            if unmatched.slice(0, rows.num_rows()) != rows {
                return Err(differs());
            }
            unmatched = unmatched.slice(rows.num_rows(), remaining);
        }
        if unmatched.num_rows() > 0 {
            return Err(differs());
        }
    }
    Ok(())
}

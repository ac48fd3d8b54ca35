//! The records of tracked ranges in the store's metadata.
//!
//! A release without tracking writes rows and leaves the records in place. It also advances the clock lease, but not
//! its copy under [`CLOCK_COPY_KEY`]. Releases up to 0.5.0 would ignore the [additions](super::additions). They expect
//! the copy under another key, which this release leaves outdated, so they discard the records.
//!
//! Invariant: a record is restored only if the lease equals one of its copies. All other records are durably removed
//! before the first commit. Test: `a_write_by_an_older_release_discards_all_segments`.

use std::sync::Arc;

use super::range::{Entry, Logged, RecordState, TrackedRange};
use crate::kv::keys::KeySpan;
use crate::kv::space::Space;
use atoll_model::Result;
use fjall::Slice;
use serde::{Deserialize, Serialize};

/// The metadata key of the copy of the clock lease.
pub(crate) const CLOCK_COPY_KEY: &[u8] = b"clock-logged";

/// The same key of the releases whose records have no additions.
pub(super) const EARLIER_CLOCK_COPY_KEY: &[u8] = b"clock-tracked";

pub(crate) const RECORD_PREFIX: &[u8] = b"range:";

#[derive(Serialize, Deserialize)]
struct Record<'a> {
    id: u64,
    space: &'a str,
    lower: &'a [u8],
    upper: &'a [u8],
    max_keys: usize,
    payload: &'a [u8],
    #[serde(borrow)]
    keys: Vec<&'a [u8]>,
}

pub(super) fn key(entry: &Entry) -> Vec<u8> {
    [RECORD_PREFIX, &entry.range.id.to_be_bytes()].concat()
}

pub(super) fn encode(entry: &Entry) -> Option<Vec<u8>> {
    let keys = entry.range.written_after(&entry.span, 0, u64::MAX)?;
    let record = Record {
        id: entry.range.id,
        space: entry.range.space.name(),
        lower: &entry.span.lower,
        upper: &entry.span.upper,
        max_keys: entry.max_keys,
        payload: &entry.payload,
        keys: keys.iter().map(|key| &**key).collect(),
    };
    postcard::to_vec(&record).ok()
}

/// Returns the ID and the payload of a record's range.
pub(crate) fn decode_payload(bytes: &[u8]) -> Option<(u64, Vec<u8>)> {
    let record: Record<'_> = postcard::from_bytes(bytes).ok()?;
    Some((record.id, record.payload.to_vec()))
}

pub(super) fn decode(
    bytes: &[u8],
    opened_at: u64,
    open_space: impl Fn(&str) -> Result<Arc<Space>>,
    free_bytes: &mut usize,
) -> Option<Entry> {
    let Record { id, space, lower, upper, max_keys, payload, keys } = postcard::from_bytes(bytes).ok()?;
    let range = TrackedRange::new(id, open_space(space).ok()?);
    if keys.iter().any(|key| range.log(key, opened_at, max_keys, free_bytes) == Logged::Rejected) {
        *free_bytes += range.close(0);
        return None;
    }
    let span = KeySpan { lower: Slice::new(lower), upper: Slice::new(upper) };
    Some(Entry {
        space: range.space.index,
        range,
        span,
        max_keys,
        payload: payload.to_vec(),
        record: RecordState::Complete,
    })
}

//! A tracked key range and its log, which maps each written key to the timestamp of its latest write.
//!
//! Invariant: a log answers only for snapshots whose writes it has all seen. It may list additional keys.
//! Tests: `segment_scans_match_row_scans`, `heavy_writes_and_purges_drop_segments_under_a_running_scan`.

use fjall::Slice;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::kv::keys::KeySpan;
use crate::kv::space::Space;

/// The approximate memory of a log entry apart from its key, in bytes.
const ENTRY_BYTES: usize = 40;

/// A registered range.
pub(super) struct Entry {
    pub(super) range: Arc<TrackedRange>,
    /// The index of the range's space.
    pub(super) space: u32,
    pub(super) span: KeySpan,
    pub(super) max_keys: usize,
    /// The owner's description of the derived data.
    pub(super) payload: Vec<u8>,
    pub(super) record: RecordState,
}

/// What the store's metadata has of a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordState {
    Missing,
    /// A record with all logged keys.
    Complete,
    /// A record, and further keys in the [additions](super::additions) from this number on.
    Extended(u64),
}

impl RecordState {
    /// Notes that an addition has a key of a range with a record.
    pub(super) fn extend(&mut self, addition: u64) {
        if *self == RecordState::Complete {
            *self = RecordState::Extended(addition);
        }
    }
}

/// The result of logging a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Logged {
    NewKey,
    KnownKey,
    /// The log is closed or exceeds a limit.
    Rejected,
}

#[derive(Default)]
struct Log {
    keys: BTreeMap<Slice, u64>,
    /// The timestamp of the latest write.
    latest: u64,
    /// The memory that is charged to the tracker.
    bytes: usize,
    /// Once the range is no longer tracked, the newest snapshot for which the log is complete.
    closed_at: Option<u64>,
}

/// A key range whose writes are logged.
pub(crate) struct TrackedRange {
    /// A number that no other range of the store has ever had.
    pub(crate) id: u64,
    pub(crate) space: Arc<Space>,
    log: RwLock<Log>,
}

impl TrackedRange {
    pub(crate) fn new(id: u64, space: Arc<Space>) -> Arc<TrackedRange> {
        Arc::new(TrackedRange { id, space, log: RwLock::default() })
    }

    /// Returns true if writes are still being logged.
    pub(crate) fn is_open(&self) -> bool {
        self.log.read().closed_at.is_none()
    }

    /// Returns the number of keys in the log.
    pub(crate) fn changed_keys(&self) -> usize {
        self.log.read().keys.len()
    }

    /// Returns the keys of `span` that were written after `since`, in order. Returns `None` if the log may lack writes
    /// that `snapshot` shows.
    pub(crate) fn written_after(&self, span: &KeySpan, since: u64, snapshot: u64) -> Option<Vec<Slice>> {
        let log = self.log.read();
        if log.closed_at.is_some_and(|closed_at| closed_at < snapshot) {
            return None;
        }
        if log.latest <= since {
            return Some(Vec::new());
        }
        let entries = log.keys.range::<Slice, _>(&span.lower..&span.upper);
        Some(entries.filter(|(_, written)| **written > since).map(|(key, _)| key.clone()).collect())
    }

    /// Logs a write and charges its memory to `free_bytes`.
    pub(super) fn log(&self, key: &[u8], timestamp: u64, max_keys: usize, free_bytes: &mut usize) -> Logged {
        let mut log = self.log.write();
        let bytes = ENTRY_BYTES + key.len();
        if log.closed_at.is_some() || bytes > *free_bytes {
            return Logged::Rejected;
        }
        log.latest = timestamp;
        let is_new = log.keys.insert(Slice::new(key), timestamp).is_none();
        if is_new {
            log.bytes += bytes;
            *free_bytes -= bytes;
        }
        match is_new {
            _ if log.keys.len() > max_keys => Logged::Rejected,
            true => Logged::NewKey,
            false => Logged::KnownKey,
        }
    }

    /// Forgets the keys from `upper` on, and returns the memory that was charged for them.
    pub(super) fn truncate(&self, upper: &Slice) -> usize {
        let mut log = self.log.write();
        let bytes: usize = log.keys.split_off(upper).keys().map(|key| ENTRY_BYTES + key.len()).sum();
        log.bytes -= bytes;
        bytes
    }

    /// Forgets the keys that have not been written after `timestamp`, and returns the memory that was charged for them.
    pub(super) fn forget(&self, timestamp: u64) -> usize {
        let mut log = self.log.write();
        if log.closed_at.is_some() {
            return 0;
        }
        let mut bytes = 0;
        log.keys.retain(|key, written| {
            bytes += if *written > timestamp { 0 } else { ENTRY_BYTES + key.len() };
            *written > timestamp
        });
        log.bytes -= bytes;
        bytes
    }

    /// Ends the log, which is complete through the given timestamp. Returns the memory that was charged for it.
    pub(super) fn close(&self, complete_through: u64) -> usize {
        let mut log = self.log.write();
        log.closed_at = Some(complete_through);
        std::mem::take(&mut log.bytes)
    }
}

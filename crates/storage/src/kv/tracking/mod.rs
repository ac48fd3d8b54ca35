//! Tracks the writes to key ranges, for data that is derived from them ([`crate::segments`], [`crate::vectors`]).
//!
//! Invariants:
//! - The committer logs a key in every registered range that contains it *before* it publishes the write.
//!   Test: `scans_are_correct_during_commits_and_builds`.
//! - A range has a record in the store's metadata only while that record lists all of its logged keys. The first later
//!   write removes the record in the same batch, which is synced. An orderly stop saves all records, and a crash
//!   therefore loses exactly the ranges that were written since they were saved.
//!   Test: `a_crash_loses_only_the_segments_that_were_written_since_they_were_saved`.
//! - Tracking never fails a commit. A range whose log would exceed a limit is abandoned.
//!   Test: `heavy_writes_and_purges_drop_segments_under_a_running_scan`.

mod range;
mod saved;

pub(crate) use range::TrackedRange;
pub(super) use saved::{CLOCK_COPY_KEY, RECORD_PREFIX, decode_payload};

use super::error::lsm_error;
use super::keys::KeySpan;
use super::site_writes::SiteWriteSet;
use super::space::{CLOCK_KEY, Space};
use super::writes::WriteSet;
use atoll_model::{Result, probes};
use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode, Slice};
use parking_lot::Mutex;
use range::Entry;
use std::path::Path;
use std::sync::Arc;

/// The largest write set whose keys are looked up one by one. A larger one is searched once for each range.
const FEW_KEYS: usize = 256;

/// The maximum number of keys that are logged from one write set. It bounds the delay of a large commit.
const MAX_COMMIT_KEYS: usize = 200_000;

/// Changes to the records of ranges: a key, and its new value or `None` to remove it.
#[derive(Default)]
pub(super) struct RecordChanges(Vec<(Vec<u8>, Option<Vec<u8>>)>);

impl RecordChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the changes to a batch, which must be synced.
    pub(super) fn add_to(self, batch: &mut OwnedWriteBatch, metadata: &Keyspace) {
        for (key, value) in self.0 {
            match value {
                Some(value) => batch.insert(metadata, key, value),
                None => batch.remove(metadata, key),
            }
        }
    }
}

/// The state that all logs share.
#[derive(Default)]
struct Ledger {
    /// The memory that the logs may still use, in bytes.
    free_bytes: usize,
    /// The timestamp of the last commit that was logged.
    logged_through: u64,
    /// The changes for the committer's next batch.
    records: RecordChanges,
    /// True if an abandoned range is still registered.
    has_abandoned: bool,
}

impl Ledger {
    fn log(&mut self, entry: &mut Entry, key: &[u8]) {
        self.remove_record(entry);
        if !entry.range.log(key, self.logged_through, entry.max_keys, &mut self.free_bytes) {
            self.abandon(entry);
        }
    }

    fn abandon(&mut self, entry: &mut Entry) {
        self.remove_record(entry);
        self.free_bytes += entry.range.close(0);
        self.has_abandoned = true;
    }

    /// Stops logging. The log remains usable for the snapshots that exist.
    fn retire(&mut self, entry: &mut Entry) {
        self.remove_record(entry);
        self.free_bytes += entry.range.close(self.logged_through);
    }

    fn remove_record(&mut self, entry: &mut Entry) {
        if std::mem::take(&mut entry.is_saved) {
            self.records.0.push((saved::key(entry), None));
        }
    }
}

#[derive(Default)]
struct Registry {
    /// Disjoint ranges, ordered by space and key.
    installed: Vec<Entry>,
    /// The ranges whose derived data is being built, or is never saved. They may overlap any others.
    pending: Vec<Entry>,
    /// True if a range was installed since the last commit round.
    has_new: bool,
    ledger: Ledger,
    on_abandon: Option<Box<dyn Fn() + Send>>,
}

impl Registry {
    /// Returns the position of the first installed range that ends after `key`.
    fn position(&self, space: u32, key: &[u8]) -> usize {
        self.installed.partition_point(|entry| (entry.space, &*entry.span.upper) <= (space, key))
    }

    fn log_part(&mut self, part: &SiteWriteSet) {
        let space = part.space.index;
        if part.map.len() <= probes::threshold("store: keys that are tracked one by one", 1, FEW_KEYS)
            && part.bulk_load.is_empty()
        {
            for (key, _) in part.map.iter() {
                let position = self.position(space, key);
                for entry in self.installed.get_mut(position).into_iter().chain(&mut self.pending) {
                    if entry.space == space && entry.span.contains(key) {
                        self.ledger.log(entry, key);
                    }
                }
            }
            return;
        }
        let mut budget = probes::threshold("store: tracked keys of a commit", 4, MAX_COMMIT_KEYS);
        for entry in self.installed.iter_mut().chain(&mut self.pending).filter(|entry| entry.space == space) {
            let limit = entry.max_keys.min(budget);
            let keys = part.keys_in(&entry.span, limit);
            budget -= keys.as_ref().map_or(limit, Vec::len);
            match keys {
                Some(keys) => keys.iter().for_each(|key| self.ledger.log(entry, key)),
                None => self.ledger.abandon(entry),
            }
        }
    }

    fn remove_closed(&mut self) {
        self.installed.retain(|entry| entry.range.is_open());
        self.pending.retain(|entry| entry.range.is_open());
        if std::mem::take(&mut self.ledger.has_abandoned)
            && let Some(on_abandon) = &self.on_abandon
        {
            on_abandon();
        }
    }

    fn save(&mut self, is_wanted: impl Fn(&Entry) -> bool) {
        for entry in self.installed.iter_mut().filter(|entry| !entry.is_saved && is_wanted(entry)) {
            if let Some(value) = saved::encode(entry) {
                self.ledger.records.0.push((saved::key(entry), Some(value)));
                entry.is_saved = true;
            }
        }
    }
}

/// The tracked ranges of a store.
pub(crate) struct Tracker {
    registry: Mutex<Registry>,
}

impl Tracker {
    /// Creates a tracker whose logs use at most `log_bytes` of memory.
    pub(super) fn new(log_bytes: usize) -> Tracker {
        let ledger = Ledger { free_bytes: log_bytes, ..Ledger::default() };
        Tracker { registry: Mutex::new(Registry { ledger, ..Registry::default() }) }
    }

    /// Logs the writes of a commit round, and returns the changes that its batch must include.
    pub(super) fn log_round<'a>(&self, commits: impl Iterator<Item = (u64, &'a WriteSet)>) -> RecordChanges {
        let mut registry = self.registry.lock();
        if !(registry.installed.is_empty() && registry.pending.is_empty()) {
            for (timestamp, writes) in commits {
                registry.ledger.logged_through = timestamp;
                writes.parts().iter().for_each(|part| registry.log_part(part));
            }
        }
        if registry.ledger.has_abandoned {
            registry.remove_closed();
        }
        if std::mem::take(&mut registry.has_new) {
            registry.save(|entry| entry.range.changed_keys() == 0);
        }
        std::mem::take(&mut registry.ledger.records)
    }

    /// Returns the changes that save all ranges, for the last batch before the store closes.
    pub(super) fn save_all(&self) -> RecordChanges {
        let mut registry = self.registry.lock();
        registry.save(|_| true);
        std::mem::take(&mut registry.ledger.records)
    }

    /// Sets the function that is called when ranges have been abandoned. It must not block or use the tracker.
    pub(crate) fn on_abandon(&self, listener: impl Fn() + Send + 'static) {
        self.registry.lock().on_abandon = Some(Box::new(listener));
    }

    /// Starts to log the writes to `span`, beginning with the next commit round. A snapshot that is taken after
    /// [`Store::await_round`](super::Store::await_round) includes all earlier writes.
    pub(crate) fn register(&self, range: Arc<TrackedRange>, span: KeySpan, max_keys: usize) {
        let space = range.space.index;
        self.registry.lock().pending.push(Entry { range, space, span, max_keys, payload: Vec::new(), is_saved: false });
    }

    /// Shortens a registered range to end at `upper`, and retires the installed ranges that it then overlaps. The next
    /// commit round saves it with `payload`. Returns false if the range has been abandoned.
    pub(crate) fn install(&self, range: &TrackedRange, upper: Slice, max_keys: usize, payload: Vec<u8>) -> bool {
        let registry = &mut *self.registry.lock();
        let Some(index) = registry.pending.iter().position(|entry| entry.range.id == range.id) else { return false };
        let mut new = Entry { max_keys, payload, ..registry.pending.swap_remove(index) };
        registry.ledger.free_bytes += range.truncate(&upper);
        new.span.upper = upper;
        let first = registry.position(new.space, &new.span.lower);
        let overlaps = |old: &&Entry| old.space == new.space && old.span.lower < new.span.upper;
        let end = first + registry.installed[first..].iter().take_while(overlaps).count();
        for mut old in registry.installed.splice(first..end, [new]) {
            registry.ledger.retire(&mut old);
        }
        registry.has_new = true;
        true
    }

    /// Removes the keys from a registered range's log that have not been written after `timestamp`.
    pub(crate) fn forget(&self, range: &TrackedRange, timestamp: u64) {
        let mut registry = self.registry.lock();
        registry.ledger.free_bytes += range.forget(timestamp);
    }

    /// Stops tracking a range, and makes its log unusable.
    pub(crate) fn abandon(&self, range: &TrackedRange) {
        self.abandon_where(|entry| entry.range.id == range.id);
    }

    /// Abandons the ranges whose first key starts with `prefix`.
    pub(super) fn abandon_prefix(&self, space: u32, prefix: &[u8]) {
        self.abandon_where(|entry| entry.space == space && entry.span.lower.starts_with(prefix));
    }

    fn abandon_where(&self, matches: impl Fn(&Entry) -> bool) {
        let registry = &mut *self.registry.lock();
        for entry in registry.installed.iter_mut().chain(&mut registry.pending).filter(|entry| matches(entry)) {
            registry.ledger.abandon(entry);
        }
        registry.remove_closed();
    }

    /// Returns the installed ranges with their payloads.
    pub(crate) fn installed(&self) -> Vec<(Arc<TrackedRange>, Vec<u8>)> {
        self.registry.lock().installed.iter().map(|entry| (entry.range.clone(), entry.payload.clone())).collect()
    }
}

/// Resumes tracking the saved ranges. Call it before the committer starts.
pub(crate) fn restore(
    tracker: &Tracker,
    db: &Database,
    metadata: &Keyspace,
    dir: &Path,
    opened_at: u64,
    open_space: impl Fn(&str) -> Result<Arc<Space>>,
) -> Result<()> {
    let failed = |error| lsm_error("reading the list of column segments in", dir, &error);
    let is_current = metadata.get(CLOCK_KEY).map_err(failed)? == metadata.get(CLOCK_COPY_KEY).map_err(failed)?;
    let mut outdated = OwnedWriteBatch::with_capacity(db.clone(), 0).durability(Some(PersistMode::SyncAll));
    let mut registry = tracker.registry.lock();
    for record in metadata.prefix(RECORD_PREFIX) {
        let (key, value) = record.into_inner().map_err(failed)?;
        match is_current
            .then(|| saved::decode(&value, opened_at, &open_space, &mut registry.ledger.free_bytes))
            .flatten()
        {
            Some(entry) => registry.installed.push(entry),
            None => outdated.remove(metadata, key),
        }
    }
    registry.installed.sort_by_key(|entry| (entry.space, entry.span.lower.clone()));
    outdated.commit().map_err(failed)
}

//! Tracks the writes to key ranges, for data that is derived from them ([`crate::segments`], [`crate::vectors`]).
//!
//! Invariants:
//! - The committer logs a key in every registered range that contains it *before* it publishes the write.
//!   Test: `scans_are_correct_during_commits_and_builds`.
//! - While a range has a record in the store's metadata, that record and the [`additions`] list all of its logged keys.
//!   The batch that writes a key also adds it, or removes the record. A crash therefore keeps the installed ranges.
//!   Test: `a_crash_keeps_the_segments_and_their_logs`.
//! - Tracking never fails a commit. A range whose log would exceed a limit is abandoned.
//!   Test: `heavy_writes_and_purges_drop_segments_under_a_running_scan`.

mod additions;
mod range;
mod saved;

pub(crate) use range::TrackedRange;
pub(super) use saved::{CLOCK_COPY_KEY, RECORD_PREFIX, decode_payload};

use super::error::lsm_error;
use super::keys::KeySpan;
use super::site_writes::SiteWriteSet;
use super::space::{CLOCK_KEY, Space};
use super::writes::WriteSet;
use additions::{Addition, Additions};
use atoll_model::{Result, probes};
use fjall::{AbstractTree as _, Database, Keyspace, OwnedWriteBatch, PersistMode, Slice};
use parking_lot::Mutex;
use range::{Entry, Logged, RecordState};
use saved::EARLIER_CLOCK_COPY_KEY;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

/// The largest write set whose keys are looked up one by one. A larger one is searched once for each range.
const FEW_KEYS: usize = 256;

/// The maximum number of keys that are logged from one write set. It bounds the delay of a large commit.
const MAX_COMMIT_KEYS: usize = 200_000;

/// The stored additions may take this fraction (1/8) of the logs' memory limit. It bounds the time to restore them.
const ADDITIONS_DIVISOR: usize = 8;

/// The number of keys after which a round saves no further records of a checkpoint, and the keys that cost as much as
/// the rest of a record.
const CHECKPOINT_KEYS: usize = 8192;
const RECORD_COST_KEYS: usize = 64;

/// Changes to the records of ranges and to their additions.
#[derive(Default)]
pub(super) struct RecordChanges {
    /// A key, and its new value or `None` to remove it. No key occurs twice.
    writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    needs_sync: bool,
}

impl RecordChanges {
    /// Returns true if a range gains or loses its record. Other changes need only be as durable as their round.
    pub(super) fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Adds the changes to the batch that commits their round.
    pub(super) fn add_to(self, batch: &mut OwnedWriteBatch, metadata: &Keyspace) {
        for (key, value) in self.writes {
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
    additions: Additions,
    /// True if an abandoned range is still registered.
    has_abandoned: bool,
}

impl Ledger {
    fn log(&mut self, entry: &mut Entry, key: &[u8]) {
        match entry.range.log(key, self.logged_through, entry.max_keys, &mut self.free_bytes) {
            Logged::NewKey if entry.record != RecordState::Missing => {
                entry.record.extend(self.additions.push(entry.range.id, key));
            }
            Logged::NewKey | Logged::KnownKey => {}
            Logged::Rejected => self.abandon(entry),
        }
    }

    /// Writes a range's record with all logged keys.
    fn save(&mut self, entry: &mut Entry) {
        let Some(value) = saved::encode(entry) else { return self.abandon(entry) };
        self.records.needs_sync |= entry.record == RecordState::Missing;
        self.records.writes.push((saved::key(entry), Some(value)));
        entry.record = RecordState::Complete;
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
        if std::mem::replace(&mut entry.record, RecordState::Missing) != RecordState::Missing {
            self.records.writes.push((saved::key(entry), None));
            self.records.needs_sync = true;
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
    /// The size of the additions above which a checkpoint starts.
    max_addition_bytes: usize,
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
            && part.layers.is_empty()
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

    /// Saves the ranges that were installed since the last round.
    fn save_new(&mut self) {
        if std::mem::take(&mut self.has_new) {
            for entry in self.installed.iter_mut().filter(|entry| entry.record == RecordState::Missing) {
                self.ledger.save(entry);
            }
        }
    }

    /// Takes the next step of a checkpoint, if one is due.
    fn advance_checkpoint(&mut self) {
        let Some(last) = self.ledger.additions.checkpoint(self.max_addition_bytes) else { return };
        probes::rare("store: the additions of tracked ranges are checkpointed");
        let max_keys = probes::threshold("store: tracked keys of a checkpoint's round", 1, CHECKPOINT_KEYS);
        let mut keys = 0;
        for entry in &mut self.installed {
            if !matches!(entry.record, RecordState::Extended(first) if first <= last) {
                continue;
            }
            if keys >= max_keys {
                return;
            }
            keys += RECORD_COST_KEYS + entry.range.changed_keys();
            self.ledger.save(entry);
        }
        let removed = self.ledger.additions.remove_checkpointed();
        self.ledger.records.writes.extend(removed.into_iter().map(|key| (key, None)));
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
        let max_addition_bytes =
            probes::threshold("store: additions of tracked ranges", 256, log_bytes / ADDITIONS_DIVISOR);
        Tracker { registry: Mutex::new(Registry { ledger, max_addition_bytes, ..Registry::default() }) }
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
        registry.save_new();
        registry.advance_checkpoint();
        if let Some((key, value)) = registry.ledger.additions.seal() {
            registry.ledger.records.writes.push((key, Some(value)));
        }
        std::mem::take(&mut registry.ledger.records)
    }

    /// Returns the changes after which all installed ranges have records, for the last batch before the store closes.
    pub(super) fn save_all(&self) -> RecordChanges {
        let mut registry = self.registry.lock();
        registry.save_new();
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
        let entry = Entry { range, space, span, max_keys, payload: Vec::new(), record: RecordState::Missing };
        self.registry.lock().pending.push(entry);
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

/// The state of a store that is being opened.
pub(super) struct Opening<'a> {
    pub(super) db: &'a Database,
    pub(super) metadata: &'a Keyspace,
    pub(super) dir: &'a Path,
    /// The timestamp of the first snapshot.
    pub(super) timestamp: u64,
    /// The last batch that was found in the journal.
    pub(super) last_batch: Option<u64>,
}

impl Tracker {
    /// Resumes tracking the saved ranges. Call it before the committer starts.
    pub(super) fn restore(&self, opening: &Opening<'_>, open_space: impl Fn(&str) -> Result<Arc<Space>>) -> Result<()> {
        let failed = |error| lsm_error("reading the list of column segments in", opening.dir, &error);
        self.registry.lock().restore(opening, open_space).map_err(failed)
    }
}

impl Registry {
    fn restore(&mut self, opening: &Opening<'_>, open_space: impl Fn(&str) -> Result<Arc<Space>>) -> fjall::Result<()> {
        let metadata = opening.metadata;
        let lease = metadata.get(CLOCK_KEY)?;
        let is_current = lease == metadata.get(CLOCK_COPY_KEY)? || lease == metadata.get(EARLIER_CLOCK_COPY_KEY)?;
        for record in metadata.prefix(RECORD_PREFIX) {
            let (key, value) = record.into_inner()?;
            let decode = || saved::decode(&value, opening.timestamp, &open_space, &mut self.ledger.free_bytes);
            match is_current.then(decode).flatten() {
                Some(entry) => self.installed.push(entry),
                None => self.ledger.records.writes.push((key.to_vec(), None)),
            }
        }
        self.installed.sort_by_key(|entry| (entry.space, entry.span.lower.clone()));
        self.replay_additions(opening)?;
        self.abandon_unjournaled(opening.last_batch);
        self.remove_closed();
        let mut batch = OwnedWriteBatch::with_capacity(opening.db.clone(), 0).durability(Some(PersistMode::SyncAll));
        std::mem::take(&mut self.ledger.records).add_to(&mut batch, metadata);
        batch.commit()
    }

    fn replay_additions(&mut self, opening: &Opening<'_>) -> fjall::Result<()> {
        let Registry { installed, ledger, .. } = self;
        let positions: HashMap<u64, usize> =
            installed.iter().enumerate().map(|(position, entry)| (entry.range.id, position)).collect();
        for record in opening.metadata.prefix(additions::PREFIX) {
            let (key, value) = record.into_inner()?;
            let Some(addition) = Addition::decode(&key, &value) else {
                probes::rare("unexpected: store: an addition of tracked ranges is malformed");
                installed.iter_mut().for_each(|entry| ledger.abandon(entry));
                ledger.records.writes.push((key.to_vec(), None));
                continue;
            };
            ledger.additions.note_stored(addition.number, value.len());
            for (range, logged) in addition.keys {
                // The other ranges have lost their records since.
                let Some(position) = positions.get(&range) else { continue };
                let entry = &mut installed[*position];
                match entry.range.log(logged, opening.timestamp, entry.max_keys, &mut ledger.free_bytes) {
                    Logged::NewKey => entry.record.extend(addition.number),
                    Logged::KnownKey => {}
                    Logged::Rejected => ledger.abandon(entry),
                }
            }
        }
        Ok(())
    }

    /// Abandons the ranges of the trees whose tables are newer than the journal. The engine syncs the journal before a
    /// flush, but can also flush a memtable that was sealed after that. Its additions may then have been lost.
    fn abandon_unjournaled(&mut self, last_batch: Option<u64>) {
        for entries in self.installed.chunk_by_mut(|a, b| a.space == b.space) {
            if entries[0].range.space.keyspace.tree.get_highest_persisted_seqno() > last_batch {
                probes::rare("store: a tree with tracked ranges is ahead of the journal");
                entries.iter_mut().for_each(|entry| self.ledger.abandon(entry));
            }
        }
    }
}

//! What the undo log keeps in memory: a summary of each generation, and the keys of the latest records. With them, most
//! reads at a recent time need no record.
//!
//! Invariants:
//! - The committer adds a round before it publishes it. A reader that takes its snapshot first therefore learns of all
//!   changes in that snapshot. Test: `reads_at_a_time_are_stable_during_commits`.
//! - The horizon is at least the time of everything discarded. Test: `retention_discards_only_unneeded_versions`.

use crate::kv::options::StoreOptions;
use atoll_model::{CommitTime, Error, ErrorKind, Result, costly_invariant, invariant, probes};
use fjall::Slice;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

/// The memory limit for the recent keys.
const MAX_RECENT_BYTES: usize = 4 << 20;

/// The number of recent keys that any read may search. That costs about as much as one seek in the tree.
const SEARCHED_KEYS: usize = 1024;

/// The size of a generation. Larger ones need more compaction, and smaller ones more seeks for an old time.
const MAX_GENERATION_BYTES: u64 = 64 << 20;

/// The least number of generations that fill the disk limit.
const MIN_GENERATIONS: u64 = 8;

/// The size that the log may have however full the disk is.
const MIN_ROOM_BYTES: u64 = 16 << 20;

/// The records of a large commit may exceed the limit while this part (1/4) of their size is free on the disk.
const SPARE_DIVISOR: u64 = 4;

/// Returns true if the disk can afford to keep the records of a large commit, which are already written.
pub(super) fn has_spare_room(options: &StoreOptions, free_bytes: u64, record_bytes: u64) -> bool {
    free_bytes.saturating_sub(options.disk_reserve) > record_bytes / SPARE_DIVISOR
}

/// The index of a space, and a fragment in it.
pub(super) type ReplicaId = (u32, u32);

/// A change to a replica that has no undo records.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Event {
    /// The values with this stamp were inserted.
    Loaded(u64),
    /// The replica was purged, or copied from another store.
    Replaced,
    /// The previous values were too large to keep, or unreadable.
    Skipped,
}

/// The times and stamps of some undo records.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) latest: CommitTime,
    pub(super) first_stamp: u64,
}

pub(super) struct Generation {
    /// The stamp of its first commit.
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// An upper bound of its times.
    pub(super) latest: CommitTime,
    /// When it was opened, and its first time. `None` if that was before the store was opened. It may then have
    /// records of any replica.
    opened: Option<(Instant, CommitTime)>,
    written_at: Instant,
    /// True if it has the records of one large commit since the store was opened.
    is_built: bool,
    records: BTreeMap<ReplicaId, Extent>,
    pub(super) events: BTreeMap<ReplicaId, Vec<(CommitTime, Event)>>,
}

impl Generation {
    pub(super) fn restored(number: u64, latest: CommitTime, bytes: u64) -> Generation {
        let (records, events) = Default::default();
        Generation { number, bytes, latest, opened: None, written_at: Instant::now(), is_built: false, records, events }
    }

    fn extent(&self, replica: ReplicaId) -> Option<Extent> {
        match self.opened {
            Some(_) => self.records.get(&replica).copied(),
            None => Some(Extent { latest: self.latest, first_stamp: self.number }),
        }
    }

    fn events_of(&self, replica: ReplicaId) -> &[(CommitTime, Event)] {
        self.events.get(&replica).map(Vec::as_slice).unwrap_or_default()
    }
}

pub(super) struct RecentKey {
    pub(super) replica: ReplicaId,
    pub(super) key: Slice,
    pub(super) time: CommitTime,
    pub(super) stamp: u64,
}

impl RecentKey {
    fn bytes(&self) -> usize {
        size_of::<(CommitTime, RecentKey)>() + self.key.len()
    }
}

/// The generation of a large commit, whose records are already in the tree.
pub(super) struct BuiltGeneration {
    /// The stamp of its build, which the commit's values have.
    pub(super) number: u64,
    pub(super) time: CommitTime,
    pub(super) bytes: u64,
    pub(super) replicas: Vec<ReplicaId>,
}

/// What a commit round adds to a generation.
#[derive(Default)]
pub(super) struct Additions {
    pub(super) bytes: u64,
    pub(super) latest: CommitTime,
    pub(super) records: Vec<(ReplicaId, Extent)>,
    pub(super) events: Vec<(ReplicaId, CommitTime, Event)>,
    pub(super) keys: Vec<RecentKey>,
    pub(super) built: Vec<BuiltGeneration>,
    /// The highest time of a record that is missing from `keys`.
    pub(super) unlisted: CommitTime,
}

/// The changes to a replica after some time.
pub(super) struct Changes {
    /// The generations with their records, oldest first.
    pub(super) generations: Vec<u64>,
    /// The sorted keys of those records, if they are known.
    pub(super) keys: Option<Vec<Slice>>,
    /// The sorted stamps of the loads.
    pub(super) loads: Vec<u64>,
    /// A lower bound of the stamps of all values that the changes have written.
    pub(super) first_stamp: u64,
}

#[derive(Default)]
pub(super) struct Generations {
    /// Oldest first.
    pub(super) list: VecDeque<Generation>,
    pub(super) bytes: u64,
    pub(super) horizon: CommitTime,
    /// An upper bound of all times.
    pub(super) latest: CommitTime,
    /// The upper bound that is stored for the newest generation.
    pub(super) saved_through: CommitTime,
    pub(super) has_local_times: bool,
    /// The stamp after which all commits were recorded, if the times are local.
    pub(super) start: u64,
    /// The arguments of [`Store::retain`](crate::kv::Store::retain).
    pub(super) unneeded_through: CommitTime,
    pub(super) disk_limit: Option<u64>,
    /// The keys of the latest records, each with an upper bound of its time and of all times before it.
    recent: VecDeque<(CommitTime, RecentKey)>,
    recent_bytes: usize,
    /// An upper bound of the times of the records that are missing from `recent`.
    pub(super) unlisted: CommitTime,
}

impl Generations {
    /// Returns the size limit. The log never exceeds the free space, so it shrinks as the disk fills up.
    pub(super) fn limit(&self, options: &StoreOptions, free_bytes: u64) -> u64 {
        let room = free_bytes.saturating_sub(options.disk_reserve).max(MIN_ROOM_BYTES);
        self.disk_limit.unwrap_or(options.undo_bytes).min(room)
    }

    /// The largest commit does not count while the disk has room, so that it cannot end all open snapshots by itself.
    fn exceeds_limit(&self, options: &StoreOptions, free_bytes: u64) -> bool {
        let limit = self.limit(options, free_bytes);
        if self.bytes <= limit {
            return false;
        }
        let built = self.list.iter().filter(|generation| generation.is_built).map(|generation| generation.bytes);
        let exempt = built.max().filter(|bytes| has_spare_room(options, free_bytes, *bytes));
        self.bytes - exempt.unwrap_or(0) > limit
    }

    fn has_expired(&self, options: &StoreOptions, written_at: Instant, time: CommitTime) -> bool {
        time <= self.unneeded_through && written_at.elapsed() >= options.min_undo_age
    }

    pub(super) fn can_discard(&self, options: &StoreOptions, free_bytes: u64) -> bool {
        self.list.front().is_some_and(|oldest| {
            self.exceeds_limit(options, free_bytes) || self.has_expired(options, oldest.written_at, oldest.latest)
        })
    }

    /// Discards the generations that have expired or exceed the limit. Returns true if there were any.
    pub(super) fn discard(&mut self, options: &StoreOptions, free_bytes: u64) -> bool {
        let count = self.list.len();
        while self.can_discard(options, free_bytes)
            && let Some(oldest) = self.list.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.horizon = self.horizon.max(oldest.latest);
        }
        costly_invariant!(
            self.bytes == self.list.iter().map(|generation| generation.bytes).sum::<u64>(),
            "the size of the undo log is that of its generations"
        );
        self.list.len() < count
    }

    /// Returns the newest generation, unless it is full or has begun to expire.
    pub(super) fn writable(&self, options: &StoreOptions, limit: u64) -> Option<u64> {
        let newest = self.list.back()?;
        let (opened_at, first_time) = newest.opened?;
        let has_room = newest.bytes
            < (limit / MIN_GENERATIONS).min(probes::threshold(
                "undo: bytes in a generation",
                16 << 10,
                MAX_GENERATION_BYTES,
            ));
        (has_room && !self.has_expired(options, opened_at, first_time)).then_some(newest.number)
    }

    /// Adds to the newest generation, or opens the next one.
    pub(super) fn add(&mut self, number: u64, additions: Additions) {
        let Additions { bytes, latest, records, events, keys, built, unlisted } = additions;
        let now = Instant::now();
        if self.list.back().is_none_or(|newest| newest.number != number) {
            costly_invariant!(self.list.back().is_none_or(|newest| newest.number < number), "generations ascend");
            self.list.push_back(Generation { opened: Some((now, latest)), ..Generation::restored(number, latest, 0) });
            self.saved_through = CommitTime::default();
        }
        for generation in built {
            self.insert_built(generation, now);
        }
        let Some(newest) = self.list.back_mut() else { return };
        (newest.bytes, newest.latest, newest.written_at) = (newest.bytes + bytes, newest.latest.max(latest), now);
        for (replica, extent) in records {
            let known = newest.records.entry(replica).or_insert(extent);
            known.latest = known.latest.max(extent.latest);
        }
        for (replica, time, event) in events {
            newest.events.entry(replica).or_default().push((time, event));
        }
        self.bytes += bytes;
        self.latest = self.latest.max(latest);
        self.unlisted = self.unlisted.max(unlisted);
        let max_recent_bytes = probes::threshold("undo: bytes of recent keys", 256, MAX_RECENT_BYTES);
        for key in keys {
            costly_invariant!(self.is_in_time_order(&key), "the commits of a key arrive in the order of their times");
            self.recent_bytes += key.bytes();
            while self.recent_bytes > max_recent_bytes
                && let Some((_, evicted)) = self.recent.pop_front()
            {
                self.recent_bytes -= evicted.bytes();
                self.unlisted = self.unlisted.max(evicted.time);
            }
            self.recent.push_back((self.latest, key));
        }
    }

    fn insert_built(&mut self, built: BuiltGeneration, now: Instant) {
        let BuiltGeneration { number, time, bytes, replicas } = built;
        let position = self.list.partition_point(|other| other.number < number);
        invariant!(position < self.list.len(), "the generation of a large commit is never the newest");
        let extent = Extent { latest: time, first_stamp: number };
        let records = replicas.into_iter().map(|replica| (replica, extent)).collect();
        let generation = Generation {
            opened: Some((now, time)),
            is_built: true,
            records,
            ..Generation::restored(number, time, bytes)
        };
        self.list.insert(position, generation);
        self.bytes += bytes;
        self.unlisted = self.unlisted.max(time);
        self.saved_through = CommitTime::default();
    }

    /// Returns false if a read can still see a record of the same key with a later time.
    fn is_in_time_order(&self, new: &RecentKey) -> bool {
        let events = self.list.iter().flat_map(|generation| generation.events_of(new.replica));
        let replacements = events.filter(|(_, event)| matches!(event, Event::Replaced)).map(|(time, _)| *time);
        let since = replacements.fold(self.horizon.max(new.time), Ord::max);
        let mut candidates = self.recent.iter().rev().take_while(|(bound, _)| *bound > since);
        !candidates.any(|(_, old)| old.time > since && old.replica == new.replica && old.key == new.key)
    }

    pub(super) fn last_change(&self, replica: ReplicaId) -> CommitTime {
        let times = self.list.iter().flat_map(|generation| {
            let events = generation.events_of(replica).iter().map(|(time, _)| *time);
            events.chain(generation.extent(replica).map(|extent| extent.latest))
        });
        times.fold(self.horizon, Ord::max)
    }

    /// Returns false if no replica in a space has changed after `at`.
    pub(super) fn may_have_changed(&self, space: u32, at: CommitTime) -> bool {
        let replicas = (space, 0)..=(space, u32::MAX);
        let has_change = |generation: &Generation| {
            generation.opened.is_none()
                || generation.records.range(replicas.clone()).any(|(_, extent)| extent.latest > at)
                || generation.events.range(replicas.clone()).flat_map(|(_, events)| events).any(|(time, _)| *time > at)
        };
        at < self.horizon || self.list.iter().filter(|generation| generation.latest > at).any(has_change)
    }

    /// Returns the changes to a replica after `at`, or `None` if there are certainly none.
    ///
    /// # Errors
    /// `SnapshotTooOld` or `SerializationFailure` if they cannot be undone.
    pub(super) fn changes_after(&self, replica: ReplicaId, at: CommitTime) -> Result<Option<Changes>> {
        if at < self.horizon {
            probes::rare("undo: a read is below the horizon");
            return Err(too_old("The row versions of the snapshot have been discarded."));
        }
        if self.has_local_times && at.micros < self.start {
            return Err(too_old("The server did not keep row versions at that time."));
        }
        if self.latest <= at {
            return Ok(None);
        }
        let mut changes = Changes { generations: Vec::new(), keys: None, loads: Vec::new(), first_stamp: u64::MAX };
        for generation in self.list.iter().filter(|generation| generation.latest > at) {
            if let Some(extent) = generation.extent(replica).filter(|extent| extent.latest > at) {
                changes.generations.push(generation.number);
                changes.first_stamp = changes.first_stamp.min(extent.first_stamp);
            }
            for (_, event) in generation.events_of(replica).iter().filter(|(time, _)| *time > at) {
                match event {
                    Event::Loaded(stamp) => changes.loads.push(*stamp),
                    Event::Replaced => return Err(replaced()),
                    Event::Skipped => {
                        return Err(too_old(
                            "The rows that a later change has replaced were too large to keep, or unreadable.",
                        ));
                    }
                }
            }
        }
        if changes.generations.is_empty() && changes.loads.is_empty() {
            return Ok(None);
        }
        let are_few = self
            .recent
            .iter()
            .nth_back(probes::threshold("undo: recent keys that a read searches", 1, SEARCHED_KEYS))
            .is_none_or(|(bound, _)| *bound <= at);
        if are_few && let Some((keys, first_stamp)) = self.recent_keys(replica, at, |_| true, usize::MAX) {
            (changes.keys, changes.first_stamp) = (Some(keys), first_stamp);
        }
        changes.loads.sort_unstable();
        changes.first_stamp = changes.first_stamp.min(changes.loads.first().copied().unwrap_or(u64::MAX));
        Ok(Some(changes))
    }

    /// Returns the sorted keys of the wanted records after `at`, and their lowest stamp. Returns `None` if they are not
    /// all known, or if there are more than `limit`.
    pub(super) fn recent_keys(
        &self,
        replica: ReplicaId,
        at: CommitTime,
        is_wanted: impl Fn(&[u8]) -> bool,
        limit: usize,
    ) -> Option<(Vec<Slice>, u64)> {
        if self.unlisted > at {
            return None;
        }
        let mut keys = Vec::new();
        let mut first_stamp = u64::MAX;
        for (_, recent) in self.recent.iter().rev().take_while(|(bound, _)| *bound > at) {
            if recent.replica == replica && recent.time > at && is_wanted(&recent.key) {
                if keys.len() == limit {
                    return None;
                }
                keys.push(recent.key.clone());
                first_stamp = recent.stamp;
            }
        }
        keys.sort_unstable();
        keys.dedup();
        Some((keys, first_stamp))
    }
}

fn too_old(detail: &'static str) -> Error {
    Error::new(ErrorKind::SnapshotTooOld, "snapshot too old")
        .detail(detail)
        .hint("Use a later snapshot, or raise the cluster settings snapshot_retention and snapshot_disk_limit.")
}

fn replaced() -> Error {
    probes::rare("undo: a read meets a replica that was replaced");
    let message = "could not serialize access: a replica was rebuilt or removed after the snapshot was taken";
    Error::new(ErrorKind::SerializationFailure, message).hint("The transaction might succeed if retried.")
}

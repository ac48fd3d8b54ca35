//! The log of an owner's explicit locks, with which it can [roll back](super::rollback) to a savepoint.
//!
//! Each lock or upgrade has the *level* that was current when it was requested. The level rises with each savepoint
//! and is never reused. A rollback therefore need not change a [set](super::set): it marks levels as undone.
//!
//! Invariant: a rollback to a savepoint undoes exactly the requests since then.
//! Tests: `rollback_undoes_each_upgrade_and_wakes_waiters`, `spilled_locks_match_the_model`.

use super::LockMode;
use super::ids::LockKey;
use std::ops::Range;

pub(super) type Level = u64;

/// The levels that rollbacks have undone, as ascending ranges. There is at most one for each savepoint.
#[derive(Clone, Default)]
pub(super) struct UndoneLevels(Vec<Range<Level>>);

impl UndoneLevels {
    pub(super) fn contains(&self, level: Level) -> bool {
        self.0.get(self.0.partition_point(|range| range.end <= level)).is_some_and(|range| range.start <= level)
    }

    /// Adds the levels from that of a savepoint to the current one.
    pub(super) fn add(&mut self, levels: Range<Level>) {
        self.0.truncate(self.0.partition_point(|range| range.start < levels.start));
        self.0.push(levels);
    }
}

/// A request for a lock on one key. It may not have been granted.
#[derive(Clone)]
pub(super) struct LogEntry {
    pub(super) key: LockKey,
    /// The mode that the owner held before, if the request is an upgrade.
    pub(super) previous: Option<LockMode>,
    level: Level,
}

#[derive(Clone, Copy)]
struct Savepoint {
    /// The number of entries before it.
    entries: usize,
    /// The first level after it.
    level: Level,
}

/// An owner's requests, oldest first.
#[derive(Default)]
pub(super) struct LockLog {
    pub(super) entries: Vec<LogEntry>,
    savepoints: Vec<Savepoint>,
    /// The level of the next request.
    pub(super) level: Level,
    /// An upper bound on the levels of the implicit locks that are not undone. `None` if there have been none.
    implicit_level: Option<Level>,
    pub(super) undone: UndoneLevels,
    /// True if a rollback to a savepoint has removed an entry.
    has_removed_entries: bool,
}

impl LockLog {
    /// Returns true if no request has been recorded, not even one that is undone.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.implicit_level.is_none() && !self.has_removed_entries
    }

    /// Records an explicit request at the current level.
    pub(super) fn record(&mut self, key: &LockKey, previous: Option<LockMode>) {
        self.record_at(key, previous, self.level);
    }

    pub(super) fn record_at(&mut self, key: &LockKey, previous: Option<LockMode>, level: Level) {
        // An upgrade before the first savepoint cannot be undone, and its key is already recorded.
        if previous.is_none() || level > 0 {
            self.entries.push(LogEntry { key: key.clone(), previous, level });
        }
    }

    /// Records that a set has received a lock.
    pub(super) fn record_implicit(&mut self, level: Level) {
        self.implicit_level = self.implicit_level.max(Some(level));
    }

    /// Creates a savepoint. Returns the previous one if nothing has been requested since.
    pub(super) fn savepoint(&mut self) -> u32 {
        let entries = self.entries.len();
        if self.savepoints.last().is_none_or(|last| last.entries != entries || self.implicit_level >= Some(last.level))
        {
            self.level += 1;
            self.savepoints.push(Savepoint { entries, level: self.level });
        }
        self.savepoints.len() as u32 - 1
    }

    /// Frees the savepoints after `savepoint`.
    pub(super) fn release_after(&mut self, savepoint: u32) {
        self.savepoints.truncate(savepoint as usize + 1);
    }

    /// Returns the first level after a savepoint, if a set has received a lock since then.
    pub(super) fn implicit_locks_since(&self, savepoint: u32) -> Option<Level> {
        let level = self.savepoints.get(savepoint as usize)?.level;
        (self.implicit_level >= Some(level)).then_some(level)
    }

    /// Undoes the implicit locks since a savepoint. Removes and returns the explicit requests since then.
    pub(super) fn rollback_to(&mut self, savepoint: u32) -> Vec<LogEntry> {
        let Some(Savepoint { entries, level }) = self.savepoints.get(savepoint as usize).copied() else {
            return Vec::new();
        };
        self.savepoints.truncate(savepoint as usize + 1);
        if self.implicit_level >= Some(level) {
            self.level += 1;
            self.undone.add(level..self.level);
            self.implicit_level = Some(level - 1);
        }
        // The explicit copy of an older implicit lock stays.
        let removed: Vec<LogEntry> = self.entries.extract_if(entries.., |entry| entry.level >= level).collect();
        self.has_removed_entries |= !removed.is_empty();
        removed
    }
}

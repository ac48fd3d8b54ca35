//! The log of an owner's locks, with which it can [roll back](super::rollback) to a savepoint.
//!
//! The *level* of a lock or an upgrade is the number of savepoints that existed when it was requested.
//!
//! Invariant: a rollback to savepoint `n` undoes exactly the requests whose level is greater than `n`. Escalated
//! [ranges](super::ranges) have no level and are never undone. Tests: `rollback_undoes_each_upgrade_and_wakes_waiters`,
//! `rollback_releases_only_newer_bulk_locks`.

use super::ids::LockKey;
use super::{LockMode, SortedMap};

/// A request for a lock on one key. It may not have been granted.
#[derive(Clone)]
pub(super) struct LogEntry {
    pub(super) key: LockKey,
    /// The mode that the owner held before, if the request is an upgrade.
    pub(super) previous: Option<LockMode>,
    pub(super) level: u32,
}

/// An owner's requests, oldest first.
#[derive(Default)]
pub(super) struct LockLog {
    pub(super) entries: Vec<LogEntry>,
    /// The number of entries at each savepoint.
    pub(super) savepoints: Vec<usize>,
    /// An upper bound on the levels of the keys in the owner's runs.
    pub(super) run_level: u32,
    /// True if a rollback to a savepoint has undone a request.
    pub(super) has_undone: bool,
}

impl LockLog {
    pub(super) fn level(&self) -> u32 {
        self.savepoints.len() as u32
    }

    /// Records a request at the current level.
    pub(super) fn record(&mut self, key: &LockKey, previous: Option<LockMode>) {
        let level = self.level();
        // An upgrade before the first savepoint cannot be undone, and its key is already recorded.
        if previous.is_none() || level > 0 {
            self.entries.push(LogEntry { key: key.clone(), previous, level });
        }
    }

    /// Records a lock that belongs to the given level instead of the current one.
    pub(super) fn record_at(&mut self, key: LockKey, level: u32) {
        self.entries.push(LogEntry { key, previous: None, level });
    }

    /// Adds keys to one of the owner's runs. A key's payload is its level, or empty for level 0.
    pub(super) fn extend_run<'a>(&mut self, run: &mut SortedMap, keys: impl Iterator<Item = &'a [u8]>) {
        self.run_level = self.level();
        let level = self.run_level.to_le_bytes();
        let payload = if self.run_level == 0 { &level[..0] } else { &level[..] };
        let entries: Vec<_> = keys.map(|key| (key, payload)).collect();
        let mut rest = entries.as_slice();
        while let Some(&(key, _)) = rest.split_off_first() {
            if self.run_level == 0 || !run.contains(key) {
                run.set(key, Some(payload));
            }
            let count = run.fill_page(rest, &SortedMap::default());
            rest = &rest[count..];
        }
    }
}

/// Decodes the payload of a key in a run.
pub(super) fn decode_level(payload: Option<&[u8]>) -> u32 {
    payload.and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_le_bytes)
}

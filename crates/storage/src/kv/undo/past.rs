//! Reads keys at a past time, and finds out whether they have changed since.
//!
//! Invariant: current values and undo records come from one snapshot, so neither later commits nor a rising horizon
//! affect an open view. Test: `disk_limit_discards_the_oldest_versions`.

use super::generations::{Changes, Generations};
use super::{UndoLog, format};
use crate::kv::error::lsm_error;
use crate::kv::keys::MAX_KEY;
use crate::kv::reads::{Range, contains};
use crate::kv::snapshots::Published;
use crate::kv::space::Space;
use atoll_model::{CommitTime, Error, Result, costly_invariant};
use fjall::{Keyspace, Readable as _, Slice};
use parking_lot::RwLock;
use std::sync::Arc;

/// The difference between a fragment in a snapshot and at an earlier time.
pub(crate) struct Past {
    pub(super) records: Keyspace,
    pub(super) snapshot: Arc<Published>,
    pub(super) space: Arc<Space>,
    pub(super) at: CommitTime,
    pub(super) changes: Changes,
    fragment: u32,
    generations: Arc<RwLock<Generations>>,
}

fn stamp_of(stored: &[u8]) -> Option<u64> {
    stored.first_chunk::<8>().copied().map(u64::from_le_bytes)
}

impl Past {
    /// Returns `None` if the fragment has not changed after `at`.
    pub(crate) fn find(
        undo: &UndoLog,
        snapshot: &Arc<Published>,
        space: &Arc<Space>,
        fragment: u32,
        at: CommitTime,
    ) -> Result<Option<Past>> {
        let generations = undo.generations.read();
        Ok(generations.changes_after((space.index, fragment), at)?.map(|changes| Past {
            records: undo.keyspace.clone(),
            snapshot: snapshot.clone(),
            space: space.clone(),
            at,
            changes,
            fragment,
            generations: undo.generations.clone(),
        }))
    }

    /// Returns a stamp up to which no commit needs to be undone.
    pub(crate) fn unchanged_through(&self) -> u64 {
        self.changes.first_stamp.saturating_sub(1)
    }

    /// Returns the past value of a key, given its value in the snapshot.
    pub(crate) fn value(&self, key: &[u8], current: Option<Slice>) -> Result<Option<Slice>> {
        Ok(self.record_for(key, current.as_deref())?.or(current).filter(|stored| self.is_visible(stored)))
    }

    /// Returns true if a key has another version in the snapshot, where its value is `current`.
    pub(crate) fn has_changed(&self, key: &[u8], current: Option<&[u8]>) -> Result<bool> {
        Ok(match self.record_for(key, current)? {
            Some(previous) => current.is_some() || self.is_visible(&previous),
            None => current.is_some_and(|stored| !self.is_visible(stored)),
        })
    }

    /// Returns false for the record of an absent key, and for a value that a later load has inserted.
    pub(super) fn is_visible(&self, stored: &[u8]) -> bool {
        !stored.is_empty() && stamp_of(stored).is_none_or(|stamp| self.changes.loads.binary_search(&stamp).is_err())
    }

    /// Like [`Past::record`], but avoids the search where possible.
    fn record_for(&self, key: &[u8], current: Option<&[u8]>) -> Result<Option<Slice>> {
        let is_old = current.and_then(stamp_of).is_some_and(|stamp| stamp < self.changes.first_stamp);
        if !is_old && !self.is_unlisted(key) {
            return self.record(key);
        }
        // A round that has failed can leave a record of the value that is still current.
        costly_invariant!(
            self.record(key).ok().flatten().is_none_or(|previous| previous[..] == *current.unwrap_or_default()),
            "a key that counts as unchanged since {:?} has no undo record of another value",
            self.at
        );
        Ok(None)
    }

    /// Returns true if the keys with records are known, and this is not one of them.
    pub(super) fn is_unlisted(&self, key: &[u8]) -> bool {
        self.changes.keys.as_ref().is_some_and(|keys| keys.binary_search_by(|listed| listed[..].cmp(key)).is_err())
    }

    /// Returns sorted keys that include all in a range with records after the time, if at most `limit` are needed and
    /// the log still lists them.
    pub(super) fn changed_keys(&self, range: &Range, limit: usize) -> Option<Vec<Slice>> {
        let replica = (self.space.index, self.fragment);
        let listed = self.generations.read().recent_keys(replica, self.at, |key| contains(range, key), limit);
        listed.map(|(keys, _)| keys)
    }

    /// Returns the value of a key's oldest record after the time.
    pub(super) fn record(&self, key: &[u8]) -> Result<Option<Slice>> {
        self.changes.generations.iter().find_map(|generation| self.record_in(*generation, key).transpose()).transpose()
    }

    pub(super) fn record_in(&self, generation: u64, key: &[u8]) -> Result<Option<Slice>> {
        let [first, last] =
            [self.at.next(), CommitTime::MAX].map(|time| format::record_key(generation, &self.space, key, time));
        if first.len() > MAX_KEY {
            return Ok(None);
        }
        let entry = self.snapshot.snapshot.range(&self.records, first..=last).next().map(fjall::Guard::into_inner);
        Ok(entry.transpose().map_err(|error| self.read_error(&error))?.map(|(_, value)| value))
    }

    pub(super) fn read_error(&self, error: &fjall::Error) -> Error {
        self.space.damage.report(lsm_error("reading", self.records.path(), error))
    }
}

//! Reads keys at a past time, and finds out whether they have changed since.
//!
//! Invariant: current values and undo records come from one snapshot, so neither later commits nor a rising horizon
//! affect an open view. Test: `disk_limit_discards_the_oldest_versions`.

use super::generations::Changes;
use super::{format, fragment_of, overlay};
use crate::kv::error::lsm_error;
use crate::kv::reads::{Range, ReadSet, serialization_failure};
use crate::kv::store::{Published, Shared, Space};
use crate::kv::view::View;
use crate::kv::writes::MAX_KEY;
use atoll_model::{CommitTime, Error, Result};
use fjall::{Keyspace, Readable as _, Slice};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// A transaction's writes so far, and the fragment that it is about to read at a past time.
pub struct PastView {
    pub(crate) shared: Arc<Shared>,
    pub(crate) view: View,
    pub(crate) fragment: u32,
    pub(crate) at: CommitTime,
}

impl PastView {
    /// Waits for the store's commits in progress that the time may include, and returns a view of the fragment.
    ///
    /// # Errors
    /// `SnapshotTooOld` below the horizon, `SerializationFailure` if the replica was replaced after the time, or
    /// `SiteUnavailable` if a commit stays in doubt.
    pub async fn open(self) -> Result<View> {
        let PastView { shared, view, fragment, at } = self;
        shared.await_commits(fragment, at).await?;
        let snapshot = shared.published.load_full();
        let past = Past::find(&shared, &snapshot, &view.space, fragment, at)?.map(Arc::new);
        Ok(View { snapshot, past, ..view })
    }
}

/// The difference between a fragment in a snapshot and at an earlier time.
pub(crate) struct Past {
    pub(super) records: Keyspace,
    pub(super) snapshot: Arc<Published>,
    pub(super) space: Arc<Space>,
    pub(super) at: CommitTime,
    pub(super) changes: Changes,
}

fn stamp_of(stored: &[u8]) -> Option<u64> {
    stored.first_chunk::<8>().copied().map(u64::from_le_bytes)
}

impl Past {
    /// Returns `None` if the fragment has not changed after `at`.
    pub(crate) fn find(
        shared: &Shared,
        snapshot: &Arc<Published>,
        space: &Arc<Space>,
        fragment: u32,
        at: CommitTime,
    ) -> Result<Option<Past>> {
        let generations = shared.undo.generations.read();
        Ok(generations.changes_after((space.index, fragment), at)?.map(|changes| Past {
            records: shared.undo.keyspace.clone(),
            snapshot: snapshot.clone(),
            space: space.clone(),
            at,
            changes,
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
        if is_old || self.is_unlisted(key) { Ok(None) } else { self.record(key) }
    }

    /// Returns true if the keys with records are known, and this is not one of them.
    fn is_unlisted(&self, key: &[u8]) -> bool {
        self.changes.keys.as_ref().is_some_and(|keys| keys.binary_search_by(|listed| listed[..].cmp(key)).is_err())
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
        lsm_error("reading", self.records.path(), error)
    }

    /// Returns true if any of the keys or ranges has changed. A load counts as a change of every range.
    fn affects(self: &Arc<Self>, reads: &FragmentReads<'_>) -> Result<bool> {
        let has_loads = !self.changes.loads.is_empty();
        for key in reads.keys.iter().filter(|key| has_loads || !self.is_unlisted(key)) {
            if self.has_changed(key, self.snapshot.read(&self.space, key)?.as_deref())? {
                return Ok(true);
            }
        }
        for entry in reads.ranges.iter().flat_map(|range| overlay::records(self, range, false)) {
            if entry?.1.is_some() {
                return Ok(true);
            }
        }
        Ok(has_loads && !reads.ranges.is_empty())
    }
}

#[derive(Default)]
struct FragmentReads<'a> {
    keys: Vec<&'a Slice>,
    ranges: Vec<&'a Range>,
}

/// Checks that no published commit after `at` has changed what a transaction has read. Returns the stamp after which
/// the committer must continue the check.
///
/// # Errors
/// `SerializationFailure`, or as [`PastView::open`].
pub(crate) fn validate_reads(shared: &Shared, reads: &ReadSet, at: CommitTime) -> Result<u64> {
    let snapshot = shared.published.load_full();
    for (index, keys, ranges) in reads.sites() {
        if !shared.undo.generations.read().may_have_changed(index, at) {
            continue;
        }
        let mut by_fragment = BTreeMap::<u32, FragmentReads<'_>>::new();
        for (fragment, key) in keys.filter_map(|key| Some((fragment_of(key)?, key))) {
            by_fragment.entry(fragment).or_default().keys.push(key);
        }
        for range in ranges {
            // Only a read set that has outgrown its memory has a range without a lower bound.
            let (Bound::Included(lower) | Bound::Excluded(lower)) = &range.0 else {
                return Err(serialization_failure());
            };
            if let Some(fragment) = fragment_of(lower) {
                by_fragment.entry(fragment).or_default().ranges.push(range);
            }
        }
        let space = shared.spaces.read()[index as usize].clone();
        for (fragment, reads) in by_fragment {
            if let Some(past) = Past::find(shared, &snapshot, &space, fragment, at)?
                && Arc::new(past).affects(&reads)?
            {
                return Err(serialization_failure());
            }
        }
    }
    Ok(snapshot.timestamp)
}

//! A transaction's reads at a past time, and the detection of concurrent changes to the keys that it locks.
//!
//! Invariant: for a transaction that reads at time T, a commit is concurrent exactly if its time is after T, whenever
//! the store has applied it. Test: `conflicts_depend_on_times_and_not_on_arrival`.

use super::{Isolation, State, Txn};
use crate::kv::lookups::Lookups;
use crate::kv::past_view::PastView;
use crate::kv::shared::Shared;
use crate::kv::snapshots::Published;
use crate::kv::sorted::INDEX_PREFIX_LEN;
use crate::kv::space::Space;
use crate::kv::undo::{self, Past};
use crate::kv::value::StoredValue;
use crate::kv::versioning::Timing;
use crate::kv::view::View;
use atoll_model::{CommitTime, Error, Result};
use std::sync::Arc;

impl State {
    /// Returns the snapshot, or takes a new one if it was released.
    pub(super) fn snapshot(&mut self, shared: &Shared) -> Arc<Published> {
        self.snapshot.get_or_insert_with(|| shared.published.load_full()).clone()
    }

    /// Validates the reads at a past time. Returns the stamp after which the committer must validate all reads.
    pub(super) fn validate_past_reads(&self, shared: &Shared) -> Result<u64> {
        match (self.read_time, &self.reads) {
            (Some(at), Some(reads)) => {
                undo::validate_reads(&shared.undo, &shared.published.load_full(), &shared.spaces, &reads.lock(), at)
            }
            _ => Ok(self.snapshot_stamp),
        }
    }
}

impl Txn {
    /// Sets the time for [`Txn::past_view`] and for conflicts. In `ReadCommitted`, it lasts until the next statement.
    ///
    /// All other reads ignore the time. Above `ReadCommitted`, their snapshot is released until one of them needs it,
    /// so that a long transaction holds back no compaction.
    pub fn read_at(&self, at: CommitTime) {
        let mut state = self.state.lock();
        if state.read_time.replace(at).is_none() && self.options.isolation != Isolation::ReadCommitted {
            state.snapshot = None;
        }
    }

    /// Freezes the transaction's writes for reading a fragment at its time. Returns `None` if it has no time.
    pub fn past_view(&self, space: &Arc<Space>, fragment: u32) -> Option<PastView> {
        let (at, reads) = {
            let state = self.state.lock();
            (state.read_time?, state.reads.clone())
        };
        Some(PastView { shared: self.shared.clone(), view: View { reads, ..self.newest_view(space) }, fragment, at })
    }

    /// Decides the time of the commit. Without this call, it is visible at all times, unless the store
    /// [uses its local clock](crate::kv::Store::use_local_clock).
    pub fn set_timing(&self, timing: Timing) {
        self.state.lock().writes.versioning.timing = Some(timing);
    }

    /// Returns a time after which no commit has changed a fragment.
    pub(crate) fn last_change(&self, space: &Space, fragment: u32) -> CommitTime {
        self.shared.undo.last_change((space.index, fragment))
    }

    /// Makes the commit end all reads of a fragment at the times that the store has seen.
    pub(crate) fn discard_versions(&self, space: &Arc<Space>, fragment: u32) {
        if let Some(time) = self.shared.undo.next_time() {
            self.state.lock().writes.versioning.replaced.push((space.clone(), fragment, time));
        }
    }

    /// Returns true if another transaction has changed a key since this one's time, or else since its snapshot. The
    /// caller must hold the key's lock.
    ///
    /// # Errors
    /// `SerializationFailure` instead of `true` in `RepeatableRead` and `Serializable`, or as [`PastView::open`].
    pub fn changed(&self, space: &Arc<Space>, key: &[u8]) -> Result<bool> {
        self.read_locked(space, key, undo::fragment_of(key)).map(|(_, changed)| changed)
    }

    /// Returns the results of [`Txn::latest`] and [`Txn::changed`]. Without a `fragment`, it ignores the time.
    pub(crate) fn read_locked(
        &self,
        space: &Arc<Space>,
        key: &[u8],
        fragment: Option<u32>,
    ) -> Result<(Option<StoredValue>, bool)> {
        let latest = self.latest(space, key)?;
        if self.has_written(space, key)? {
            return Ok((latest, false));
        }
        let read_time = self.state.lock().read_time;
        let newest = self.shared.published.load_full();
        let current = latest.as_ref().map(StoredValue::bytes);
        let changed = if let Some((at, fragment)) = read_time.zip(fragment) {
            let past = Past::find(&self.shared.undo, &newest, space, fragment, at)?;
            past.map_or(Ok(false), |past| past.has_changed(key, current))?
        } else {
            let snapshot = self.state.lock().snapshot(&self.shared);
            let is_newer = latest.as_ref().and_then(StoredValue::timestamp) > Some(snapshot.timestamp);
            snapshot.timestamp < newest.timestamp && (is_newer || snapshot.read(space, key)?.as_deref() != current)
        };
        if changed && self.options.isolation != Isolation::ReadCommitted {
            return Err(Error::concurrent_update().hint("The transaction might succeed if retried."));
        }
        Ok((latest, changed))
    }

    /// Returns a reader for many keys that are already locked. The transaction must be `ReadCommitted`.
    pub(crate) fn locked_reads(&self, space: &Arc<Space>, fragment: Option<u32>) -> Result<LockedReads> {
        let view = self.newest_view(space);
        let (read_time, snapshot) = {
            let mut state = self.state.lock();
            (state.read_time, state.snapshot(&self.shared))
        };
        let baseline = if let Some((at, fragment)) = read_time.zip(fragment) {
            let past = Past::find(&self.shared.undo, &view.snapshot, space, fragment, at)?;
            past.map_or(Baseline::Latest, Baseline::Past)
        } else if snapshot.timestamp < view.timestamp() {
            let is_exact = self.shared.snapshots.has_exact_timestamps_after(snapshot.timestamp);
            let unchanged_through = is_exact.then_some(snapshot.timestamp);
            let lookups = Lookups::new(View { snapshot, ..view.committed() }, INDEX_PREFIX_LEN);
            Baseline::Snapshot { lookups, unchanged_through }
        } else {
            Baseline::Latest
        };
        Ok(LockedReads { latest: Lookups::new(view.clone(), INDEX_PREFIX_LEN), view, baseline })
    }
}

/// The state with which a transaction compares the latest version of a key.
enum Baseline {
    /// Nothing has changed.
    Latest,
    Past(Past),
    Snapshot {
        lookups: Lookups,
        /// If present, a value with at most this timestamp is that of the snapshot.
        unchanged_through: Option<u64>,
    },
}

/// Reads locked keys like [`Txn::read_locked`] in `ReadCommitted`, but with scans if they are adjacent.
pub(crate) struct LockedReads {
    view: View,
    latest: Lookups,
    baseline: Baseline,
}

impl LockedReads {
    /// Returns the view that has the latest values.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// Returns the latest value of a key, and true if another transaction has changed it.
    pub(crate) fn read(&mut self, key: &[u8]) -> Result<(Option<StoredValue>, bool)> {
        let latest = self.latest.get(key.to_vec())?;
        let is_own = match (&latest, &self.view.own_writes) {
            (Some(value), _) => value.timestamp().is_none(),
            (None, Some(own_writes)) => own_writes.get(key)?.is_some(),
            (None, None) => false,
        };
        let current = latest.as_ref().map(StoredValue::bytes);
        let timestamp = latest.as_ref().and_then(StoredValue::timestamp);
        let changed = match &mut self.baseline {
            _ if is_own => false,
            Baseline::Latest => false,
            Baseline::Past(past) => past.has_changed(key, current)?,
            Baseline::Snapshot { unchanged_through, .. } if timestamp.is_some() && timestamp <= *unchanged_through => {
                false
            }
            Baseline::Snapshot { lookups, .. } => {
                lookups.get(key.to_vec())?.as_ref().map(StoredValue::bytes) != current
            }
        };
        Ok((latest, changed))
    }
}

#[cfg(test)]
mod tests {
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn locked_reads_notice_values_that_were_built_before_the_snapshot() -> Result<(), Box<dyn std::error::Error>>
    {
        let dir = tempfile::tempdir()?;
        let options = StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        let begin_writing = |mut keys: std::ops::Range<u8>| {
            let txn = store.begin(TxnOptions::default());
            keys.try_for_each(|key| txn.put(&space, &[key], b"value")).map(|()| txn)
        };
        begin_writing(1..31)?.commit().await?;
        let large = begin_writing(1..21)?;
        large.build().await?;
        begin_writing(29..30)?.commit().await?;
        let reader = store.begin(TxnOptions::default());
        let changed_keys = || -> atoll_model::Result<Vec<u8>> {
            let mut reads = reader.locked_reads(&space, None)?;
            (1..31)
                .filter_map(|key: u8| reads.read(&[key]).map(|(_, changed)| changed.then_some(key)).transpose())
                .collect()
        };
        begin_writing(30..31)?.commit().await?;
        assert_eq!(changed_keys()?, [30]);
        large.commit().await?;
        assert_eq!(changed_keys()?, Vec::from_iter((1..21).chain([30])));
        Ok(())
    }
}

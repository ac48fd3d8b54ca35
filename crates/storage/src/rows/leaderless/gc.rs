//! Garbage collection for a replica of a leaderless table: truncates the change log, purges tombstones and expired
//! records, or clears all data.
//!
//! Invariant: data is deleted in or after the commit that records the deletion in the replica state. Only the commit
//! that marks a replica invalid ([`ReplicaRole::Invalid`]) must be durable.
//! Tests: `late_transfer_does_not_resurrect_row_after_restart`,
//! `insert_wins_over_purged_deletion_with_future_timestamp`.

use super::merge::MERGE_LOCK_TIMEOUT;
use super::requests::REQUEST_RETENTION_MICROS;
use super::{
    BASE_CHECKED, BATCH_ROWS, BATCHES, EncodedVersion, LOG, LeaderlessReplica, ROWS, TOMBSTONES, TRUST, VERSIONS,
};
use super::{decode, requests, scan_prefix};
use crate::kv::{LockMode, LockWait, Space, Store, StoredValue, Txn, TxnOptions};
use crate::rows::key::key_prefix;
use crate::rows::large::column_prefix;
use crate::rows::write::KEY_PREFIX_LEN;
use atoll_model::leaderless::{Clock, GcBounds, ReplicaProgress, ReplicaRole, TransferItemKind};
use atoll_model::{FragmentId, RelationId, Result};
use std::sync::Arc;

/// Maximum number of keys deleted per commit.
const DELETE_BATCH_SIZE: usize = 2000;

const LOST_UPDATE_RETENTION_MICROS: u64 = 30 * 24 * 3600 * 1_000_000;

/// Maximum number of lost-update records per table. The oldest are deleted first.
const MAX_LOST_UPDATES: usize = 100_000;

fn begin_async_commit(store: &Store) -> Txn {
    store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() })
}

fn key_of_entry(entry: Result<(fjall::Slice, StoredValue)>) -> Result<fjall::Slice> {
    entry.map(|(key, _)| key)
}

/// Deletes keys in batches. No transaction may still write to these keys.
async fn delete_keys(
    store: &Store,
    space: &Arc<Space>,
    keys: impl Iterator<Item = Result<fjall::Slice>>,
) -> Result<()> {
    let mut keys = keys.peekable();
    while keys.peek().is_some() {
        let txn = begin_async_commit(store);
        keys.by_ref().take(DELETE_BATCH_SIZE).try_for_each(|key| txn.delete(space, &key?))?;
        txn.commit().await?;
    }
    Ok(())
}

impl LeaderlessReplica {
    /// Truncates the log and purges tombstones up to the given limits. Returns false if some tombstones remain because
    /// their rows are locked.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn collect_garbage(&self, limits: &GcBounds) -> Result<bool> {
        let (mut state, _) = self.replica_state()?;
        let old_log_start = state.logged_since.clone();
        if !old_log_start.covers(&limits.log) {
            state.logged_since.join(&limits.log.meet(&state.clock));
            let txn = begin_async_commit(&self.store);
            self.put_replica_state(&txn, &state)?;
            txn.commit().await?;
            self.truncate_log(&old_log_start, &state.logged_since).await?;
        }
        let Some((stable_at, floor)) = &limits.deletions else { return Ok(true) };
        state.floor.join(floor);
        let view = self.view();
        let (stable, unstable): (Vec<_>, Vec<_>) =
            self.batches(&view)?.into_iter().partition(|batch| batch.committed_at <= *stable_at);
        let until = unstable.iter().map(|batch| batch.id.began_at()).fold(*stable_at, u64::min);
        for batch in stable {
            if batch.committed_at <= state.logged_since.get(self.site) {
                delete_keys(&self.store, &self.space, self.scan_batch(&view, batch.id).map(key_of_entry)).await?;
            }
        }
        let is_purgeable = |timestamp: Option<u64>| timestamp.is_some_and(|timestamp| timestamp <= until);
        let tombstones = scan_prefix(&view, &self.key(TOMBSTONES, &[]));
        let mut purgeable = tombstones
            .filter(|entry| entry.as_ref().map_or(true, |(_, stored)| is_purgeable(stored.timestamp())))
            .peekable();
        let mut purged_all = true;
        while purgeable.peek().is_some() {
            let txn = begin_async_commit(&self.store);
            for entry in purgeable.by_ref().take(DELETE_BATCH_SIZE) {
                let (key, scanned) = entry?;
                if !self.lock_row(&txn, &key[KEY_PREFIX_LEN..], LockWait::Never).await? {
                    purged_all = false;
                    continue;
                }
                // The row may have been written and deleted again since the scan.
                let latest = txn.latest(&self.space, &key)?;
                if let Some(stored) = latest.filter(|stored| stored.timestamp() == scanned.timestamp()) {
                    state.max_purged_stamp =
                        state.max_purged_stamp.max(decode::<EncodedVersion>(stored.payload())?.stamp());
                    txn.delete(&self.space, &key)?;
                }
            }
            self.put_replica_state(&txn, &state)?;
            txn.commit().await?;
        }
        Ok(purged_all)
    }

    /// Deletes the log entries later than `after`, up to and including `until`.
    pub(super) async fn truncate_log(&self, after: &Clock, until: &Clock) -> Result<()> {
        let view = self.view();
        let scan_origin = |(origin, until)| self.scan_log(&view, origin, after.get(origin) + 1, until, false);
        let entries = until.iter().map(scan_origin).collect::<Vec<_>>().into_iter().flatten();
        delete_keys(&self.store, &self.space, entries.map(key_of_entry)).await?;
        let positions = after.get(self.site) + 1..=until.get(self.site);
        if positions.is_empty() {
            return Ok(());
        }
        // Only the record of a batch must wait for a replica that is down, because it protects the tombstones.
        for batch in self.batches(&view)? {
            if positions.contains(&batch.committed_at) {
                delete_keys(&self.store, &self.space, self.scan_batch_rows(&view, batch.id).map(key_of_entry)).await?;
            }
        }
        Ok(())
    }

    /// Counts the replica's tombstones.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn count_tombstones(&self) -> Result<u64> {
        scan_prefix(&self.view(), &self.key(TOMBSTONES, &[])).try_fold(0, |count, entry| entry.map(|_| count + 1))
    }

    /// Durably marks the replica as [`ReplicaRole::Invalid`].
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn mark_invalid(&self) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        self.put_replica_state(&txn, &ReplicaProgress { role: ReplicaRole::Invalid, ..self.replica_state()?.0 })?;
        txn.commit().await.map(drop)
    }

    /// Marks the replica invalid and empties it, before it is rebuilt from a replica whose clock is `source`. Local
    /// writes that the source has not received are recorded as lost updates.
    pub async fn clear(&self, source: &Clock) -> Result<()> {
        self.mark_invalid().await?;
        // Wait for transactions that wrote to the replica before it was marked invalid.
        self.lock_replica(&begin_async_commit(&self.store), LockMode::Exclusive, LockWait::Timeout(MERGE_LOCK_TIMEOUT))
            .await?;
        let view = self.view();
        let mut unsent = self.logged_items(&view, self.site, source.get(self.site) + 1, u64::MAX).peekable();
        while unsent.peek().is_some() {
            let txn = begin_async_commit(&self.store);
            for entry in unsent.by_ref().take(DELETE_BATCH_SIZE) {
                let (kind, key) = entry?;
                match (kind, key.as_slice()) {
                    (TransferItemKind::Row, key) => {
                        let lost_update = self.latest_version(&txn, key)?.0.discard_last_write(self.rules()?, key);
                        lost_update.map(|lost_update| self.record_lost_update(&txn, key, &lost_update)).transpose()?;
                    }
                    // The request's writes are discarded, so it no longer counts as executed.
                    (TransferItemKind::Request, key) => {
                        txn.delete(&self.space, &self.record_key(TransferItemKind::Request, key))?
                    }
                    (TransferItemKind::Loss, _) => {}
                }
            }
            txn.commit().await?;
        }
        let indexes = self.codec.indexes.iter().map(|index| index.id);
        let own = [TRUST, BASE_CHECKED, LOG, BATCH_ROWS, BATCHES, ROWS, VERSIONS, TOMBSTONES];
        for index in own.into_iter().chain(indexes).collect::<Vec<_>>() {
            self.store.purge(&self.space, &self.key(index, &[]), 0).await?;
        }
        for position in &self.codec.large {
            self.store.purge(&self.space, &column_prefix(self.fragment, self.codec.slots[*position].0), 0).await?;
        }
        self.store.reset_size(&self.space, self.fragment);
        let txn = begin_async_commit(&self.store);
        self.delete_outdated_fingerprint(&txn)?;
        self.put_replica_state(&txn, &ReplicaProgress { role: ReplicaRole::Invalid, ..ReplicaProgress::default() })?;
        txn.commit().await.map(drop)
    }

    /// Deletes all data of a stand-in replica, which only holds writes for hinted handoff.
    pub async fn discard(&self) -> Result<()> {
        self.mark_invalid().await?;
        self.store.purge(&self.space, &self.fragment.to_be_bytes(), 0).await?;
        self.store.reset_size(&self.space, self.fragment);
        let txn = begin_async_commit(&self.store);
        txn.delete(&self.space, &self.key(super::REPLICA_STATE, &[]))?;
        txn.record_size_change(&self.space, self.fragment, 0, 0);
        txn.commit().await.map(drop)
    }

    /// Deletes a site's request records and lost-update records that have expired or belong to dropped tables.
    ///
    /// `replicated_until` returns the store timestamp up to which all replicas of a fragment have this site's changes,
    /// or `None` if this site has no replica of the fragment.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn delete_expired_records(
        store: &Store,
        space: &Arc<Space>,
        table_exists: &(dyn Fn(RelationId) -> bool + Sync),
        replicated_until: &(dyn Fn(FragmentId) -> Option<u64> + Sync),
    ) -> Result<()> {
        let view = begin_async_commit(store).view(space);
        let now = view.timestamp();
        let wall_time = super::wall_clock();
        let table_of =
            |key: &[u8]| key.get(KEY_PREFIX_LEN..).and_then(<[u8]>::first_chunk).copied().map(u32::from_be_bytes);
        let is_dropped = |key: &[u8]| table_of(key).is_none_or(|table| !table_exists(RelationId(table)));
        let requests = scan_prefix(&view, &key_prefix(0, TransferItemKind::Request as u16)).filter(|entry| {
            let Ok((key, stored)) = entry else { return true };
            let until =
                requests::fragment_of(key).and_then(|fragment| replicated_until(FragmentId(fragment))).unwrap_or(now);
            is_dropped(key)
                || stored.timestamp().is_some_and(|committed_at| {
                    committed_at <= until && committed_at + REQUEST_RETENTION_MICROS < wall_time
                })
        });
        delete_keys(store, space, requests.map(key_of_entry)).await?;
        let from = key_prefix(0, TransferItemKind::Loss as u16);
        let to = key_prefix(0, TransferItemKind::Loss as u16 + 1);
        let newest_first = view.scan(std::ops::Bound::Included(&from), std::ops::Bound::Excluded(&to), true);
        let mut table = None;
        let mut count = 0;
        let expired_lost_updates = newest_first.filter(|entry| {
            let Ok((key, stored)) = entry else { return true };
            count = if table == table_of(key) { count + 1 } else { 1 };
            table = table_of(key);
            is_dropped(key)
                || count > MAX_LOST_UPDATES
                || stored
                    .timestamp()
                    .is_some_and(|committed_at| committed_at + LOST_UPDATE_RETENTION_MICROS < wall_time)
        });
        delete_keys(store, space, expired_lost_updates.map(key_of_entry)).await
    }
}

//! Garbage collection for a replica: truncates the log, purges tombstones and expired records, or clears all data.
//!
//! Invariant: data is deleted in or after the commit that records the deletion in the replica state. Only the commit
//! that marks a replica void must be durable.

use super::merge::PATIENCE;
use super::{BASE_CHECKED, Encoded, LOG, LeaderlessCopy, ROWS, TOMBSTONES, TRUST, VERSIONS};
use super::{decode, log_entry, prefixed, requests};
use crate::kv::{LockMode, LockWait, Space, Store, Txn, TxnOptions};
use crate::rows::key::key_prefix;
use crate::rows::write::PREFIX;
use atoll_model::leaderless::{Clock, Forget, Kind, Role, Standing};
use atoll_model::{FragmentId, RelationId, Result};
use std::sync::Arc;

/// Maximum number of keys deleted per commit.
const CHUNK: usize = 2000;

/// Minimum retention of request records and maximum retention of lost-update records, in microseconds.
pub(super) const REQUESTS_KEPT: u64 = 3600 * 1_000_000;
const LOSSES_KEPT: u64 = 30 * 24 * 3600 * 1_000_000;

/// Maximum number of lost-update records per table. The oldest are deleted first.
const MOST_LOSSES: usize = 100_000;

fn begin(store: &Store) -> Txn {
    store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() })
}

/// Deletes keys in batches. No transaction may still write to these keys.
async fn delete(store: &Store, space: &Arc<Space>, keys: impl Iterator<Item = Result<fjall::Slice>>) -> Result<()> {
    let mut keys = keys.peekable();
    while keys.peek().is_some() {
        let txn = begin(store);
        keys.by_ref().take(CHUNK).try_for_each(|key| txn.delete(space, &key?))?;
        txn.commit().await?;
    }
    Ok(())
}

impl LeaderlessCopy {
    /// Truncates the log and purges tombstones up to the given limits. Returns false if some tombstones remain because
    /// their rows are locked.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn forget(&self, forget: &Forget) -> Result<bool> {
        let (mut standing, _) = self.standing()?;
        let before = standing.logged_since.clone();
        if !before.covers(&forget.log) {
            standing.logged_since.join(&forget.log.meet(&standing.clock));
            let txn = begin(&self.store);
            self.put_standing(&txn, &standing)?;
            txn.commit().await?;
            self.drop_log(&before, &standing.logged_since).await?;
        }
        let Some((until, floor)) = &forget.deletions else { return Ok(true) };
        standing.floor.join(floor);
        let is_old = |timestamp: Option<u64>| timestamp.is_some_and(|timestamp| timestamp <= *until);
        let all = prefixed(&self.view(), &self.key(TOMBSTONES, &[]));
        let mut old =
            all.filter(|entry| entry.as_ref().map_or(true, |(_, stored)| is_old(stored.timestamp()))).peekable();
        let mut is_all = true;
        while old.peek().is_some() {
            let txn = begin(&self.store);
            for entry in old.by_ref().take(CHUNK) {
                let (key, _) = entry?;
                if !self.lock(&txn, &key[PREFIX..], LockWait::Never).await? {
                    is_all = false;
                    continue;
                }
                // The row may have been written and deleted again since the scan.
                if let Some(stored) = txn.latest(&self.space, &key)?.filter(|stored| is_old(stored.timestamp())) {
                    standing.forgotten = standing.forgotten.max(decode::<Encoded>(stored.payload())?.stamp());
                    txn.delete(&self.space, &key)?;
                }
            }
            self.put_standing(&txn, &standing)?;
            txn.commit().await?;
        }
        Ok(is_all)
    }

    /// Deletes the log entries later than `after`, up to and including `until`.
    pub(super) async fn drop_log(&self, after: &Clock, until: &Clock) -> Result<()> {
        let view = self.view();
        let of = |(origin, until)| self.log(&view, origin, after.get(origin) + 1, until, false);
        let entries = until.iter().map(of).collect::<Vec<_>>().into_iter().flatten();
        delete(&self.store, &self.space, entries.map(|entry| entry.map(|(key, _)| key))).await
    }

    /// Counts the replica's tombstones.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn tombstones(&self) -> Result<u64> {
        prefixed(&self.view(), &self.key(TOMBSTONES, &[])).try_fold(0, |count, entry| entry.map(|_| count + 1))
    }

    /// Durably marks the replica as [`Role::Void`].
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn void(&self) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        self.put_standing(&txn, &Standing { role: Role::Void, ..self.standing()?.0 })?;
        txn.commit().await.map(drop)
    }

    /// Marks the replica void and empties it, before it is rebuilt from a replica whose clock is `source`. Local writes
    /// that the source has not received are recorded as lost updates.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn clear(&self, source: &Clock) -> Result<()> {
        self.void().await?;
        // Wait for transactions that wrote to the replica before it became void.
        self.lock_copy(&begin(&self.store), LockMode::Exclusive, LockWait::Timeout(PATIENCE)).await?;
        let view = self.view();
        let mut unsent = self.log(&view, self.site, source.get(self.site) + 1, u64::MAX, false).peekable();
        while unsent.peek().is_some() {
            let txn = begin(&self.store);
            for entry in unsent.by_ref().take(CHUNK) {
                let (entry, _) = entry?;
                match log_entry(&entry)? {
                    (_, Kind::Row, key) => {
                        let loss = self.version(&txn, key)?.0.given_up(self.rules()?, key);
                        loss.map(|loss| self.note_loss(&txn, key, &loss)).transpose()?;
                    }
                    // The request's writes are discarded, so it no longer counts as executed.
                    (_, Kind::Request, key) => txn.delete(&self.space, &self.record_key(Kind::Request, key))?,
                    (_, Kind::Loss, _) => {}
                }
            }
            txn.commit().await?;
        }
        let indexes = self.codec.indexes.iter().map(|index| index.id);
        for order in
            [TRUST, BASE_CHECKED, LOG, ROWS, VERSIONS, TOMBSTONES].into_iter().chain(indexes).collect::<Vec<_>>()
        {
            self.store.purge(&self.space, &self.key(order, &[]), 0).await?;
        }
        self.store.forget_size(&self.space, self.fragment);
        let txn = begin(&self.store);
        self.forget_old_shape(&txn)?;
        self.put_standing(&txn, &Standing { role: Role::Void, ..Standing::default() })?;
        txn.commit().await.map(drop)
    }

    /// Deletes all data of a stand-in replica.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn discard(&self) -> Result<()> {
        self.void().await?;
        self.store.purge(&self.space, &self.fragment.to_be_bytes(), 0).await?;
        self.store.forget_size(&self.space, self.fragment);
        let txn = begin(&self.store);
        txn.delete(&self.space, &self.key(super::STANDING, &[]))?;
        txn.count(&self.space, self.fragment, 0, 0);
        txn.commit().await.map(drop)
    }

    /// Deletes a site's request records and lost-update records that have expired or belong to dropped tables.
    ///
    /// `replicated_until` returns the store timestamp up to which all replicas of a fragment have this site's changes,
    /// or `None` if this site has no replica of the fragment.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn expire(
        store: &Store,
        space: &Arc<Space>,
        exists: &(dyn Fn(RelationId) -> bool + Sync),
        shared: &(dyn Fn(FragmentId) -> Option<u64> + Sync),
    ) -> Result<()> {
        let view = begin(store).view(space);
        let (now, wall) = (view.timestamp(), super::wall_clock());
        let table_of = |key: &[u8]| key.get(PREFIX..).and_then(<[u8]>::first_chunk).copied().map(u32::from_be_bytes);
        let is_gone = |key: &[u8]| table_of(key).is_none_or(|table| !exists(RelationId(table)));
        let requests = prefixed(&view, &key_prefix(0, Kind::Request as u16)).filter(|entry| {
            let Ok((key, stored)) = entry else { return true };
            let until = requests::fragment_of(key).and_then(|fragment| shared(FragmentId(fragment))).unwrap_or(now);
            is_gone(key) || stored.timestamp().is_some_and(|at| at <= until && at + REQUESTS_KEPT < wall)
        });
        delete(store, space, requests.map(|entry| entry.map(|(key, _)| key))).await?;
        let (from, to) = (key_prefix(0, Kind::Loss as u16), key_prefix(0, Kind::Loss as u16 + 1));
        let newest_first = view.scan(std::ops::Bound::Included(&from), std::ops::Bound::Excluded(&to), true);
        let (mut table, mut count) = (None, 0);
        let losses = newest_first.filter(|entry| {
            let Ok((key, stored)) = entry else { return true };
            count = if table == table_of(key) { count + 1 } else { 1 };
            table = table_of(key);
            is_gone(key) || count > MOST_LOSSES || stored.timestamp().is_some_and(|at| at + LOSSES_KEPT < wall)
        });
        delete(store, space, losses.map(|entry| entry.map(|(key, _)| key))).await
    }
}

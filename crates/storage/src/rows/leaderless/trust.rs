//! Tracks whether a replica of a leaderless table can be trusted after its store was found blank or rolled back.
//!
//! Such a store has no record of which replicas it should hold, so it cannot mark them stale individually. Instead, the
//! store gets a new *stale mark*, a number that identifies this loss of data. A replica is trusted only if its trust
//! record contains the current mark. The record is written when a replica is created or has caught up.
//!
//! Invariant: an untrusted replica is reported as [`ReplicaRole::Invalid`] outside the store. Its rows are retained
//! until data from a valid replica replaces them. Tests: `rejects_reads_without_intact_replica_until_loss_is_accepted`,
//! `restored_replica_retains_unreplicated_writes`.

use super::{LeaderlessReplica, REPLICA_STATE, TRUST, decode, decode_replica_state, encode};
use crate::kv::{LockMode, LockWait, StoredValue, Txn, TxnOptions};
use atoll_model::leaderless::{ReplicaProgress, ReplicaRole};
use atoll_model::{Error, ErrorKind, Fragment, FragmentId, Result};

impl LeaderlessReplica {
    /// Checks that the latest committed rows, which locks and writes operate on, can be trusted.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the replica is stale.
    pub fn check_trusted(&self, txn: &Txn) -> Result<()> {
        if self.is_trusted(|key| txn.latest(&self.space, key))? { Ok(()) } else { Err(self.stale_error()) }
    }

    /// Checks that the rows in a transaction's snapshot can be trusted.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the replica is stale, and `SerializationFailure` if it was stale when the snapshot
    /// was taken.
    pub fn check_snapshot_trusted(&self, txn: &Txn) -> Result<()> {
        if self.is_trusted(|key| txn.get(&self.space, key))? {
            return Ok(());
        }
        self.check_trusted(txn)?;
        let message = "could not serialize access: a replica was rebuilt after the snapshot was taken";
        Err(Error::new(ErrorKind::SerializationFailure, message).hint("The transaction might succeed if retried."))
    }

    /// Marks a new replica as trusted, in the transaction that creates it.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn create(&self, txn: &Txn, wait: LockWait) -> Result<()> {
        if self.stale_mark == 0 {
            return Ok(());
        }
        // The replica appears stale until the commit is applied here. The lock prevents it from being cleared in the
        // meantime.
        self.lock_replica(txn, LockMode::Shared, wait).await?;
        // A restored store may still hold an old replica of a fragment that is now moving back to this site. That
        // replica must not be trusted.
        match decode_replica_state(txn.latest(&self.space, &self.key(REPLICA_STATE, &[]))?)?.role {
            ReplicaRole::Initial => self.put_trust_record(txn),
            ReplicaRole::Complete | ReplicaRole::StandIn | ReplicaRole::Invalid => Ok(()),
        }
    }

    /// Returns true if a stale replica can catch up from a replica in state `source` instead of being cleared, which
    /// preserves writes that exist only here. This is safe if the replica has lost none of its own commits and has
    /// missed no deletion whose tombstone was purged.
    ///
    /// # Errors
    /// Fails if the read fails.
    pub fn can_resume(&self, source: &ReplicaProgress) -> Result<bool> {
        let local = self.read_stored_state(&self.view())?;
        Ok(matches!(local.role, ReplicaRole::Initial | ReplicaRole::Complete)
            && local.clock.get(self.site) > source.clock.get(self.site)
            && local.clock.covers(&source.floor)
            && !self.has_lost_commits(&source.clock)?)
    }

    /// Marks a replica that has caught up as trusted. A replica that is invalid for another reason stays invalid.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub async fn mark_trusted(&self) -> Result<()> {
        let txn = self.store.begin(TxnOptions::default());
        self.put_trust_record(&txn)?;
        txn.commit().await.map(drop)
    }

    /// Declares the replica complete with the rows that it has. Its clock is advanced to its `horizon`, the upper bound
    /// on the changes that it has received, so any writes that are missing below that bound are permanently lost.
    pub async fn accept_loss(&self) -> Result<()> {
        let old_state = self.read_stored_state(&self.view())?;
        let state = ReplicaProgress {
            role: ReplicaRole::Complete,
            clock: old_state.horizon.clone(),
            logged_since: old_state.horizon.clone(),
            merged_at: self.store.timestamp(),
            ..old_state.clone()
        };
        // Rebuild the indexes, because the rows may come from a backup that predates an index.
        let indexes: Vec<u16> = self.codec.indexes.iter().map(|index| index.id).collect();
        for index in indexes {
            self.store.purge(&self.space, &self.key(index, &[]), 0).await?;
            let txn = self.store.begin(TxnOptions::default());
            self.codec.build_index(self.write_context(&txn, LockWait::Never), index).await?;
            txn.commit().await?;
        }
        let txn = self.store.begin(TxnOptions::default());
        self.delete_outdated_fingerprint(&txn)?;
        self.put_replica_state(&txn, &state)?;
        self.put_trust_record(&txn)?;
        txn.commit().await?;
        self.truncate_log(&old_state.logged_since, &state.logged_since).await
    }

    pub(super) fn is_trusted(&self, get: impl FnOnce(&[u8]) -> Result<Option<StoredValue>>) -> Result<bool> {
        if self.stale_mark == 0 {
            return Ok(true);
        }
        let mark = get(&self.key(TRUST, &[]))?.map(|stored| decode::<u64>(stored.payload())).transpose()?;
        Ok(mark == Some(self.stale_mark))
    }

    pub(super) fn put_trust_record(&self, txn: &Txn) -> Result<()> {
        if self.stale_mark == 0 {
            return Ok(());
        }
        // Invalidate the cached replica state.
        txn.record_size_change(&self.space, self.fragment, 0, 0);
        txn.put(&self.space, &self.key(TRUST, &[]), &encode(&self.stale_mark)?)
    }

    /// Returns true if the catalog allocates no replica to this site. The site can then only be a stand-in, which holds
    /// writes for hinted handoff and is never read, so old data is harmless.
    pub(super) fn is_unallocated(&self) -> bool {
        self.fragment_definition().is_some_and(|fragment| fragment.written_replicas().all(|site| site != self.site))
    }

    pub(super) fn stale_error(&self) -> Error {
        let table = &self.codec.table().name;
        let fragment =
            self.fragment_definition().map_or_else(|| self.fragment.to_string(), |f| format!("\"{}\"", f.name));
        Error::new(
            ErrorKind::SiteUnavailable,
            format!("a replica of fragment {fragment} of table \"{table}\" is stale"),
        )
        .detail("The replica has lost writes. It will be available again after it is rebuilt from a valid replica.")
        .table(table)
    }

    /// Returns the fragment's catalog entry. Also returns `None` if the table definition came from another node,
    /// because such a definition lists no fragments.
    fn fragment_definition(&self) -> Option<&Fragment> {
        self.codec.table().fragments.iter().find(|fragment| fragment.id == FragmentId(self.fragment))
    }
}

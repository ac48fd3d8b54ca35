//! The receiving side of a transfer, which sends changes from one replica of a leaderless table to another.
//!
//! Unlocked rows are merged immediately. Locked rows are merged afterwards, one at a time and with no other row lock
//! held, so a merge never takes part in a row lock deadlock.
//!
//! Invariant: the replica's `horizon` (an upper bound on the changes that it has) advances with the first row of a
//! transfer. Its `clock` (up to which it has all changes) advances with the last row.
//! Test: `replicas_converge_and_report_every_lost_update`.

use super::{EncodedVersion, LeaderlessReplica, PriorRowState, decode, encode, scan_prefix, wall_clock};
use crate::kv::{LockWait, Txn, TxnOptions};
use atoll_model::leaderless::{
    DiscardedWrite, ReplicaProgress, ReplicaRole, TransferChunk, TransferHeader, TransferItem, TransferItemKind,
    TransferRequest,
};
use atoll_model::{Error, ErrorKind, Result};
use std::time::Duration;

/// Maximum wait for a row lock. On timeout the transfer fails, and the next transfer also includes the changes made in
/// the meantime.
pub(super) const MERGE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

impl LeaderlessReplica {
    /// Durably merges one chunk of a transfer. Chunks must arrive in order and without gaps. Unless the request was
    /// [`TransferRequest::Since`], the replica must have been [cleared](Self::clear).
    ///
    /// # Errors
    /// Returns `SerializationFailure` if the transfer is out of date or uses a different table definition, and
    /// `LockTimeout` if a row stays locked. Also fails if the write fails.
    pub async fn merge(&self, request: &TransferRequest, header: &TransferHeader, chunk: TransferChunk) -> Result<()> {
        let view = self.view();
        self.check_schema_fingerprint(&view, header.fingerprint)?;
        let mut replica_state = self.read_stored_state(&view)?;
        drop(view);
        // Tombstones up to `floor` may have been purged here. Reject a sender that has not reached `floor`, such as a
        // delayed transfer or an old stand-in (a site that held writes for hinted handoff), because it could resurrect
        // a deleted row.
        let needs_full_transfer =
            replica_state.role == ReplicaRole::Invalid && matches!(request, TransferRequest::Since(_));
        if needs_full_transfer || !header.progress.clock.covers(&replica_state.floor) {
            let message = format!("replica transfer for table \"{}\" is out of date", self.codec.table().name);
            return Err(Error::new(ErrorKind::SerializationFailure, message));
        }
        replica_state.horizon.join(&header.progress.horizon);
        let mut txn = self.store.begin(TxnOptions::default());
        let mut blocked = vec![];
        for item in &chunk.items {
            if !self.merge_item(&txn, LockWait::Never, replica_state.role, header, item).await? {
                blocked.push(item);
            }
        }
        for item in blocked {
            loop {
                self.put_replica_state(&txn, &replica_state)?;
                txn.commit().await?;
                txn = self.store.begin(TxnOptions::default());
                let wait = LockWait::Timeout(MERGE_LOCK_TIMEOUT);
                if self.merge_item(&txn, wait, replica_state.role, header, item).await? {
                    break;
                }
            }
        }
        let logged_since = replica_state.logged_since.clone();
        if chunk.is_last {
            self.finish_transfer(&mut replica_state, request, header);
            if *request == TransferRequest::Everything {
                self.put_trust_record(&txn)?;
            }
        }
        self.put_replica_state(&txn, &replica_state)?;
        txn.commit().await?;
        // Truncate the log only after the commit, because transfers that start from the previous replica state still
        // need these entries.
        self.truncate_log(&logged_since, &replica_state.logged_since).await
    }

    fn finish_transfer(&self, replica_state: &mut ReplicaProgress, request: &TransferRequest, header: &TransferHeader) {
        let sender = &header.progress;
        if header.is_full {
            // The changes in a full transfer are not added to the local log.
            replica_state.logged_since.join(&sender.clock);
        }
        if !matches!(request, TransferRequest::Since(_)) {
            replica_state.logged_since.join(&sender.logged_since);
            (replica_state.floor, replica_state.max_purged_stamp) = (sender.floor.clone(), sender.max_purged_stamp);
        }
        replica_state.clock.join(&sender.clock);
        replica_state.merged_at = self.store.timestamp();
        let is_stand_in = *request == TransferRequest::Log || replica_state.role == ReplicaRole::StandIn;
        replica_state.role = if is_stand_in { ReplicaRole::StandIn } else { ReplicaRole::Complete };
    }

    /// Merges one item. Returns false if another transaction holds a required lock, or if it needs a further commit.
    async fn merge_item(
        &self,
        txn: &Txn,
        wait: LockWait,
        role: ReplicaRole,
        header: &TransferHeader,
        item: &TransferItem,
    ) -> Result<bool> {
        let is_merged = match item.kind {
            TransferItemKind::Row => self.merge_row(txn, wait, role, item).await?,
            TransferItemKind::Request => self.merge_request(txn, wait, role, &item.key, &item.state).await?,
            TransferItemKind::Loss => self.put_lost_update(txn, &item.key, &item.state).map(|_| true)?,
        };
        // Log the item even if it changed nothing here, because this replica may be a third replica's only source for
        // it.
        for origin in item.origins.iter().filter(|_| is_merged) {
            let position = header.progress.clock.get(*origin).to_be_bytes();
            txn.put(
                &self.space,
                &[&self.log_prefix(*origin)[..], &position, &[item.kind as u8], &item.key].concat(),
                &[],
            )?;
        }
        Ok(is_merged)
    }

    async fn merge_row(&self, txn: &Txn, wait: LockWait, role: ReplicaRole, item: &TransferItem) -> Result<bool> {
        if !self.lock_row(txn, &item.key, wait).await? {
            return Ok(false);
        }
        let rules = self.rules()?;
        let (mut version, old) = self.latest_version(txn, &item.key)?;
        let prior_state = PriorRowState::of(&version, old.as_ref());
        if !version.join(self.decode_version(&decode::<EncodedVersion>(&item.state)?)?) {
            return Ok(true);
        }
        let new = version.visible_row(rules);
        self.put_version(txn, &item.key, prior_state, &version, new.is_some())?;
        self.replace_visible_row(txn, old, new).await?;
        // Only replicas that serve reads record lost updates. They detect every lost update that a stand-in or a
        // replica under backfill would detect.
        for lost_update in
            version.losses(rules).iter().filter(|_| matches!(role, ReplicaRole::Initial | ReplicaRole::Complete))
        {
            if let Some(key) = self.record_lost_update(txn, &item.key, lost_update)? {
                self.log_local_change(txn, TransferItemKind::Loss, &key)?;
            }
        }
        Ok(true)
    }

    /// Records a lost update of a row. If the record is new, returns its key:
    /// `[stamp][site][hash of the row key and the columns]`. Records are immutable: if more columns of the same write
    /// are overwritten later, a separate record is written.
    pub(super) fn record_lost_update(
        &self,
        txn: &Txn,
        row: &[u8],
        lost_update: &DiscardedWrite,
    ) -> Result<Option<Vec<u8>>> {
        let columns: Vec<&String> = lost_update.lost.iter().flatten().map(|(column, _)| column).collect();
        let hash = xxhash_rust::xxh3::xxh3_64(&encode(&(row, columns))?).to_be_bytes();
        let key = [&lost_update.dot.stamp.to_be_bytes()[..], &lost_update.dot.site.0.to_be_bytes(), &hash].concat();
        Ok(self.put_lost_update(txn, &key, &encode(&(lost_update, wall_clock()))?)?.then_some(key))
    }

    fn put_lost_update(&self, txn: &Txn, key: &[u8], state: &[u8]) -> Result<bool> {
        let key = self.record_key(TransferItemKind::Loss, key);
        let is_new = txn.latest(&self.space, &key)?.is_none();
        if is_new {
            txn.put(&self.space, &key, state)?;
        }
        Ok(is_new)
    }

    /// Returns the table's lost updates recorded at this site, each with the time of its detection.
    ///
    /// # Errors
    /// Yields an error if the read fails.
    pub fn lost_updates(&self) -> impl Iterator<Item = Result<(DiscardedWrite, u64)>> + use<> {
        scan_prefix(&self.view(), &self.record_key(TransferItemKind::Loss, &[])).map(|entry| decode(entry?.1.payload()))
    }
}

//! Exposes the embedded replicas of leaderless tables to the tasks that synchronize them.
//!
//! Invariant: no operation here is tied to a coordinator's epoch, so synchronization continues when the coordinator
//! changes or there is none.

use super::EmbeddedEngine;
use super::storage::STALE_MARK_KEY;
use atoll_macros::dyn_async;
use atoll_model::leaderless::{
    Clock, GcBounds, ReplicaProgress, RequestRecord, TransferChunk, TransferHeader, TransferRequest,
};
use atoll_model::{FragmentId, RelationId, Result, SiteId};
use atoll_ports::leaderless::{LeaderlessStore, LostUpdateIter, TransferChunks};
use atoll_ports::site::Replica;
use atoll_storage::TxnOptions;
use atoll_storage::rows::LeaderlessReplica;
use std::collections::HashMap;
use std::sync::atomic::Ordering;

impl EmbeddedEngine {
    /// Durably marks as stale every leaderless replica that this store should currently hold, including those that are
    /// missing from it.
    ///
    /// Each replica stays unavailable until it has caught up from an up-to-date one. Replicas created later are not
    /// affected. Call this before the node starts serving. It does not need the catalog, and repeating it is harmless.
    ///
    /// # Errors
    /// Any error from writing to the store.
    pub async fn mark_leaderless_replicas_stale(&self) -> Result<()> {
        let stale_mark = self.storage.store.timestamp().max(self.stale_mark.load(Ordering::Acquire)) + 1;
        let txn = self.storage.store.begin(TxnOptions::default());
        txn.use_reserve();
        txn.put(&self.storage.meta, STALE_MARK_KEY, &stale_mark.to_be_bytes())?;
        txn.commit().await?;
        self.stale_mark.store(stale_mark, Ordering::Release);
        Ok(())
    }

    /// Returns the replica if it is leaderless and might be stale. The check happens here because transactions on other
    /// nodes cannot detect staleness in time.
    pub(super) fn possibly_stale_replica(&self, replica: &Replica) -> Result<Option<LeaderlessReplica>> {
        let may_be_stale = replica.table.leaderless().is_some() && self.stale_mark.load(Ordering::Acquire) != 0;
        may_be_stale.then(|| self.leaderless_replica(replica)).transpose()
    }

    pub(super) fn leaderless_replica(&self, replica: &Replica) -> Result<LeaderlessReplica> {
        let space = self.storage.space(replica.site)?;
        let codec = self.storage.codec(&replica.table)?;
        let store = self.storage.store.clone();
        let stale_mark = self.stale_mark.load(Ordering::Acquire);
        Ok(LeaderlessReplica { store, space, codec, site: replica.site, fragment: replica.fragment.0, stale_mark })
    }
}

#[dyn_async]
impl LeaderlessStore for EmbeddedEngine {
    fn unchanged_since(&self, replica: &Replica) -> Result<u64> {
        Ok(self.storage.store.fragment_version(&*self.storage.space(replica.site)?, replica.fragment.0))
    }

    fn progress(&self, replica: &Replica) -> Result<(ReplicaProgress, u64)> {
        self.leaderless_replica(replica)?.replica_state()
    }

    fn has_lost(&self, replica: &Replica, peer_clock: &Clock) -> Result<bool> {
        self.leaderless_replica(replica)?.has_lost_commits(peer_clock)
    }

    fn send(&self, replica: &Replica, request: &TransferRequest) -> Result<Option<(TransferHeader, TransferChunks)>> {
        Ok(self
            .leaderless_replica(replica)?
            .send(request)?
            .map(|(header, transfer)| (header, Box::new(transfer) as TransferChunks)))
    }

    async fn merge(
        &self,
        replica: &Replica,
        request: &TransferRequest,
        header: &TransferHeader,
        chunk: TransferChunk,
    ) -> Result<()> {
        self.leaderless_replica(replica)?.merge(request, header, chunk).await
    }

    async fn collect_garbage(&self, replica: &Replica, gc_bounds: &GcBounds) -> Result<bool> {
        self.leaderless_replica(replica)?.collect_garbage(gc_bounds).await
    }

    async fn mark_invalid(&self, replica: &Replica) -> Result<()> {
        self.leaderless_replica(replica)?.mark_invalid().await
    }

    async fn clear(&self, replica: &Replica, source: &Clock) -> Result<()> {
        self.leaderless_replica(replica)?.clear(source).await
    }

    async fn discard(&self, replica: &Replica) -> Result<()> {
        self.leaderless_replica(replica)?.discard().await
    }

    async fn register_base_rows(&self, replica: &Replica) -> Result<bool> {
        self.leaderless_replica(replica)?.register_base_rows().await
    }

    fn can_resume(&self, replica: &Replica, source: &ReplicaProgress) -> Result<bool> {
        self.leaderless_replica(replica)?.can_resume(source)
    }

    async fn mark_valid(&self, replica: &Replica) -> Result<()> {
        self.leaderless_replica(replica)?.mark_trusted().await
    }

    fn send_stale(&self, replica: &Replica) -> Result<(TransferHeader, TransferChunks)> {
        self.leaderless_replica(replica)?
            .send_stale()
            .map(|(header, transfer)| (header, Box::new(transfer) as TransferChunks))
    }

    async fn accept_loss(&self, replica: &Replica) -> Result<()> {
        self.leaderless_replica(replica)?.accept_loss().await
    }

    fn requests(&self, replica: &Replica, after: &[u8]) -> Result<Vec<RequestRecord>> {
        self.leaderless_replica(replica)?.read_request_records(after)
    }

    async fn import_requests(&self, replica: &Replica, records: &[RequestRecord]) -> Result<()> {
        self.leaderless_replica(replica)?.inherit_requests(records).await
    }

    fn tombstones(&self, replica: &Replica) -> Result<u64> {
        self.leaderless_replica(replica)?.count_tombstones()
    }

    fn losses(&self, replica: &Replica) -> Result<LostUpdateIter> {
        Ok(Box::new(self.leaderless_replica(replica)?.lost_updates()))
    }

    async fn expire(&self, site: SiteId, tables: &[RelationId], shared: &HashMap<FragmentId, u64>) -> Result<()> {
        let exists = |table| tables.contains(&table);
        let shared = |fragment| shared.get(&fragment).copied();
        LeaderlessReplica::delete_expired_records(&self.storage.store, &self.storage.space(site)?, &exists, &shared)
            .await
    }
}

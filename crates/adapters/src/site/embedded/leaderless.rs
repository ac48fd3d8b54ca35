//! Exposes the embedded replicas of leaderless tables to the tasks that synchronize them.
//!
//! Invariant: no operation here is tied to an epoch, so synchronization continues when the coordinator changes or there
//! is none.

use super::EmbeddedEngine;
use atoll_macros::dyn_async;
use atoll_model::leaderless::{
    Clock, GcBounds, ReplicaProgress, RequestRecord, TransferChunk, TransferHeader, TransferRequest,
};
use atoll_model::{Error, ErrorKind, FragmentId, RelationId, Result, SiteId};
use atoll_ports::leaderless::{LeaderlessStore, LostUpdateIter, TransferChunks};
use atoll_ports::site::Replica;
use atoll_storage::rows::LeaderlessReplica;
use atoll_storage::{Space, Store, TxnOptions};
use std::collections::HashMap;
use std::sync::atomic::Ordering;

/// The key of [`LeaderlessReplica::stale_mark`] in the node metadata.
const STALE_MARK: &[u8] = b"leaderless-stale-mark";

/// Returns the stored stale mark: the timestamp at which the leaderless replicas were last marked stale, or 0 if they
/// never were.
pub(super) fn stored_stale_mark(store: &Store, meta: &Space) -> Result<u64> {
    let txn = store.begin(TxnOptions { read_only: true, ..TxnOptions::default() });
    let Some(stored) = txn.get(meta, STALE_MARK)? else { return Ok(0) };
    let damaged = |_| Error::new(ErrorKind::DataCorrupted, "stale mark of leaderless replicas is corrupted");
    <[u8; 8]>::try_from(stored.payload()).map(u64::from_be_bytes).map_err(damaged)
}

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
        let mark = self.store.timestamp().max(self.stale_mark.load(Ordering::Acquire)) + 1;
        let txn = self.store.begin(TxnOptions::default());
        txn.use_reserve();
        txn.put(&self.meta, STALE_MARK, &mark.to_be_bytes())?;
        txn.commit().await?;
        self.stale_mark.store(mark, Ordering::Release);
        Ok(())
    }

    /// Returns the replica if it is leaderless and might be stale. The check happens here because transactions on other
    /// nodes cannot detect staleness in time.
    pub(super) fn possibly_stale_replica(&self, at: &Replica) -> Result<Option<LeaderlessReplica>> {
        let may_be_stale = at.table.leaderless().is_some() && self.stale_mark.load(Ordering::Acquire) != 0;
        may_be_stale.then(|| self.leaderless_replica(at)).transpose()
    }

    pub(super) fn leaderless_replica(&self, at: &Replica) -> Result<LeaderlessReplica> {
        let (space, codec) = (self.space(at.site)?, self.codec(&at.table)?);
        let (store, stale_mark) = (self.store.clone(), self.stale_mark.load(Ordering::Acquire));
        Ok(LeaderlessReplica { store, space, codec, site: at.site, fragment: at.fragment.0, stale_mark })
    }
}

#[dyn_async]
impl LeaderlessStore for EmbeddedEngine {
    fn unchanged_since(&self, at: &Replica) -> Result<u64> {
        Ok(self.store.fragment_version(&*self.space(at.site)?, at.fragment.0))
    }

    fn progress(&self, at: &Replica) -> Result<(ReplicaProgress, u64)> {
        self.leaderless_replica(at)?.replica_state()
    }

    fn has_lost(&self, at: &Replica, peer_clock: &Clock) -> Result<bool> {
        self.leaderless_replica(at)?.has_lost_commits(peer_clock)
    }

    fn send(&self, at: &Replica, request: &TransferRequest) -> Result<Option<(TransferHeader, TransferChunks)>> {
        Ok(self
            .leaderless_replica(at)?
            .send(request)?
            .map(|(head, transfer)| (head, Box::new(transfer) as TransferChunks)))
    }

    async fn merge(
        &self,
        at: &Replica,
        request: &TransferRequest,
        head: &TransferHeader,
        piece: TransferChunk,
    ) -> Result<()> {
        self.leaderless_replica(at)?.merge(request, head, piece).await
    }

    async fn collect_garbage(&self, at: &Replica, forget: &GcBounds) -> Result<bool> {
        self.leaderless_replica(at)?.collect_garbage(forget).await
    }

    async fn mark_void(&self, at: &Replica) -> Result<()> {
        self.leaderless_replica(at)?.mark_void().await
    }

    async fn clear(&self, at: &Replica, source: &Clock) -> Result<()> {
        self.leaderless_replica(at)?.clear(source).await
    }

    async fn discard(&self, at: &Replica) -> Result<()> {
        self.leaderless_replica(at)?.discard().await
    }

    async fn register_base_rows(&self, at: &Replica) -> Result<bool> {
        self.leaderless_replica(at)?.register_base_rows().await
    }

    fn can_resume(&self, at: &Replica, source: &ReplicaProgress) -> Result<bool> {
        self.leaderless_replica(at)?.can_resume(source)
    }

    async fn mark_valid(&self, at: &Replica) -> Result<()> {
        self.leaderless_replica(at)?.mark_trusted().await
    }

    fn send_stale(&self, at: &Replica) -> Result<(TransferHeader, TransferChunks)> {
        self.leaderless_replica(at)?.send_stale().map(|(head, transfer)| (head, Box::new(transfer) as TransferChunks))
    }

    async fn accept_loss(&self, at: &Replica) -> Result<()> {
        self.leaderless_replica(at)?.accept_loss().await
    }

    fn requests(&self, at: &Replica, after: &[u8]) -> Result<Vec<RequestRecord>> {
        self.leaderless_replica(at)?.requests(after)
    }

    async fn inherit_requests(&self, at: &Replica, records: &[RequestRecord]) -> Result<()> {
        self.leaderless_replica(at)?.inherit_requests(records).await
    }

    fn tombstones(&self, at: &Replica) -> Result<u64> {
        self.leaderless_replica(at)?.count_tombstones()
    }

    fn losses(&self, at: &Replica) -> Result<LostUpdateIter> {
        Ok(Box::new(self.leaderless_replica(at)?.lost_updates()))
    }

    async fn expire(&self, site: SiteId, tables: &[RelationId], shared: &HashMap<FragmentId, u64>) -> Result<()> {
        let (exists, shared) = (|table| tables.contains(&table), |fragment| shared.get(&fragment).copied());
        LeaderlessReplica::expire(&self.store, &self.space(site)?, &exists, &shared).await
    }
}

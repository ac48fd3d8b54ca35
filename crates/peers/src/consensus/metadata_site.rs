//! Exposes the cluster metadata as a site. It is the transaction participant that stores the catalog and the commit
//! decisions.
//!
//! A branch buffers its writes and commits them as one log command. Nothing is ever prepared here: the transaction
//! coordinator uses this participant as the last agent, so its commit is the decision.
//!
//! Invariant: a branch sees all writes of earlier epochs, and this node's acknowledged commits. It starts only after
//! this node's replica has applied the start of its epoch, and no write of an earlier epoch follows that in the log. To
//! see other nodes' commits in the same epoch, call [`Consensus::wait_until_caught_up`] first.

use super::Consensus;
use super::commit::superseded;
use super::record::Value;
use atoll_macros::dyn_async;
use atoll_model::{
    CommitTime, Error, ErrorKind, FragmentId, IndexId, ParticipantId, Result, Row, SiteEngine, SiteId, Table,
    Timestamp, Value as Field,
};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, Drift, EmbeddedReads, EmbeddedStore, EmbeddedWrites, Estimation, ExternalDatabase,
    ExternalTables, FenceTarget, FinishOutcome, FragmentStatistics, IndexSteps, Introspection, LargeCommits,
    LocalStore, LockMode, LockWait, LockedRow, Meta, PreparedBranch, PreparedName, Pushdown, QueryPushdown, Replica,
    ReplicaGroup, RowChange, ScanRequest, Shipping, Site, UpdatePushdown, Voting,
};
use atoll_ports::task;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

impl Consensus {
    /// Returns the cluster metadata as a site, for transactions in `epoch`. Reads and writes fail once a later epoch
    /// has started. Writes also fail once `incarnation_id` has been [fenced](Consensus::fence).
    pub fn metadata_site(self: &Arc<Self>, epoch: u64, incarnation_id: u64) -> Arc<dyn Site> {
        Arc::new(MetadataSite { consensus: self.clone(), epoch, incarnation_id, branches: AtomicU64::new(0) })
    }
}

#[derive(Debug)]
struct MetadataSite {
    consensus: Arc<Consensus>,
    epoch: u64,
    incarnation_id: u64,
    /// The number of branches started so far.
    branches: AtomicU64,
}

#[dyn_async]
impl Site for MetadataSite {
    fn id(&self) -> SiteId {
        SiteId(0)
    }

    fn engine(&self) -> SiteEngine {
        SiteEngine::Embedded
    }

    fn participant(&self) -> ParticipantId {
        ParticipantId(0)
    }

    fn is_down(&self) -> bool {
        false
    }

    fn capacity(&self) -> Option<Capacity> {
        None
    }

    fn round_trip(&self) -> Option<Duration> {
        None
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        let replica = &self.consensus.peer.replica;
        self.consensus.wait_until(|| replica.read(|state| state.head.epoch() >= self.epoch)).await?;
        if !replica.read(|state| state.head.is_current(self.epoch, self.incarnation_id)) {
            return Err(superseded(self.epoch));
        }
        Ok(Arc::new(MetadataBranch {
            consensus: self.consensus.clone(),
            epoch: self.epoch,
            incarnation_id: self.incarnation_id,
            number: self.branches.fetch_add(1, Ordering::Relaxed) + 1,
            read_only: options.read_only,
            state: Mutex::default(),
        }))
    }

    async fn read(&self, _: &Replica, _: &[Field], _: &[usize]) -> Result<Option<Row>> {
        Err(row_operation_error())
    }

    fn statistics(&self, _: FragmentId) -> FragmentStatistics {
        FragmentStatistics::default()
    }

    async fn purge(&self, _: FragmentId) -> Result<()> {
        Err(row_operation_error())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        Ok(vec![])
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        Ok(vec![])
    }

    async fn finish(&self, _: &PreparedName, _: bool) -> Result<FinishOutcome> {
        Ok(FinishOutcome::Missing)
    }

    async fn finish_at(&self, _: &PreparedName, _: CommitTime) -> Result<FinishOutcome> {
        Ok(FinishOutcome::Missing)
    }

    /// Does nothing, because [`Consensus::fence`] fences the metadata.
    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        Ok(())
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        None
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        None
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        None
    }

    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        None
    }

    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        None
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        None
    }

    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        None
    }
}

fn row_operation_error() -> Error {
    Error::internal("row operations are not supported on the cluster metadata")
}

struct MetadataBranch {
    consensus: Arc<Consensus>,
    epoch: u64,
    incarnation_id: u64,
    number: u64,
    read_only: bool,
    state: Mutex<BranchState>,
}

#[derive(Default)]
struct BranchState {
    /// The writes in order, so that a savepoint is an index into this list.
    writes: Vec<(Vec<u8>, Option<Value>)>,
    /// True if a write was rejected. The branch must then not commit.
    write_rejected: bool,
    ended: bool,
}

impl MetadataBranch {
    /// Reads the replica's values. Fails if the epoch has ended.
    fn read<T>(&self, reader: impl FnOnce(&BTreeMap<Vec<u8>, Value>) -> T) -> Result<T> {
        let result = self
            .consensus
            .peer
            .replica
            .read(|state| state.head.is_current(self.epoch, self.incarnation_id).then(|| reader(&state.values)));
        result.ok_or_else(|| superseded(self.epoch))
    }

    fn end(&self) -> Result<BranchState> {
        let mut branch_state = self.state.lock();
        if branch_state.ended {
            return Err(Error::transaction_ended());
        }
        Ok(std::mem::replace(&mut *branch_state, BranchState { ended: true, ..BranchState::default() }))
    }
}

#[dyn_async]
impl Branch for MetadataBranch {
    fn snapshot(&self) -> Timestamp {
        self.consensus.peer.replica.timestamp()
    }

    fn begin_statement(&self) {}

    async fn take_snapshot(&self) -> Result<()> {
        Ok(())
    }

    async fn get(&self, _: &Replica, _: &[Field]) -> Result<Option<Row>> {
        Err(row_operation_error())
    }

    fn scan(&self, _: &Replica, _: ScanRequest) -> Result<BatchStream> {
        Err(row_operation_error())
    }

    async fn lock(&self, _: &Replica, _: &[Vec<Field>], _: LockMode, _: LockWait) -> Result<Vec<LockedRow>> {
        Err(row_operation_error())
    }

    async fn find_unique(&self, _: &Replica, _: Option<IndexId>, _: &[Field], _: LockMode) -> Result<Option<Row>> {
        Err(row_operation_error())
    }

    async fn apply(&self, _: &Replica, _: Vec<RowChange>) -> Result<()> {
        Err(row_operation_error())
    }

    async fn build_index(&self, _: &Replica, _: IndexId) -> Result<()> {
        Err(row_operation_error())
    }

    async fn define(&self, _: &Replica, _: Option<&Table>) -> Result<()> {
        Err(row_operation_error())
    }

    async fn drift(&self, _: &Replica) -> Result<Vec<Drift>> {
        Ok(vec![])
    }

    fn lock_owner(&self) -> u64 {
        self.number
    }

    fn blocked_by(&self) -> Vec<u64> {
        vec![]
    }

    fn set_lock_timeout(&self, _: Duration) {}

    fn savepoint(&self) -> u64 {
        self.state.lock().writes.len() as u64
    }

    fn rollback_to(&self, savepoint: u64) {
        // A valid savepoint always fits in a `usize`.
        self.state.lock().writes.truncate(usize::try_from(savepoint).unwrap_or(usize::MAX));
    }

    fn release(&self, _: u64) {}

    fn has_writes(&self) -> bool {
        !self.state.lock().writes.is_empty()
    }

    fn has_locks(&self) -> bool {
        self.has_writes()
    }

    async fn commit(&self) -> Result<Timestamp> {
        let BranchState { writes, write_rejected, .. } = self.end()?;
        if write_rejected {
            return Err(Error::new(ErrorKind::ReadOnlyTransaction, "cannot write in a read-only transaction"));
        }
        if writes.is_empty() {
            return Ok(self.snapshot());
        }
        // The last write to each key wins.
        let changes: BTreeMap<_, _> = writes.into_iter().collect();
        let consensus = self.consensus.clone();
        let epoch = self.epoch;
        let incarnation_id = self.incarnation_id;
        // Use a separate task, so that the commit continues if the caller is cancelled.
        let committing = async move { consensus.commit(epoch, incarnation_id, changes.into_iter().collect()).await };
        task::spawn_unboxed(committing).write_result().await
    }

    async fn prepare(&self, _: &PreparedName) -> Result<()> {
        Err(Error::unsupported("preparing a transaction on the cluster metadata is not supported"))
    }

    fn rollback(&self) {
        *self.state.lock() = BranchState { ended: true, ..BranchState::default() };
    }

    fn meta(&self) -> Option<&dyn Meta> {
        Some(self)
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        None
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        None
    }

    fn index_steps(&self) -> Option<&dyn IndexSteps> {
        None
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        None
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        None
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }

    fn shipping(&self) -> Option<&dyn Shipping> {
        None
    }

    fn large_commits(&self) -> Option<&dyn LargeCommits> {
        None
    }

    fn voting(&self) -> Option<&dyn Voting> {
        None
    }
}

impl Meta for MetadataBranch {
    fn put(&self, key: &[u8], value: Option<Vec<u8>>) {
        let mut branch_state = self.state.lock();
        branch_state.write_rejected |= self.read_only;
        branch_state.writes.push((key.to_vec(), value.map(Value::from)));
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let own_write =
            self.state.lock().writes.iter().rev().find(|(written, _)| written == key).map(|(_, value)| value.clone());
        let value = match own_write {
            Some(own_write) => own_write,
            None => self.read(|values| values.get(key).cloned())?,
        };
        Ok(value.map(|value| value.to_vec()))
    }

    fn list(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut all: BTreeMap<Vec<u8>, Option<Value>> = self.read(|values| {
            let from = values.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
            let matching = from.take_while(|(key, _)| key.starts_with(prefix));
            matching.map(|(key, value)| (key.clone(), Some(value.clone()))).collect()
        })?;
        let branch_state = self.state.lock();
        all.extend(branch_state.writes.iter().filter(|(key, _)| key.starts_with(prefix)).cloned());
        Ok(all.into_iter().filter_map(|(key, value)| Some((key, value?.to_vec()))).collect())
    }

    fn require_durable(&self) {
        // Every commit here is durable.
    }
}

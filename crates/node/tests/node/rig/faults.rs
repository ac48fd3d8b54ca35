//! Fault injection for sites. The node either crashes before or after a chosen site call and makes no further calls, or
//! pauses there while the test crashes something else.

use atoll_macros::dyn_async;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{CommitTime, FragmentId, IndexId, Result, Row, SiteEngine, SiteId, Table, Timestamp, Value};
use atoll_ports::group::{LogRequest, LogResponse};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, Drift, EmbeddedReads, EmbeddedStore, EmbeddedWrites, Estimation, ExternalDatabase,
    ExternalTables, FenceTarget, FinishOutcome, FragmentStatistics, GuardedInsert, IndexSteps, Introspection,
    LargeCommits, LocalStore, LockMode, LockWait, LockedRow, Meta, ParticipantId, PreparedBranch, PreparedName,
    Pushdown, QueryPushdown, Replica, ReplicaGroup, RowChange, ScanRequest, Shipping, Site, UpdatePushdown, Voting,
};
use atoll_ports::statistics::SegmentUsage;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A fault injector that stops the node at a chosen step of the commit protocol. A step is the point before or after a
/// call of `prepare`, `commit`, `finish` or `member_log`.
#[derive(Default)]
pub struct FaultInjector {
    state: Mutex<State>,
    reached: Notify,
    resumed: Notify,
}

#[derive(Default)]
struct State {
    /// Number of steps until the fault, or `None` if none is armed.
    steps_until_fault: Option<usize>,
    /// If set, the node pauses at the first step whose name starts with this prefix.
    pause_prefix: Option<String>,
    /// True if the node pauses instead of crashing.
    should_pause: bool,
    is_stopped: bool,
    steps: Vec<String>,
}

impl FaultInjector {
    /// Makes the node crash at the given step from now, counting from 0.
    pub fn crash_at(&self, step: usize) {
        *self.state.lock() = State { steps_until_fault: Some(step), ..State::default() };
    }

    /// Makes the node pause at the given step.
    pub fn pause_at(&self, step: usize) {
        *self.state.lock() = State { steps_until_fault: Some(step), should_pause: true, ..State::default() };
    }

    /// Makes the node pause at the first step whose name starts with `name`.
    pub fn pause_before(&self, name: &str) {
        *self.state.lock() = State { pause_prefix: Some(name.to_owned()), should_pause: true, ..State::default() };
    }

    /// Resumes a paused node.
    pub fn resume(&self) {
        *self.state.lock() = State { steps: self.steps(), ..State::default() };
        self.resumed.notify_waiters();
    }

    /// Waits until the node has crashed or paused.
    pub async fn reached(&self) {
        self.reached.notified().await;
    }

    /// Returns the steps since the fault was armed.
    pub fn steps(&self) -> Vec<String> {
        self.state.lock().steps.clone()
    }

    async fn step(&self, name: String) {
        let resumed = self.resumed.notified();
        let (is_stopped, should_pause) = {
            let mut state = self.state.lock();
            let due = state.steps_until_fault == Some(0)
                || state.pause_prefix.as_ref().is_some_and(|prefix| name.starts_with(prefix));
            if !state.is_stopped && (state.steps_until_fault.is_some() || state.pause_prefix.is_some()) {
                state.steps.push(name);
                state.steps_until_fault = state.steps_until_fault.map(|remaining| remaining.saturating_sub(1));
                state.is_stopped = due;
                if due {
                    self.reached.notify_one();
                }
            }
            (state.is_stopped, state.should_pause)
        };
        if is_stopped && should_pause {
            resumed.await;
        } else if is_stopped {
            std::future::pending::<()>().await;
        }
    }
}

/// A site with fault injection.
#[derive(Debug)]
pub struct FaultySite {
    pub site: Arc<dyn Site>,
    pub faults: Arc<FaultInjector>,
}

impl std::fmt::Debug for FaultInjector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FaultInjector")
    }
}

impl FaultySite {
    async fn finish_with_steps<T>(&self, commit: bool, finish: impl Future<Output = T>) -> T {
        let participant = self.participant();
        self.faults.step(format!("before finish {participant} {commit}")).await;
        let finished = finish.await;
        self.faults.step(format!("after finish {participant} {commit}")).await;
        finished
    }
}

#[dyn_async]
impl Site for FaultySite {
    fn id(&self) -> SiteId {
        self.site.id()
    }

    fn engine(&self) -> SiteEngine {
        self.site.engine()
    }

    fn participant(&self) -> ParticipantId {
        self.site.participant()
    }

    fn is_down(&self) -> bool {
        self.site.is_down()
    }

    fn capacity(&self) -> Option<Capacity> {
        self.site.capacity()
    }

    fn round_trip(&self) -> Option<Duration> {
        self.site.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        let branch = self.site.begin(options).await?;
        Ok(Arc::new(FaultyBranch { branch, faults: self.faults.clone(), participant: self.participant() }))
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.site.read(replica, key, columns).await
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        self.site.statistics(fragment)
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.site.purge(fragment).await
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        self.site.prepared().await
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        self.site.in_doubt().await
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.finish_with_steps(commit, self.site.finish(name, commit)).await
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.finish_with_steps(true, self.site.finish_at(name, at)).await
    }

    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()> {
        self.site.fence_incarnations(target).await
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        self.site.estimation()
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        self.site.pushdown()
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        self.site.introspection()
    }

    /// Skips the checks of a group's members, which would reject the test servers because they do not flush.
    fn external_database(&self) -> Option<&dyn ExternalDatabase> {
        None
    }

    fn embedded_store(&self) -> Option<&dyn EmbeddedStore> {
        self.site.embedded_store()?;
        Some(self)
    }

    fn local_store(&self) -> Option<&dyn LocalStore> {
        self.site.local_store()
    }

    fn replica_group(&self) -> Option<&dyn ReplicaGroup> {
        self.site.replica_group()
    }
}

#[dyn_async]
impl EmbeddedStore for FaultySite {
    async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse> {
        if matches!(request, LogRequest::Inspect | LogRequest::Read { .. } | LogRequest::LastLost) {
            return self.site.member_log(group, request).await;
        }
        self.faults.step(format!("before log {}", self.id())).await;
        let response = self.site.member_log(group, request).await;
        self.faults.step(format!("after log {}", self.id())).await;
        response
    }

    /// Uses a branch of this site, so that the commit has its steps.
    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        insert.execute(self, replica).await
    }

    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        self.site.segment_usage().await
    }

    async fn graph_statuses(&self) -> Result<Vec<GraphStatus>> {
        self.site.graph_statuses().await
    }
}

struct FaultyBranch {
    branch: Arc<dyn Branch>,
    faults: Arc<FaultInjector>,
    participant: ParticipantId,
}

#[dyn_async]
impl Branch for FaultyBranch {
    fn snapshot(&self) -> Timestamp {
        self.branch.snapshot()
    }

    fn begin_statement(&self) {
        self.branch.begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.branch.take_snapshot().await
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        self.branch.get(replica, key).await
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        self.branch.scan(replica, request)
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        self.branch.lock(replica, keys, mode, wait).await
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.branch.find_unique(replica, index, values, mode).await
    }

    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.branch.apply(replica, changes).await
    }

    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()> {
        self.branch.build_index(replica, index).await
    }

    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()> {
        self.branch.define(replica, before).await
    }

    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        self.branch.drift(replica).await
    }

    fn lock_owner(&self) -> u64 {
        self.branch.lock_owner()
    }

    fn blocked_by(&self) -> Vec<u64> {
        self.branch.blocked_by()
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.branch.set_lock_timeout(timeout);
    }

    fn savepoint(&self) -> u64 {
        self.branch.savepoint()
    }

    fn rollback_to(&self, savepoint: u64) {
        self.branch.rollback_to(savepoint);
    }

    fn release(&self, savepoint: u64) {
        self.branch.release(savepoint);
    }

    fn has_writes(&self) -> bool {
        self.branch.has_writes()
    }

    fn has_locks(&self) -> bool {
        self.branch.has_locks()
    }

    async fn commit(&self) -> Result<Timestamp> {
        self.faults.step(format!("before commit {}", self.participant)).await;
        let committed = self.branch.commit().await;
        self.faults.step(format!("after commit {}", self.participant)).await;
        committed
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        self.faults.step(format!("before prepare {}", self.participant)).await;
        let prepared = self.branch.prepare(name).await;
        self.faults.step(format!("after prepare {}", self.participant)).await;
        prepared
    }

    fn rollback(&self) {
        self.branch.rollback();
    }

    fn meta(&self) -> Option<&dyn Meta> {
        self.branch.meta()
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        self.branch.embedded_reads()
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        self.branch.embedded_writes()
    }

    fn index_steps(&self) -> Option<&dyn IndexSteps> {
        self.branch.index_steps()
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        self.branch.external_tables()
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        self.branch.query_pushdown()
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        self.branch.update_pushdown()
    }

    fn shipping(&self) -> Option<&dyn Shipping> {
        self.branch.shipping()
    }

    fn large_commits(&self) -> Option<&dyn LargeCommits> {
        self.branch.large_commits()
    }

    fn voting(&self) -> Option<&dyn Voting> {
        self.branch.voting()
    }
}

//! A transaction's branch on another node.
//!
//! Every response reports whether the branch has written and whether it holds locks.

use super::RemoteNode;
use super::branch_stream::{BranchResponse, BranchStream};
use super::buffering;
use super::definitions::{NumberedDefinition, is_unknown_definition};
use super::locked_rows::{LockedRowCache, MAX_CACHED_ROWS};
use super::scan::Scan;
use super::wire::{
    BranchStatus, Command, Definition, FIRST_ROWS_VERSION, Outcome, RELEASE_VERSION, ReplicaRef, Request,
    SKIP_SCAN_VERSION,
};
use crate::site::build_time::BuildTime;
use crate::site::clock::Clock;
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, ErrorKind, IndexId, Result, Row, Table, Timestamp, Value, probes};
use atoll_ports::calls::{CallCommit, CallOutcome, ShippedCall};
use atoll_ports::digest::Digest;
use atoll_ports::exchange::BranchViews;
use atoll_ports::group::{MemberId, PhysicalRequest, PhysicalResponse, VoteRequest};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Buffering, CommitTiming, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, IndexStep,
    IndexStepResult, IndexSteps, Isolation, KeyRange, LargeCommits, LockMode, LockWait, LockedRow, Meta,
    PlacementCheck, PreparedName, QueryPushdown, RangeScan, Replica, RowChange, RowStream, ScanFilter, ScanRequest,
    Shipping, Step, StepResult, UpdatePushdown, Voting,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Numbers the commits of this process. A server tells commits apart only by their incarnations and these numbers,
/// although each of its groups has a client of its own.
static COMMIT_IDS: LazyLock<Clock> = LazyLock::new(Clock::default);

/// The lock owner id before the node's first response, when the branch holds no locks.
const NO_LOCK_OWNER: u64 = u64::MAX;

/// The number of savepoints up to which a release is not worth a command.
const KEPT_SAVEPOINTS: usize = 64;

/// A branch on another node.
pub(super) struct RemoteBranch {
    node: Arc<RemoteNode>,
    stream: Arc<BranchStream>,
    isolation: Isolation,
    state: Mutex<State>,
    build_time: BuildTime,
}

struct State {
    snapshot: Timestamp,
    read_time: Option<CommitTime>,
    status: BranchStatus,
    /// True once the node has reported that the commit should be built first.
    is_large: bool,
    /// For each savepoint, whether the branch had written before it.
    savepoints: Vec<bool>,
    /// The first savepoint that has not been released.
    oldest_savepoint: Option<u64>,
    /// The number of the first request after the last rollback to a savepoint. Earlier responses may report writes that
    /// were undone.
    first_after_rollback: u64,
    /// The size of the changes that were offered for buffering.
    written_bytes: usize,
    locked_rows: LockedRowCache,
    /// The numbers of the definitions that the node keeps for this stream.
    pinned: BTreeSet<u64>,
}

impl RemoteBranch {
    pub(super) fn new(node: Arc<RemoteNode>, stream: Arc<BranchStream>, options: &BranchOptions) -> Self {
        let snapshot = node.peer.clock.now();
        let state = State {
            snapshot,
            read_time: None,
            status: BranchStatus::default(),
            is_large: false,
            savepoints: vec![],
            oldest_savepoint: None,
            first_after_rollback: 0,
            written_bytes: 0,
            locked_rows: LockedRowCache::default(),
            pinned: BTreeSet::new(),
        };
        let build_time = BuildTime::default();
        RemoteBranch { node, stream, isolation: options.isolation, state: Mutex::new(state), build_time }
    }

    async fn call<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<T> {
        // A lock can be granted while a write is waiting, so a write clears the cache both before and after.
        let may_write = request.may_write();
        let invalidate = || {
            if may_write {
                self.state.lock().locked_rows.clear();
            }
        };
        invalidate();
        let response = self.stream.call(request).await;
        invalidate();
        self.record_response(response?)
    }

    /// Sends a request for a replica. Retries once with the table's definition if the node does not have it.
    async fn call_for_replica<'a, T: DeserializeOwned>(
        &self,
        replica: &Replica,
        request: impl Fn(ReplicaRef) -> Request<'a>,
    ) -> Result<T> {
        self.call_with_definition(replica, &self.numbered_definition(replica), request).await
    }

    async fn call_with_definition<'a, T: DeserializeOwned>(
        &self,
        replica: &Replica,
        table: &NumberedDefinition,
        request: impl Fn(ReplicaRef) -> Request<'a>,
    ) -> Result<T> {
        let node = &self.node.peer;
        let mut outcome = self.call(request(table.replica_ref(replica, node))).await;
        self.node.update_definition_state(table, &outcome);
        if outcome.as_ref().is_err_and(is_unknown_definition) {
            outcome = self.call(request(table.replica_ref(replica, node))).await;
            self.node.update_definition_state(table, &outcome);
        }
        outcome
    }

    /// Sends a request that locks rows, and caches the rows that `rows_of` finds in its response.
    async fn call_to_lock<'a, T: DeserializeOwned>(
        &self,
        replica: &Replica,
        mode: LockMode,
        wait: LockWait,
        request: impl Fn(ReplicaRef) -> Request<'a>,
        rows_of: fn(&T) -> &[LockedRow],
    ) -> Result<T> {
        self.node.peer.rollbacks.wait_before_locking(wait).await;
        let table = self.numbered_definition(replica);
        let generation = self.state.lock().locked_rows.generation();
        let response: T = self.call_with_definition(replica, &table, request).await?;
        let mut state = self.state.lock();
        state.pinned.insert(table.number);
        let rows = rows_of(&response);
        if rows.len() < MAX_CACHED_ROWS {
            rows.iter().for_each(|row| state.locked_rows.insert(generation, replica, mode, row));
        }
        Ok(response)
    }

    /// Like [`RemoteBranch::call_for_replica`], for several replicas. Also returns the numbers of their definitions.
    async fn call_for_replicas<'a, T: DeserializeOwned>(
        &self,
        replicas: &[Replica],
        request: impl Fn(Vec<ReplicaRef>) -> Request<'a>,
    ) -> Result<(T, Vec<u64>)> {
        let tables: Vec<_> = replicas.iter().map(|replica| self.numbered_definition(replica)).collect();
        let mut is_retry = false;
        loop {
            let references: Vec<_> =
                tables.iter().zip(replicas).map(|(table, own)| table.replica_ref(own, &self.node.peer)).collect();
            let outcome: Result<T> = self.call(request(references)).await;
            tables.iter().for_each(|table| self.node.update_definition_state(table, &outcome));
            if is_retry || !outcome.as_ref().is_err_and(is_unknown_definition) {
                return Ok((outcome?, tables.iter().map(|table| table.number).collect()));
            }
            is_retry = true;
        }
    }

    /// Queues the request of a scan now, so that it precedes all later ones.
    fn start_scan(
        &self,
        replica: &Replica,
        scan: ScanRequest,
        request: fn(ReplicaRef, ScanRequest) -> Request<'static>,
    ) -> Result<Scan> {
        let table = self.numbered_definition(replica);
        let batch_size = scan.batch_size;
        let number = self.stream.enqueue_request(request(table.replica_ref(replica, &self.node.peer), scan))?;
        Ok(Scan::new(self.stream.clone(), number, vec![table], Some(batch_size)))
    }

    fn numbered_definition(&self, replica: &Replica) -> Arc<NumberedDefinition> {
        self.node.peer.definition_numbers.get_or_assign(&replica.table)
    }

    fn record_response<T>(&self, response: BranchResponse<T>) -> Result<T> {
        let mut state = self.state.lock();
        state.status.locks |= response.status.locks;
        state.is_large |= response.is_large;
        state.status.writes |= response.status.writes && response.number >= state.first_after_rollback;
        response.outcome
    }

    /// Takes changes and queues them for the next request. Leaves them and returns false if they need a response.
    fn try_buffer(&self, replica: &Replica, changes: &mut Vec<RowChange>, when: Buffering) -> bool {
        let table = self.numbered_definition(replica);
        let peer = &self.node.peer;
        let mut state = self.state.lock();
        if state.written_bytes <= buffering::max_branch_bytes() {
            state.written_bytes += changes.iter().map(buffering::size).sum::<usize>();
        }
        // A branch with locks takes part in the commit, and already depends on its node. After a savepoint, the
        // transaction must be able to recover from any failed write.
        let can_buffer = state.status.locks
            && state.oldest_savepoint.is_none()
            && state.written_bytes <= buffering::max_branch_bytes()
            && self.stream.close_reason().is_none()
            && (when == Buffering::EvenIfFallible
                || changes.iter().all(|change| buffering::cannot_fail(replica, change, &state.locked_rows)));
        if can_buffer && let Some(reference) = table.reliable_ref(replica, peer, state.pinned.contains(&table.number)) {
            self.stream.send_command(&Command::Write(reference, Cow::Borrowed(changes.as_slice())));
            state.pinned.insert(table.number);
            state.status.writes |= !changes.is_empty();
            changes.drain(..).for_each(|change| state.locked_rows.apply(replica, change));
            return true;
        }
        false
    }

    /// Reads the cache of locked rows, unless the locks were lost with the stream.
    fn cached<T>(&self, read: impl FnOnce(&LockedRowCache) -> Option<T>) -> Option<T> {
        let found = read(&self.state.lock().locked_rows);
        found.filter(|_| self.stream.close_reason().is_none())
    }

    /// Ends the transaction with a request and closes the stream. The outer error means that no response arrived.
    async fn end<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<Result<T>> {
        let response = self.stream.call(request).await;
        self.stream.close(Error::transaction_ended());
        Ok(response?.outcome)
    }

    /// Returns true if no request has been sent, so that the node has nothing to end. Fails if the stream is closed.
    fn is_unused(&self) -> Result<bool> {
        match self.stream.close_reason() {
            Some(error) => Err(error),
            None => Ok(self.stream.is_new()),
        }
    }
}

impl Drop for RemoteBranch {
    fn drop(&mut self) {
        self.rollback();
    }
}

#[dyn_async]
impl Branch for RemoteBranch {
    /// Returns the approximate snapshot time. The exact one is known only on the node.
    fn snapshot(&self) -> Timestamp {
        self.state.lock().snapshot
    }

    fn begin_statement(&self) {
        let mut state = self.state.lock();
        if self.isolation == Isolation::ReadCommitted && (state.read_time.take().is_some() || !self.stream.is_new()) {
            self.stream.send_command(&Command::BeginStatement);
            state.snapshot = self.node.peer.clock.now();
            state.locked_rows.begin_statement();
        }
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.call(Request::TakeSnapshot).await
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        if let Some(row) = self.cached(|rows| rows.written(replica, key).cloned()) {
            return Ok(Some(row));
        }
        self.call_for_replica(replica, |replica| Request::Get(replica, Cow::Borrowed(key))).await
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        self.start_scan(replica, request, Request::Scan).map(Scan::batches)
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        let cached: Option<Vec<LockedRow>> =
            self.cached(|rows| keys.iter().map(|key| rows.locked(replica, key, mode).cloned()).collect());
        if let Some(rows) = cached.filter(|rows| !rows.is_empty()) {
            return Ok(rows);
        }
        let request = |replica| Request::Lock(replica, Cow::Borrowed(keys), mode, wait);
        self.call_to_lock(replica, mode, wait, request, Vec::<LockedRow>::as_slice).await
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.call_for_replica(replica, |replica| Request::FindUnique(replica, index, Cow::Borrowed(values), mode)).await
    }

    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.call_for_replica(replica, |replica| Request::Apply(replica, Cow::Borrowed(&changes))).await
    }

    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()> {
        self.call_for_replica(replica, |replica| Request::BuildIndex(replica, index)).await
    }

    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()> {
        let before = before.map_or(Definition::None, Definition::new);
        self.call_for_replica(replica, |replica| Request::Define(replica, before.clone())).await
    }

    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        self.call_for_replica(replica, Request::Drift).await
    }

    fn lock_owner(&self) -> u64 {
        self.stream.greeting().map_or(NO_LOCK_OWNER, |greeting| greeting.owner)
    }

    /// Returns the blockers that the node last reported. It reports them once a lock wait has lasted for a while.
    fn blocked_by(&self) -> Vec<u64> {
        self.stream.blockers()
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.stream.send_command(&Command::SetLockTimeout(timeout));
    }

    fn savepoint(&self) -> u64 {
        // Hold the lock, so that both sides number savepoints in the same order.
        let mut state = self.state.lock();
        self.stream.send_command(&Command::Savepoint);
        let had_writes = state.status.writes;
        state.savepoints.push(had_writes);
        let savepoint = state.savepoints.len() as u64 - 1;
        state.oldest_savepoint.get_or_insert(savepoint);
        savepoint
    }

    fn rollback_to(&self, savepoint: u64) {
        let mut state = self.state.lock();
        state.locked_rows.clear();
        state.first_after_rollback = self.stream.send_command(&Command::RollbackTo(savepoint));
        // An unknown savepoint was created by another branch.
        let had_writes = usize::try_from(savepoint).ok().and_then(|index| state.savepoints.get(index).copied());
        state.status.writes = had_writes.unwrap_or(state.status.writes);
        if state.status.locks {
            self.stream.track_savepoint_rollback();
        }
        // Other transactions may be waiting for the locks, including those of a request that got no response.
        self.stream.flush();
    }

    fn release(&self, savepoint: u64) {
        let mut state = self.state.lock();
        state.oldest_savepoint.take_if(|oldest| *oldest >= savepoint);
        if state.savepoints.len() > KEPT_SAVEPOINTS && self.node.peer.protocol_version() >= RELEASE_VERSION {
            state.savepoints.truncate(savepoint as usize);
            self.stream.send_command(&Command::Release(savepoint));
        }
    }

    fn has_writes(&self) -> bool {
        self.state.lock().status.writes
    }

    fn has_locks(&self) -> bool {
        self.state.lock().status.locks
    }

    async fn commit(&self) -> Result<Timestamp> {
        if self.is_unused()? {
            self.rollback();
            return Ok(self.node.peer.clock.now());
        }
        let commit_id = COMMIT_IDS.now().0;
        let stream_error = match self.end(Request::Commit(commit_id)).await {
            Ok(outcome) => return outcome.inspect(|committed| self.node.peer.clock.observe(*committed)),
            Err(stream_error) => stream_error,
        };
        probes::rare("remote branch: the response to its commit is lost");
        let process_id = self.stream.greeting().map(|greeting| greeting.process_id);
        match self.node.query_commit_outcome(process_id, commit_id).await {
            Outcome::Completed(outcome) => outcome,
            Outcome::NotReceived => Err(stream_error.detail("The transaction was rolled back.")),
            Outcome::Unknown => Err(Error::new(
                ErrorKind::StatementCompletionUnknown,
                format!("connection to a site was lost during a commit: {stream_error}"),
            )
            .hint("The transaction may have committed. Check its effects before retrying it.")
            .indeterminate()),
        }
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        if self.is_unused()? {
            self.rollback();
            return Ok(());
        }
        let prepared = self.end(Request::Prepare(Cow::Borrowed(name))).await;
        // The branch may be prepared, regardless of why the stream broke. Return `SiteUnavailable`, the only error kind
        // that tells the caller that the outcome is unknown.
        prepared.unwrap_or_else(|stream_error| {
            Err(Error::new(ErrorKind::SiteUnavailable, stream_error.message().to_owned()))
        })
    }

    fn rollback(&self) {
        if self.has_locks() {
            self.stream.close_with_locks(Error::transaction_ended())
        } else {
            self.stream.close(Error::transaction_ended())
        }
    }

    /// Returns `None`, because node metadata is stored on the coordinator.
    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        Some(self)
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        Some(self)
    }

    fn index_steps(&self) -> Option<&dyn IndexSteps> {
        Some(self)
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        Some(self)
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        Some(self)
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }

    fn shipping(&self) -> Option<&dyn Shipping> {
        Some(self)
    }

    fn large_commits(&self) -> Option<&dyn LargeCommits> {
        Some(self)
    }

    fn voting(&self) -> Option<&dyn Voting> {
        Some(self)
    }
}

#[dyn_async]
impl EmbeddedReads for RemoteBranch {
    fn read_at(&self, at: CommitTime) {
        let mut state = self.state.lock();
        if state.read_time.replace(at) != Some(at) {
            self.stream.send_command(&Command::ReadAt(at));
        }
    }

    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        self.start_scan(replica, request, Request::ScanRows).map(Scan::chunks)
    }

    fn scan_ranges(&self, replica: &Replica, mut scan: RangeScan) -> Result<RowStream> {
        let table = self.numbered_definition(replica);
        let RangeScan { batch_size, may_stop_early, rows_per_range, .. } = scan;
        let replica_ref = table.replica_ref(replica, &self.node.peer);
        let version = self.node.peer.protocol_version();
        let request = if let Some(skip_scan) = scan.skip_scan.take().filter(|_| version >= SKIP_SCAN_VERSION) {
            match skip_scan.only_entry {
                Some(end) => Request::DistinctScan(replica_ref, Box::new(scan), skip_scan, end),
                None => Request::SkipScan(replica_ref, Box::new(scan), skip_scan),
            }
        } else if let Some(rows) = rows_per_range.filter(|_| version >= FIRST_ROWS_VERSION) {
            Request::ScanFirstRows(replica_ref, Box::new(scan), rows)
        } else {
            Request::ScanRanges(replica_ref, Box::new(scan))
        };
        let number = self.stream.enqueue_request(request)?;
        let mut scan = Scan::new(self.stream.clone(), number, vec![table], Some(batch_size));
        scan.pauses = may_stop_early;
        Ok(scan.chunks())
    }

    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        // A filter cannot be sent to the node.
        filter.apply_to_scan(request, |request| self.scan(replica, request))
    }

    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        super::views::share(&self.node, &self.stream, replicas, plan_format).await
    }

    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        self.call_for_replica(replica, Request::Version).await
    }
}

#[dyn_async]
impl EmbeddedWrites for RemoteBranch {
    async fn apply_once(&self, replica: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()> {
        self.call_for_replica(replica, |replica| {
            Request::ApplyOnce(replica, Cow::Borrowed(&changes), Cow::Borrowed(request))
        })
        .await
    }

    async fn physical(&self, member: MemberId, request: PhysicalRequest) -> Result<PhysicalResponse> {
        self.call(Request::Physical(member, request)).await
    }

    fn protect_commit(&self) {}

    fn skip_sync(&self) {}

    fn set_commit_timing(&self, timing: CommitTiming) {
        self.stream.send_command(&Command::SetCommitTiming(timing));
    }
}

#[dyn_async]
impl IndexSteps for RemoteBranch {
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        self.call_for_replica(replica, |replica| Request::IndexStep(replica, index, step.clone())).await
    }
}

#[dyn_async]
impl ExternalTables for RemoteBranch {
    async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck> {
        self.call_for_replica(replica, Request::Misplaced).await
    }

    async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.call_for_replica(replica, |replica| Request::Digest(replica, Cow::Borrowed(range))).await.map(Some)
    }

    async fn clear(&self, replica: &Replica) -> Result<()> {
        self.call_for_replica(replica, Request::Clear).await
    }
}

impl QueryPushdown for RemoteBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let mut tables = vec![];
        let query = query.map_replicas(|replica| {
            let table = self.numbered_definition(&replica);
            let replica_ref = table.replica_ref(&replica, &self.node.peer);
            tables.push(table);
            Ok::<_, Error>(replica_ref)
        })?;
        let number = self.stream.enqueue_request(Request::Query(Box::new(query)))?;
        Ok(Scan::new(self.stream.clone(), number, tables, None).batches())
    }
}

#[dyn_async]
impl Shipping for RemoteBranch {
    async fn run_call(&self, call: &ShippedCall) -> Result<CallOutcome> {
        if call.scope.may_write() {
            // The statement may use NOWAIT.
            self.node.peer.rollbacks.wait_before_locking(LockWait::NoWait).await;
        }
        self.call(Request::Call(Box::new(Cow::Borrowed(call)))).await
    }

    async fn commit_next_call(&self, vote: VoteRequest, terms: CallCommit) -> Result<Option<CommitTime>> {
        if !self.is_unused()? {
            return Ok(None);
        }
        let response = self.stream.call(Request::CommitNextCall(vote, terms)).await;
        let response =
            response.map_err(|error| if self.stream.is_refused() { error } else { error.indeterminate() })?;
        let committed: Option<CommitTime> = self.record_response(response)?;
        if committed.is_some() {
            self.stream.close(Error::transaction_ended());
        }
        Ok(committed)
    }

    async fn lock_existing(
        &self,
        replica: &Replica,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Option<LockedRow>> {
        if let Some(row) = self.cached(|rows| rows.locked(replica, key, mode).cloned()) {
            return Ok(Some(row));
        }
        let request = |replica| Request::LockExisting(replica, Cow::Borrowed(key), mode, wait);
        self.call_to_lock(replica, mode, wait, request, Option::<LockedRow>::as_slice).await
    }

    async fn apply_buffered(&self, replica: &Replica, changes: Vec<RowChange>, when: Buffering) -> Result<()> {
        let mut changes = changes;
        if self.try_buffer(replica, &mut changes, when) { Ok(()) } else { self.apply(replica, changes).await }
    }

    async fn run_steps(&self, steps: &[Step]) -> Result<Vec<StepResult>> {
        let replicas: Vec<Replica> = steps.iter().map(|step| step.replica.clone()).collect();
        let request = |references: Vec<ReplicaRef>| {
            Request::Steps(references.into_iter().zip(steps.iter().map(|step| Cow::Borrowed(&step.action))).collect())
        };
        let (results, numbers) = self.call_for_replicas(&replicas, request).await?;
        self.state.lock().pinned.extend(numbers);
        Ok(results)
    }
}

#[dyn_async]
impl LargeCommits for RemoteBranch {
    fn is_large(&self) -> bool {
        self.state.lock().is_large
    }

    async fn build_commit(&self, may_prepare: bool) -> Result<()> {
        // A node of an earlier release does not know the request.
        if !self.is_large() {
            return Ok(());
        }
        self.build_time.measure(self.call::<()>(Request::BuildCommit { may_prepare })).await
    }

    fn commit_allowance(&self) -> Duration {
        self.build_time.commit_allowance()
    }
}

#[dyn_async]
impl Voting for RemoteBranch {
    async fn vote(&self, request: VoteRequest) -> Result<CommitTime> {
        if let Some(error) = self.stream.close_reason() {
            return Err(error);
        }
        self.end(Request::Vote(request)).await.map_err(Error::indeterminate)?
    }
}

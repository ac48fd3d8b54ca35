//! A transaction's branch on another node.
//!
//! Every response reports whether the branch has written and whether it holds locks.

use super::RemoteNode;
use super::branch_stream::{BranchResponse, BranchStream};
use super::definitions::{NumberedDefinition, is_unknown_definition};
use super::scan::Scan;
use super::wire::{BranchStatus, Command, Definition, Outcome, ReplicaRef, Request};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, Isolation, KeyRange, LockMode, LockWait, LockedRow, Meta, PlacementCheck,
    PreparedName, Replica, RowChange, ScanRequest,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::sync::Arc;

/// The lock owner id before the node's first response, when the branch holds no locks.
const NO_LOCK_OWNER: u64 = u64::MAX;

/// A branch on another node.
pub(super) struct RemoteBranch {
    node: Arc<RemoteNode>,
    stream: Arc<BranchStream>,
    isolation: Isolation,
    state: Mutex<State>,
}

struct State {
    snapshot: Timestamp,
    standing: BranchStatus,
    /// For each savepoint, whether the branch had written before it.
    savepoints: Vec<bool>,
    /// The number of the first request after the last rollback to a savepoint. Earlier responses may report writes that
    /// were undone.
    first_after_rollback: u64,
}

impl RemoteBranch {
    pub(super) fn new(node: Arc<RemoteNode>, stream: Arc<BranchStream>, options: &BranchOptions) -> Self {
        let snapshot = node.peer.clock.now();
        let state = State { snapshot, standing: BranchStatus::default(), savepoints: vec![], first_after_rollback: 0 };
        RemoteBranch { node, stream, isolation: options.isolation, state: Mutex::new(state) }
    }

    async fn call<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<T> {
        self.record_response(self.stream.call(request).await?)
    }

    /// Sends a request for a replica. Retries once with the table's definition if the node does not have it.
    async fn call_for_replica<'a, T: DeserializeOwned>(
        &self,
        at: &Replica,
        request: impl Fn(ReplicaRef) -> Request<'a>,
    ) -> Result<T> {
        let (table, node) = (self.numbered_definition(at), &self.node.peer);
        let mut outcome = self.call(request(table.replica_ref(at, node))).await;
        self.node.update_definition_state(&table, &outcome);
        if outcome.as_ref().is_err_and(is_unknown_definition) {
            outcome = self.call(request(table.replica_ref(at, node))).await;
            self.node.update_definition_state(&table, &outcome);
        }
        outcome
    }

    fn numbered_definition(&self, at: &Replica) -> Arc<NumberedDefinition> {
        self.node.peer.numbers.get_or_assign(&at.table)
    }

    fn record_response<T>(&self, response: BranchResponse<T>) -> Result<T> {
        let mut state = self.state.lock();
        state.standing.locks |= response.standing.locks;
        state.standing.writes |= response.standing.writes && response.number >= state.first_after_rollback;
        response.outcome
    }

    /// Ends the transaction with a request and closes the stream. The outer error means that no response arrived.
    async fn end<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<Result<T>> {
        let response = self.stream.call(request).await;
        self.stream.close(ended());
        Ok(response?.outcome)
    }

    /// Returns true if no request has been sent, so that the node has nothing to end. Fails if the stream is closed.
    fn is_new(&self) -> Result<bool> {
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

fn ended() -> Error {
    Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended")
}

#[dyn_async]
impl Branch for RemoteBranch {
    /// Returns the approximate snapshot time. The exact one is known only on the node.
    fn snapshot(&self) -> Timestamp {
        self.state.lock().snapshot
    }

    fn begin_statement(&self) {
        if self.isolation == Isolation::ReadCommitted && !self.stream.is_new() {
            self.stream.send_command(&Command::BeginStatement);
            self.state.lock().snapshot = self.node.peer.clock.now();
        }
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.call(Request::TakeSnapshot).await
    }

    async fn get(&self, at: &Replica, key: &[Value]) -> Result<Option<Row>> {
        self.call_for_replica(at, |at| Request::Get(at, Cow::Borrowed(key))).await
    }

    fn scan(&self, at: &Replica, request: ScanRequest) -> Result<BatchStream> {
        let table = self.numbered_definition(at);
        // Queue the request now, so that it precedes all later ones.
        let number = self.stream.enqueue_request(Request::Scan(table.replica_ref(at, &self.node.peer), request))?;
        Ok(Scan::new(self.stream.clone(), number, vec![table]).stream())
    }

    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let mut tables = vec![];
        let query = query.map_replicas(|replica| {
            let table = self.numbered_definition(&replica);
            let replica_ref = table.replica_ref(&replica, &self.node.peer);
            tables.push(table);
            Ok::<_, Error>(replica_ref)
        })?;
        let number = self.stream.enqueue_request(Request::Query(Box::new(query)))?;
        Ok(Scan::new(self.stream.clone(), number, tables).stream())
    }

    async fn lock(&self, at: &Replica, keys: &[Vec<Value>], mode: LockMode, wait: LockWait) -> Result<Vec<LockedRow>> {
        self.node.peer.rollbacks.wait_before_locking(wait).await;
        self.call_for_replica(at, |at| Request::Lock(at, Cow::Borrowed(keys), mode, wait)).await
    }

    async fn find_unique(
        &self,
        at: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.call_for_replica(at, |at| Request::FindUnique(at, index, Cow::Borrowed(values), mode)).await
    }

    async fn apply(&self, at: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.call_for_replica(at, |at| Request::Apply(at, Cow::Borrowed(&changes))).await
    }

    async fn apply_once(&self, at: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()> {
        // Every node that has a replica of a leaderless table supports this request.
        self.call_for_replica(at, |at| Request::ApplyOnce(at, Cow::Borrowed(&changes), Cow::Borrowed(request))).await
    }

    async fn update_row(&self, at: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool> {
        self.call_for_replica(at, |at| Request::UpdateRow(at, Cow::Borrowed(key), Cow::Borrowed(set))).await
    }

    async fn build_index(&self, at: &Replica, index: IndexId) -> Result<()> {
        self.call_for_replica(at, |at| Request::BuildIndex(at, index)).await
    }

    async fn define(&self, at: &Replica, before: Option<&Table>) -> Result<()> {
        let version = self.node.peer.protocol_version();
        let before = before.map_or(Definition::None, |table| Definition::new(table, version));
        self.call_for_replica(at, |at| Request::Define(at, before.clone())).await
    }

    async fn misplaced(&self, at: &Replica) -> Result<PlacementCheck> {
        self.call_for_replica(at, Request::Misplaced).await
    }

    async fn native_digest(&self, at: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.call_for_replica(at, |at| Request::Digest(at, Cow::Borrowed(range))).await.map(Some)
    }

    async fn version(&self, at: &Replica) -> Result<Option<u64>> {
        if self.node.peer.protocol_version() < 4 {
            return Ok(None);
        }
        self.call_for_replica(at, Request::Version).await
    }

    async fn drift(&self, at: &Replica) -> Result<Vec<Drift>> {
        self.call_for_replica(at, Request::Drift).await
    }

    async fn clear(&self, at: &Replica) -> Result<()> {
        self.call_for_replica(at, Request::Clear).await
    }

    /// Returns `None`, because node metadata is stored on the coordinator.
    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn lock_owner(&self) -> u64 {
        self.stream.greeting().map_or(NO_LOCK_OWNER, |greeting| greeting.owner)
    }

    /// Returns the blockers that the node last reported. It reports them once a lock wait has lasted for a while.
    fn blocked_by(&self) -> Vec<u64> {
        self.stream.blocked()
    }

    fn savepoint(&self) -> u64 {
        // Hold the lock, so that both sides number savepoints in the same order.
        let mut state = self.state.lock();
        self.stream.send_command(&Command::Savepoint);
        let wrote = state.standing.writes;
        state.savepoints.push(wrote);
        state.savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        let mut state = self.state.lock();
        state.first_after_rollback = self.stream.send_command(&Command::RollbackTo(savepoint));
        // An unknown savepoint was created by another branch.
        let wrote = usize::try_from(savepoint).ok().and_then(|index| state.savepoints.get(index).copied());
        state.standing.writes = wrote.unwrap_or(state.standing.writes);
    }

    fn has_writes(&self) -> bool {
        self.state.lock().standing.writes
    }

    fn has_locks(&self) -> bool {
        self.state.lock().standing.locks
    }

    async fn commit(&self) -> Result<Timestamp> {
        if self.is_new()? {
            self.rollback();
            return Ok(self.node.peer.clock.now());
        }
        let number = self.node.commit_ids.now().0;
        let lost = match self.end(Request::Commit(number)).await {
            Ok(outcome) => return outcome.inspect(|committed| self.node.peer.clock.observe(*committed)),
            Err(lost) => lost,
        };
        let run = self.stream.greeting().map(|greeting| greeting.process_id);
        match self.node.outcome(run, number).await {
            Outcome::Completed(outcome) => outcome,
            Outcome::NotReceived => Err(lost.detail("The transaction was rolled back.")),
            Outcome::Unknown => Err(Error::new(
                ErrorKind::StatementCompletionUnknown,
                format!("connection to a site was lost during a commit: {lost}"),
            )
            .hint("The transaction may have committed. Check its effects before retrying it.")
            .indeterminate()),
        }
    }

    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        if self.is_new()? {
            self.rollback();
            return Ok(());
        }
        let prepared = self.end(Request::Prepare(Cow::Borrowed(name))).await;
        // The branch may be prepared, regardless of why the stream broke. Only `SiteUnavailable` conveys that to the
        // caller.
        prepared.unwrap_or_else(|lost| Err(Error::new(ErrorKind::SiteUnavailable, lost.message().to_owned())))
    }

    fn rollback(&self) {
        if self.has_locks() { self.stream.close_with_locks(ended()) } else { self.stream.close(ended()) }
    }
}

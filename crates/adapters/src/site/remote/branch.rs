//! A transaction's branch on another node.
//!
//! Every response reports whether the branch has written and whether it holds locks.

use super::RemoteNode;
use super::definitions::{Known, is_untold};
use super::line::{Answer, Line};
use super::scan::Scan;
use super::wire::{At, Command, Definition, Outcome, Request, Standing};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, Table, Timestamp, Value};
use atoll_ports::digest::Digest;
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Belonging, Branch, BranchOptions, Drift, Isolation, KeyRange, LockMode, LockWait, LockedRow, Meta, PreparedName,
    Replica, RowChange, ScanRequest,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::sync::Arc;

/// The lock owner id before the node's first response, when the branch holds no locks.
const NOBODY: u64 = u64::MAX;

/// A branch on another node.
pub(super) struct RemoteBranch {
    node: Arc<RemoteNode>,
    line: Arc<Line>,
    isolation: Isolation,
    state: Mutex<State>,
}

struct State {
    snapshot: Timestamp,
    standing: Standing,
    /// For each savepoint, whether the branch had written before it.
    savepoints: Vec<bool>,
    /// The number of the first request after the last rollback to a savepoint. Earlier responses may report writes that
    /// were undone.
    since: u64,
}

impl RemoteBranch {
    pub(super) fn new(node: Arc<RemoteNode>, line: Arc<Line>, options: &BranchOptions) -> Self {
        let snapshot = node.peer.clock.now();
        let state = State { snapshot, standing: Standing::default(), savepoints: vec![], since: 0 };
        RemoteBranch { node, line, isolation: options.isolation, state: Mutex::new(state) }
    }

    async fn ask<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<T> {
        self.learn(self.line.ask(request).await?)
    }

    /// Sends a request for a replica. Retries once with the table's definition if the node does not have it.
    async fn ask_of<'a, T: DeserializeOwned>(&self, at: &Replica, request: impl Fn(At) -> Request<'a>) -> Result<T> {
        let (table, node) = (self.known(at), &self.node.peer);
        let mut outcome = self.ask(request(table.at(at, node))).await;
        self.node.heard_of(&table, &outcome);
        if outcome.as_ref().is_err_and(is_untold) {
            outcome = self.ask(request(table.at(at, node))).await;
            self.node.heard_of(&table, &outcome);
        }
        outcome
    }

    fn known(&self, at: &Replica) -> Arc<Known> {
        self.node.peer.numbers.of(&at.table)
    }

    fn learn<T>(&self, answer: Answer<T>) -> Result<T> {
        let mut state = self.state.lock();
        state.standing.locks |= answer.standing.locks;
        state.standing.writes |= answer.standing.writes && answer.number >= state.since;
        answer.outcome
    }

    /// Ends the transaction with a request and closes the stream. The outer error means that no response arrived.
    async fn end<T: DeserializeOwned>(&self, request: Request<'_>) -> Result<Result<T>> {
        let answer = self.line.ask(request).await;
        self.line.close(ended());
        Ok(answer?.outcome)
    }

    /// Returns true if no request has been sent, so that the node has nothing to end. Fails if the stream is closed.
    fn is_new(&self) -> Result<bool> {
        match self.line.over() {
            Some(over) => Err(over),
            None => Ok(self.line.is_new()),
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
        if self.isolation == Isolation::ReadCommitted && !self.line.is_new() {
            self.line.say(&Command::BeginStatement);
            self.state.lock().snapshot = self.node.peer.clock.now();
        }
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.ask(Request::TakeSnapshot).await
    }

    async fn get(&self, at: &Replica, key: &[Value]) -> Result<Option<Row>> {
        self.ask_of(at, |at| Request::Get(at, Cow::Borrowed(key))).await
    }

    fn scan(&self, at: &Replica, request: ScanRequest) -> Result<BatchStream> {
        let table = self.known(at);
        // Queue the request now, so that it precedes all later ones.
        let number = self.line.put(Request::Scan(table.at(at, &self.node.peer), request))?;
        Ok(Scan::new(self.line.clone(), number, vec![table]).stream())
    }

    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let mut tables = vec![];
        let query = query.map_replicas(|replica| {
            let table = self.known(&replica);
            let at = table.at(&replica, &self.node.peer);
            tables.push(table);
            Ok::<_, Error>(at)
        })?;
        let number = self.line.put(Request::Query(Box::new(query)))?;
        Ok(Scan::new(self.line.clone(), number, tables).stream())
    }

    async fn lock(&self, at: &Replica, keys: &[Vec<Value>], mode: LockMode, wait: LockWait) -> Result<Vec<LockedRow>> {
        self.node.peer.rollbacks.before(wait).await;
        self.ask_of(at, |at| Request::Lock(at, Cow::Borrowed(keys), mode, wait)).await
    }

    async fn find_unique(
        &self,
        at: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.ask_of(at, |at| Request::FindUnique(at, index, Cow::Borrowed(values), mode)).await
    }

    async fn apply(&self, at: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.ask_of(at, |at| Request::Apply(at, Cow::Borrowed(&changes))).await
    }

    async fn apply_once(&self, at: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()> {
        // Every node that has a replica of a leaderless table supports this request.
        self.ask_of(at, |at| Request::ApplyOnce(at, Cow::Borrowed(&changes), Cow::Borrowed(request))).await
    }

    async fn update_row(&self, at: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool> {
        self.ask_of(at, |at| Request::UpdateRow(at, Cow::Borrowed(key), Cow::Borrowed(set))).await
    }

    async fn build_index(&self, at: &Replica, index: IndexId) -> Result<()> {
        self.ask_of(at, |at| Request::BuildIndex(at, index)).await
    }

    async fn define(&self, at: &Replica, before: Option<&Table>) -> Result<()> {
        let version = self.node.peer.understands();
        let before = before.map_or(Definition::None, |table| Definition::new(table, version));
        self.ask_of(at, |at| Request::Define(at, before.clone())).await
    }

    async fn misplaced(&self, at: &Replica) -> Result<Belonging> {
        self.ask_of(at, Request::Misplaced).await
    }

    async fn own_digest(&self, at: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.ask_of(at, |at| Request::Digest(at, Cow::Borrowed(range))).await.map(Some)
    }

    async fn version(&self, at: &Replica) -> Result<Option<u64>> {
        if self.node.peer.understands() < 4 {
            return Ok(None);
        }
        self.ask_of(at, Request::Version).await
    }

    async fn drift(&self, at: &Replica) -> Result<Vec<Drift>> {
        self.ask_of(at, Request::Drift).await
    }

    async fn clear(&self, at: &Replica) -> Result<()> {
        self.ask_of(at, Request::Clear).await
    }

    /// Node metadata is stored on the coordinator.
    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn lock_owner(&self) -> u64 {
        self.line.greeting().map_or(NOBODY, |greeting| greeting.owner)
    }

    /// Returns the blockers that the node last reported. It reports them once a lock wait has lasted for a while.
    fn blocked_by(&self) -> Vec<u64> {
        self.line.blocked()
    }

    fn savepoint(&self) -> u64 {
        // Hold the lock, so that both sides number savepoints in the same order.
        let mut state = self.state.lock();
        self.line.say(&Command::Savepoint);
        let wrote = state.standing.writes;
        state.savepoints.push(wrote);
        state.savepoints.len() as u64 - 1
    }

    fn rollback_to(&self, savepoint: u64) {
        let mut state = self.state.lock();
        state.since = self.line.say(&Command::RollbackTo(savepoint));
        // An unknown savepoint was created by another branch.
        let wrote = usize::try_from(savepoint).ok().and_then(|at| state.savepoints.get(at).copied());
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
        let number = self.node.commits.now().0;
        let lost = match self.end(Request::Commit(number)).await {
            Ok(outcome) => return outcome.inspect(|committed| self.node.peer.clock.seen(*committed)),
            Err(lost) => lost,
        };
        let run = self.line.greeting().map(|greeting| greeting.run);
        match self.node.outcome(run, number).await {
            Outcome::Ended(outcome) => outcome,
            Outcome::Never => Err(lost.detail("The transaction was rolled back.")),
            Outcome::Forgotten => Err(Error::new(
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
        // Whatever broke the stream, the branch may be prepared. Only `SiteUnavailable` conveys that to the caller.
        prepared.unwrap_or_else(|lost| Err(Error::new(ErrorKind::SiteUnavailable, lost.message().to_owned())))
    }

    fn rollback(&self) {
        if self.has_locks() { self.line.close_with_locks(ended()) } else { self.line.close(ended()) }
    }
}

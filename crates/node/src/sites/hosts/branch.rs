//! A transaction's branch at a replica group in a cluster.
//!
//! A branch on another node begins with its first request, by which time that node may have released the group. The
//! branch then moves to the next host, and the transaction does not notice.
//!
//! Invariant: a branch is *pinned* to its host before any result from there is returned, unless it has only read at a
//! timestamp, which every leader can. A pinned branch never moves. A commit, prepare or vote is never repeated.

use super::router::{Destination, HOST_TIMEOUT, Router, Wait};
use crate::sites::groups;
use crate::sites::groups::WriteTime;
use atoll_macros::dyn_async;
use atoll_model::{Cause, CommitTime, Error, ErrorKind, IndexId, Outcome, Result, Row, Table, Timestamp, Value};
use atoll_ports::calls::{CallCommit, CallOutcome, ShippedCall};
use atoll_ports::digest::Digest;
use atoll_ports::exchange::BranchViews;
use atoll_ports::group::VoteRequest;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Buffering, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, IndexStep, IndexStepResult,
    IndexSteps, Isolation, KeyRange, LargeCommits, LockMode, LockTimeout, LockWait, LockedRow, Meta, PlacementCheck,
    PreparedName, QueryPushdown, RangeScan, Replica, RowChange, RowStream, ScanFilter, ScanRequest, Shipping, Step,
    StepResult, UpdatePushdown, Voting,
};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The ID of every savepoint that is set before the branch is pinned.
const INITIAL_SAVEPOINT: u64 = u64::MAX;

/// A branch on one host.
struct Attempt {
    host: Arc<Destination>,
    branch: Arc<dyn Branch>,
}

struct State {
    attempt: Arc<Attempt>,
    is_pinned: bool,
    /// The host's savepoint that [`INITIAL_SAVEPOINT`] stands for.
    initial_savepoint: Option<u64>,
    /// The number of times that [`INITIAL_SAVEPOINT`] was returned and not released.
    initial_savepoint_uses: usize,
    /// Counts the writes and statements. A scan that is repeated after one of them would see the wrong rows.
    changes: u64,
    /// The timestamp of its reads.
    reads_at: Option<CommitTime>,
    /// True if it has ended, or has a read set or a savepoint that only its host knows.
    must_stay: bool,
}

impl State {
    /// Returns true if a new branch at any leader could take its place.
    fn is_replaceable(&self) -> bool {
        let branch = &self.attempt.branch;
        self.reads_at.is_some() && !self.must_stay && !branch.has_locks() && !branch.has_writes()
    }
}

/// The state that a branch shares with its scans.
struct Shared {
    router: Arc<Router>,
    options: BranchOptions,
    state: Mutex<State>,
    write_time: WriteTime,
    lock_timeout: LockTimeout,
}

async fn begin_attempt(router: &Router, options: BranchOptions) -> Result<Arc<Attempt>> {
    router.count_request();
    let begin = |host: Arc<Destination>| async move {
        let branch = host.site.begin(options).await?;
        Ok(Arc::new(Attempt { host, branch }))
    };
    router.call(begin).await
}

impl Shared {
    fn attempt(&self) -> Arc<Attempt> {
        self.state.lock().attempt.clone()
    }

    fn pinned_local_attempt(&self) -> Option<Arc<Attempt>> {
        let state = self.state.lock();
        (state.is_pinned && state.attempt.host.is_local()).then(|| state.attempt.clone())
    }

    /// Returns true if `error` ends an attempt, but another may succeed.
    fn is_attempt_lost(&self, attempt: &Attempt, error: &Error) -> bool {
        attempt.host.is_host_failure(error)
            || (error.cause() == Cause::LeaderChange && self.state.lock().is_replaceable())
    }

    /// Pins the branch if necessary. Returns false if a concurrent request has moved it away from `attempt`.
    fn pin(&self, attempt: &Arc<Attempt>) -> bool {
        let mut state = self.state.lock();
        let is_current = Arc::ptr_eq(&state.attempt, attempt);
        state.is_pinned = state.is_pinned || (is_current && !state.is_replaceable());
        is_current
    }

    /// Runs a request, at the next host if necessary and possible.
    async fn call<T, F: Future<Output = Result<T>>>(&self, request: impl Fn(Arc<Attempt>) -> F) -> Result<T> {
        let mut wait = Wait::new(HOST_TIMEOUT);
        loop {
            let attempt = self.attempt();
            let error = match attempt.host.call(request(attempt.clone())).await {
                Err(error) if self.is_attempt_lost(&attempt, &error) => error,
                result if self.pin(&attempt) => return result,
                _ => continue,
            };
            Box::pin(self.replace(&attempt, &error, &mut wait)).await?;
        }
    }

    /// Moves the branch away from a host that has failed, unless a concurrent request already has.
    async fn replace(&self, failed: &Arc<Attempt>, cause: &Error, wait: &mut Wait) -> Result<()> {
        let must_move = |state: &State| match Arc::ptr_eq(&state.attempt, failed) {
            true if state.is_pinned => Err(self.router.host_lost(cause)),
            is_current => Ok(is_current),
        };
        if !must_move(&self.state.lock())? {
            return Ok(());
        }
        self.router.wait_to_retry(&failed.host, cause, wait).await?;
        let next = begin_attempt(&self.router, self.options).await?;
        let mut state = self.state.lock();
        if must_move(&state)? {
            failed.branch.rollback();
            next.branch.set_lock_timeout(self.lock_timeout.get());
            if let Some(at) = state.reads_at {
                next.branch.read_at(at);
            }
            state.initial_savepoint = state.initial_savepoint.map(|_| next.branch.savepoint());
            state.attempt = next;
        }
        Ok(())
    }

    /// Reports the failure of a pinned branch's host as a serialization failure, unless the outcome is unknown.
    fn translate(&self, host: &Destination, error: Error) -> Error {
        let is_rolled_back = error.outcome() == Outcome::Determinate && host.is_host_failure(&error);
        if is_rolled_back { self.router.host_lost(&error) } else { error }
    }

    /// Sends a request that can commit the transaction.
    async fn decide<T>(&self, host: &Destination, request: impl Future<Output = Result<T>>) -> Result<T> {
        // Nothing is sent to a host that is known to have failed, so the outcome is then certain.
        host.call(async { Ok(()) }).await.map_err(|error| self.translate(host, error))?;
        match host.unless_failed(request).await {
            Some(result) => result.map_err(|error| self.translate(host, error)),
            None => Err(groups::unknown_outcome(&self.router.name, "its host has failed")),
        }
    }

    /// Starts a scan or a query now, and again if the branch moves before the first batch.
    fn stream<T: Send + 'static>(self: &Arc<Self>, start: StartScan<T>) -> Result<Batches<T>> {
        let (first_attempt, is_pinned, changes) = {
            let state = self.state.lock();
            (state.attempt.clone(), state.is_pinned, state.changes)
        };
        let started = start(&first_attempt);
        if is_pinned && first_attempt.host.is_local() {
            return started;
        }
        let this = self.clone();
        let started = Mutex::new(Some(started));
        let batches = async move {
            let first_batch = |attempt: Arc<Attempt>| {
                let batches = match started.lock().take().filter(|_| Arc::ptr_eq(&attempt, &first_attempt)) {
                    Some(started) => started,
                    None if this.state.lock().changes == changes => start(&attempt),
                    None => Err(this.router.host_lost(&groups::not_hosted())),
                };
                async move {
                    let mut batches = batches?;
                    let first = batches.try_next().await?;
                    Ok(first.map(|first| (first, batches)))
                }
            };
            let opened = this.call(first_batch).await?;
            let Some((first, rest)) = opened else { return Ok::<Batches<T>, Error>(stream::empty().boxed()) };
            let rest = rest.map_err(move |error| this.translate(&this.attempt().host, error));
            Ok(stream::iter([Ok(first)]).chain(rest).boxed())
        };
        Ok(stream::once(batches).try_flatten().boxed())
    }
}

type Batches<T> = BoxStream<'static, Result<T>>;
type StartScan<T> = Box<dyn Fn(&Attempt) -> Result<Batches<T>> + Send + Sync>;

/// A branch at whichever node hosts the group. It offers the capabilities of every host, because it may move. Each call
/// falls back if the current host lacks the capability.
pub(super) struct RoutedBranch(Arc<Shared>);

impl RoutedBranch {
    pub(super) async fn begin(router: Arc<Router>, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        let attempt = begin_attempt(&router, options).await?;
        Ok(Arc::new(RoutedBranch::new(router, options, attempt)))
    }

    fn new(router: Arc<Router>, options: BranchOptions, attempt: Arc<Attempt>) -> RoutedBranch {
        // These branches have already taken their snapshot.
        let is_pinned = attempt.host.is_local() || (options.isolation == Isolation::Serializable && !options.read_only);
        let state = Mutex::new(State {
            attempt,
            is_pinned,
            initial_savepoint: None,
            initial_savepoint_uses: 0,
            changes: 0,
            reads_at: None,
            must_stay: options.isolation == Isolation::Serializable,
        });
        RoutedBranch(Arc::new(Shared {
            router,
            options,
            write_time: WriteTime::default(),
            lock_timeout: LockTimeout::new(options.lock_timeout),
            state,
        }))
    }

    /// Returns the shared state for a request that changes what scans see.
    fn changing(&self) -> &Shared {
        self.0.state.lock().changes += 1;
        &self.0
    }

    /// Pins the branch for a request that ends it.
    fn ending(&self) -> Arc<Attempt> {
        let mut state = self.0.state.lock();
        state.is_pinned = true;
        state.must_stay = true;
        state.attempt.clone()
    }
}

impl Drop for RoutedBranch {
    /// Rolls back now, because an unfinished scan may keep the host's branch alive.
    fn drop(&mut self) {
        self.rollback();
    }
}

#[dyn_async]
impl Branch for RoutedBranch {
    fn snapshot(&self) -> Timestamp {
        self.0.attempt().branch.snapshot()
    }

    fn begin_statement(&self) {
        let mut state = self.0.state.lock();
        if self.0.options.isolation == Isolation::ReadCommitted {
            state.changes += 1;
            state.reads_at = None;
        }
        state.attempt.branch.begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        self.0.call(|at| async move { at.branch.take_snapshot().await }).await
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        self.0.call(|at| async move { at.branch.get(replica, key).await }).await
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        let replica = replica.clone();
        self.0.stream(Box::new(move |at: &Attempt| at.branch.scan(&replica, request.clone())))
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        self.0.call(|at| async move { at.branch.lock(replica, keys, mode, wait).await }).await
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.0.call(|at| async move { at.branch.find_unique(replica, index, values, mode).await }).await
    }

    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        // A pinned branch sends the changes only once, so it need not copy them.
        let is_pinned = self.0.state.lock().is_pinned;
        let changes = Mutex::new(changes);
        let apply = |at: Arc<Attempt>| {
            let changes = if is_pinned { std::mem::take(&mut *changes.lock()) } else { changes.lock().clone() };
            async move { at.branch.apply(replica, changes).await }
        };
        let _timer = self.0.write_time.start();
        self.changing().call(apply).await
    }

    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()> {
        let _timer = self.0.write_time.start();
        self.changing().call(|at| async move { at.branch.build_index(replica, index).await }).await
    }

    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()> {
        self.changing().call(|at| async move { at.branch.define(replica, before).await }).await
    }

    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        self.0.call(|at| async move { at.branch.drift(replica).await }).await
    }

    fn lock_owner(&self) -> u64 {
        self.0.attempt().branch.lock_owner()
    }

    fn blocked_by(&self) -> Vec<u64> {
        self.0.attempt().branch.blocked_by()
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.0.lock_timeout.set(timeout);
        self.0.attempt().branch.set_lock_timeout(timeout);
    }

    fn savepoint(&self) -> u64 {
        let State { attempt, is_pinned, initial_savepoint, initial_savepoint_uses, must_stay, .. } =
            &mut *self.0.state.lock();
        if *is_pinned {
            *must_stay = true;
            return attempt.branch.savepoint();
        }
        initial_savepoint.get_or_insert_with(|| attempt.branch.savepoint());
        *initial_savepoint_uses += 1;
        INITIAL_SAVEPOINT
    }

    fn rollback_to(&self, savepoint: u64) {
        let state = self.0.state.lock();
        let initial = state.initial_savepoint.filter(|_| savepoint == INITIAL_SAVEPOINT);
        state.attempt.branch.rollback_to(initial.unwrap_or(savepoint));
    }

    fn release(&self, savepoint: u64) {
        let State { attempt, initial_savepoint, initial_savepoint_uses, .. } = &mut *self.0.state.lock();
        if savepoint != INITIAL_SAVEPOINT {
            return attempt.branch.release(savepoint);
        }
        *initial_savepoint_uses = initial_savepoint_uses.saturating_sub(1);
        if let Some(initial) = initial_savepoint.take_if(|_| *initial_savepoint_uses == 0) {
            attempt.branch.release(initial);
        }
    }

    fn has_writes(&self) -> bool {
        self.0.attempt().branch.has_writes()
    }

    fn has_locks(&self) -> bool {
        self.0.attempt().branch.has_locks()
    }

    async fn commit(&self) -> Result<Timestamp> {
        let Attempt { host, branch } = &*self.ending();
        let has_only_read = !branch.has_locks() && !branch.has_writes();
        if has_only_read && self.0.options.isolation != Isolation::Serializable {
            // The reads remain valid as of their snapshot, even if the host is gone.
            let snapshot = branch.snapshot();
            branch.rollback();
            return Ok(snapshot);
        }
        self.0.decide(host, branch.commit()).await
    }

    /// A host that does not respond is reported as `SiteUnavailable`, because the branch may be prepared.
    async fn prepare(&self, name: &PreparedName) -> Result<()> {
        let Attempt { host, branch } = &*self.ending();
        match host.call(branch.prepare(name)).await {
            Err(error) if error.kind() != ErrorKind::SiteUnavailable => Err(self.0.translate(host, error)),
            result => result,
        }
    }

    fn rollback(&self) {
        self.ending().branch.rollback();
    }

    fn meta(&self) -> Option<&dyn Meta> {
        None
    }

    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
        Some(self)
    }

    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
        None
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
impl EmbeddedReads for RoutedBranch {
    fn read_at(&self, at: CommitTime) {
        let mut state = self.0.state.lock();
        state.attempt.branch.read_at(at);
        if state.reads_at != Some(at) {
            state.changes += 1;
        }
        state.reads_at = Some(at);
        state.is_pinned = state.is_pinned && !state.is_replaceable();
    }

    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        if let Some(at) = self.0.pinned_local_attempt() {
            return at.branch.scan_rows(replica, request);
        }
        let replica = replica.clone();
        self.0.stream(Box::new(move |at: &Attempt| at.branch.scan_rows(&replica, request.clone())))
    }

    fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream> {
        if let Some(at) = self.0.pinned_local_attempt() {
            return at.branch.scan_ranges(replica, scan);
        }
        let replica = replica.clone();
        self.0.stream(Box::new(move |at: &Attempt| at.branch.scan_ranges(&replica, scan.clone())))
    }

    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let replica = replica.clone();
        self.0.stream(Box::new(move |at: &Attempt| at.branch.scan_filtered(&replica, request.clone(), filter.clone())))
    }

    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        let views = self.0.call(|at| async move { at.branch.share_views(replicas, plan_format).await }).await?;
        let Some(BranchViews { holder, tokens, guard }) = views else { return Ok(None) };
        let shared = self.0.clone();
        let guard = guard.map(move |error| shared.translate(&shared.attempt().host, error)).boxed();
        Ok(Some(BranchViews { holder, tokens, guard }))
    }

    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        self.0.call(|at| async move { at.branch.version(replica).await }).await
    }
}

#[dyn_async]
impl IndexSteps for RoutedBranch {
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        let _timer = self.0.write_time.start();
        self.changing().call(|at| async move { at.branch.index_step(replica, index, step).await }).await
    }
}

#[dyn_async]
impl ExternalTables for RoutedBranch {
    async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck> {
        self.0.call(|at| async move { at.branch.misplaced(replica).await }).await
    }

    async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        self.0.call(|at| async move { at.branch.native_digest(replica, range).await }).await
    }

    async fn clear(&self, replica: &Replica) -> Result<()> {
        self.changing().call(|at| async move { at.branch.clear(replica).await }).await
    }
}

impl QueryPushdown for RoutedBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let router = self.0.router.clone();
        self.0.stream(Box::new(move |at: &Attempt| match at.branch.query(query.clone()) {
            // The query was planned while another node hosted the group.
            Err(error) if error.kind() == ErrorKind::NotSupported && at.host.is_local() => {
                router.sites()?.execute_query(at.branch.clone(), query.clone())
            }
            batches => batches,
        }))
    }
}

#[dyn_async]
impl Shipping for RoutedBranch {
    async fn run_call(&self, call: &ShippedCall) -> Result<CallOutcome> {
        // A query must neither lengthen the commit's timeout, nor keep open scans from moving to the next host.
        let may_write = call.scope.may_write();
        let _timer = may_write.then(|| self.0.write_time.start());
        let shared = if may_write { self.changing() } else { &*self.0 };
        shared.call(|at| async move { at.branch.run_call(call).await }).await
    }

    /// Pins the branch, so that the call is never repeated at another host.
    async fn commit_next_call(&self, vote: VoteRequest, terms: CallCommit) -> Result<Option<CommitTime>> {
        let Attempt { host, branch } = &*self.ending();
        self.0.decide(host, branch.commit_next_call(vote, terms)).await
    }

    async fn lock_existing(
        &self,
        replica: &Replica,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Option<LockedRow>> {
        self.0.call(|at| async move { at.branch.lock_existing(replica, key, mode, wait).await }).await
    }

    async fn apply_buffered(&self, replica: &Replica, changes: Vec<RowChange>, when: Buffering) -> Result<()> {
        // Buffered changes could not follow the branch to another host.
        let is_pinned = self.0.state.lock().is_pinned;
        if !is_pinned {
            return self.apply(replica, changes).await;
        }
        let Attempt { host, branch } = &*self.changing().attempt();
        let _timer = self.0.write_time.start();
        host.call(branch.apply_buffered(replica, changes, when))
            .await
            .map_err(|error| if host.is_host_failure(&error) { self.0.router.host_lost(&error) } else { error })
    }

    async fn run_steps(&self, steps: &[Step]) -> Result<Vec<StepResult>> {
        let _timer = self.0.write_time.start();
        self.changing().call(|at| async move { at.branch.run_steps(steps).await }).await
    }
}

#[dyn_async]
impl LargeCommits for RoutedBranch {
    fn is_large(&self) -> bool {
        self.0.attempt().branch.is_large()
    }

    async fn build_commit(&self, may_prepare: bool) -> Result<()> {
        self.0.call(|at| async move { at.branch.build_commit(may_prepare).await }).await
    }

    fn commit_allowance(&self) -> Duration {
        self.0.write_time.commit_allowance()
    }
}

#[dyn_async]
impl Voting for RoutedBranch {
    async fn vote(&self, request: VoteRequest) -> Result<CommitTime> {
        let Attempt { host, branch } = &*self.ending();
        self.0.decide(host, branch.vote(request)).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::GroupHosts;
    use super::super::router::Route;
    use super::*;
    use atoll_adapters::site::embedded::EmbeddedEngine;
    use atoll_model::{CatalogVersion, DatabaseId, NodeId, RelationId, Site as Definition, SiteEngine, SiteId};
    use atoll_ports::calls::{CallScope, CallSettings, CallStatement, SequenceValues};
    use atoll_ports::site::ParticipantId;
    use atoll_storage::{Store, StoreOptions};
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Weak;

    /// Returns the engine of a group's host, and a router that leads to it.
    async fn hosted_group(directory: &Path) -> Result<(Arc<EmbeddedEngine>, Arc<Router>)> {
        let store = Store::open(directory, StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let engine = EmbeddedEngine::new(Arc::new(store), ParticipantId(1), 1 << 20)?;
        engine.admit(1).await?;
        let group = Definition {
            id: SiteId(1),
            name: "group".to_owned(),
            engine: SiteEngine::Quorum,
            options: BTreeMap::new(),
        };
        let router = Arc::new(Router::new(&group, Weak::<GroupHosts>::new()));
        let host = Destination::new(NodeId(2), 1, engine.site_for_epoch(group.id, 1)?, None);
        router.set_route(Route::Host(Arc::new(host)), false);
        Ok((engine, router))
    }

    /// Prepares a write at a host that has fenced it, and returns the error. The group has `route` by then.
    async fn rejected_prepare(route: Route) -> Result<Option<ErrorKind>> {
        let directory = tempfile::tempdir().expect("the directory should be created");
        let (engine, router) = hosted_group(directory.path()).await?;
        let options = BranchOptions::default();
        let attempt = begin_attempt(&router, options).await?;
        attempt.branch.meta().expect("an embedded site should store metadata").put(b"key", Some(vec![1]));
        let branch = RoutedBranch::new(router.clone(), options, attempt);
        engine.admit(2).await?;
        router.set_route(route, false);
        let name = PreparedName::new("atoll_test:1")?;
        let prepared = branch.prepare(&name).await;
        Ok(prepared.err().map(|error| error.kind()))
    }

    #[tokio::test]
    async fn rejected_prepare_can_be_retried_unless_this_node_has_left_its_term() -> Result<()> {
        assert_eq!(rejected_prepare(Route::Unassigned).await?, Some(ErrorKind::SerializationFailure));
        assert_eq!(rejected_prepare(Route::TermEnded).await?, Some(ErrorKind::CoordinatorChanged));
        Ok(())
    }

    fn call_with_locks(locked: Vec<RelationId>) -> ShippedCall {
        let statement = CallStatement {
            sql: String::new(),
            declared_types: vec![],
            values: vec![],
            types: vec![],
            settings: CallSettings { database: DatabaseId(1), values: vec![], has_fixed_role: false },
            process_id: 1,
            addresses: None,
            transaction_start: 0,
            statement_start: 0,
            sequences: SequenceValues::default(),
        };
        let scope = CallScope {
            site: SiteId(1),
            transaction: 1,
            options: BranchOptions::default(),
            catalog: CatalogVersion(1),
            locked,
            log: None,
            row_version: None,
        };
        ShippedCall { statement, scope }
    }

    #[tokio::test]
    async fn call_counts_as_a_change_only_if_it_may_write() -> Result<()> {
        let directory = tempfile::tempdir().expect("the directory should be created");
        let (_engine, router) = hosted_group(directory.path()).await?;
        let options = BranchOptions::default();
        let attempt = begin_attempt(&router, options).await?;
        let branch = RoutedBranch::new(router, options, attempt);

        Shipping::run_call(&branch, &call_with_locks(vec![])).await?;
        assert_eq!(branch.0.state.lock().changes, 0);
        Shipping::run_call(&branch, &call_with_locks(vec![RelationId(1)])).await?;
        assert_eq!(branch.0.state.lock().changes, 1);
        Ok(())
    }
}

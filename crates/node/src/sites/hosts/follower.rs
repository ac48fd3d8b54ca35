//! Follower reads: serves a read-only branch at a timestamp from a member on this node or in its region.
//!
//! The leader *closes* a timestamp by making all later commits exceed it, and names the batch that completes it. Once
//! the member has applied that batch, reads up to the timestamp need no message.
//!
//! Invariant: a result of the member is used only if the member was complete before and after the read began. Any other
//! read, including one that fails at the member, goes to the leader. A scan that meets damage after its first rows
//! fails as in a failover.

use super::GroupHosts;
use super::branch::RoutedBranch;
use super::closed::{CATCH_UP_TIMEOUT, Closed};
use super::router::Router;
use crate::sites::damage;
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, ErrorKind, IndexId, Result, Row, SiteId, Table, Timestamp, Value, clock};
use atoll_ports::cluster::LocalReplicas;
use atoll_ports::exchange::BranchViews;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{
    Branch, BranchOptions, Drift, EmbeddedReads, EmbeddedWrites, ExternalTables, IndexSteps, Isolation, LargeCommits,
    LockMode, LockWait, LockedRow, Meta, PreparedName, QueryPushdown, RangeScan, ReadConsistency, Replica, RowChange,
    RowStream, ScanFilter, ScanRequest, Shipping, UpdatePushdown, Voting,
};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Like [`CATCH_UP_TIMEOUT`] for a statement that has not asked for a follower. [`CATCH_UP_ROUND_TRIPS`] are added.
const OPTIONAL_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(100);
const CATCH_UP_ROUND_TRIPS: u32 = 6;
/// The time for which such statements read from the leader after one has waited in vain.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A read that is this many microseconds old closes the present instead, which also serves the reads that follow it.
const MIN_AGE_TO_CLOSE_AHEAD: u64 = 100_000;

/// Begins a branch at a timestamp. It reads a follower if the options allow that.
pub(super) async fn begin_at(
    router: &Arc<Router>,
    mut options: BranchOptions,
    at: CommitTime,
) -> Result<Arc<dyn Branch>> {
    let allows_member = options.read_consistency == ReadConsistency::Follower && router.external_members().is_empty();
    if allows_member {
        options.read_consistency = ReadConsistency::Cluster;
    }
    // A branch on another node sends nothing until it is used.
    let leader = RoutedBranch::begin(router.clone(), options).await?;
    leader.read_at(at);
    if !allows_member || router.current().is_some_and(|host| host.is_local()) {
        return Ok(leader);
    }
    let follower = timeout(CATCH_UP_TIMEOUT, Box::pin(follow(router, leader.clone(), at, options.isolation))).await;
    Ok(follower.ok().flatten().unwrap_or(leader))
}

impl GroupHosts {
    /// Predicts [`GroupHosts::read_own_member`].
    pub(crate) fn own_member_state(&self, group: SiteId) -> LocalReplicas {
        let Some(router) = self.routers.read().get(&group).cloned() else { return LocalReplicas::Unavailable };
        let has_failed = router.follower.read().failed_at.is_some_and(|time| time.elapsed() < RETRY_DELAY);
        match router.own_member().filter(|member| !has_failed && member.watch.position().is_some()) {
            Some(member) if member.watch.has_backlog() => LocalReplicas::Behind,
            Some(_) => LocalReplicas::Idle,
            None => LocalReplicas::Unavailable,
        }
    }

    /// Returns a branch that serves the reads of `leader` from this node's member, unless that takes long. `leader`
    /// must read at `at`, and must not have written.
    pub(crate) async fn read_own_member(
        &self,
        group: SiteId,
        leader: Arc<dyn Branch>,
        at: CommitTime,
    ) -> Option<Arc<dyn Branch>> {
        let router = self.routers.read().get(&group)?.clone();
        let round_trip = router.current()?.site.round_trip().unwrap_or_default();
        let limit = OPTIONAL_CATCH_UP_TIMEOUT + round_trip.saturating_mul(CATCH_UP_ROUND_TRIPS);
        let follower = timeout(limit, follow(&router, leader, at, Isolation::RepeatableRead)).await.ok().flatten();
        if follower.is_none() {
            router.follower.write().failed_at = Some(Instant::now());
        }
        follower
    }
}

/// Puts a follower in front of a branch at the leader. Returns `None` if this node has no complete one.
async fn follow(
    router: &Arc<Router>,
    leader: Arc<dyn Branch>,
    at: CommitTime,
    isolation: Isolation,
) -> Option<Arc<dyn Branch>> {
    let closed = close(router, at).await?;
    let local = closed.follower.reads().begin_at(at).await.ok()?;
    let router = router.clone();
    let is_at_timestamp = AtomicBool::new(true);
    let shared = Shared { router, closed, local, leader, at, isolation, is_at_timestamp };
    let branch: Arc<dyn Branch> = Arc::new(FollowerBranch(Arc::new(shared)));
    Some(branch)
}

/// Makes an error of the member retryable if it shows damage, because the next attempt reads from the leader.
fn retry_after_damage(error: Error) -> Error {
    if error.kind() == ErrorKind::StoreDamaged { damage::retry_error(&error) } else { error }
}

/// Returns a closed timestamp that is not below `at`, or `None` if this node has no complete follower.
async fn close(router: &Router, at: CommitTime) -> Option<Closed> {
    if let Some(closed) = router.closed_through(at) {
        return Some(closed);
    }
    if !router.has_follower() {
        return None;
    }
    let hosts = router.hosts().ok()?;
    let context = hosts.context().ok()?;
    let is_old = clock::now().cast_unsigned().saturating_sub(at.micros) >= MIN_AGE_TO_CLOSE_AHEAD;
    let time = if is_old { context.driver.term.as_ref()?.now().await.ok()?.max(at) } else { at };
    router.close(time).await
}

/// The state that a branch shares with its scans.
struct Shared {
    router: Arc<Router>,
    closed: Closed,
    local: Arc<dyn Branch>,
    leader: Arc<dyn Branch>,
    at: CommitTime,
    isolation: Isolation,
    /// False while a later statement reads another snapshot.
    is_at_timestamp: AtomicBool,
}

impl Shared {
    /// Runs a read of the member. Returns `None` if the leader must serve it instead.
    async fn try_local<T>(&self, read: impl Future<Output = Result<T>>) -> Option<T> {
        if !self.is_at_timestamp.load(Ordering::Relaxed) || !self.closed.may_hold() {
            return None;
        }
        let result = read.await.ok()?;
        self.closed.still_holds(self.router.id).await.then_some(result)
    }
}

struct FollowerBranch(Arc<Shared>);

impl FollowerBranch {
    /// Starts a scan. Its first item fixes the rows that it sees.
    fn stream<T: Send + 'static>(
        &self,
        replica: &Replica,
        start: impl Fn(&dyn Branch, &Replica) -> Result<BoxStream<'static, Result<T>>> + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<T>> {
        let shared = self.0.clone();
        let replica = replica.clone();
        let opened = async move {
            let read_first = async {
                let mut rest = start(&*shared.local, &shared.closed.follower.reads().replica(&replica))?.fuse();
                let first = rest.next().await.transpose()?;
                Ok(stream::iter(first.map(Ok)).chain(rest.map_err(retry_after_damage)).boxed())
            };
            let local: Option<BoxStream<'static, Result<T>>> = shared.try_local(read_first).await;
            local.map_or_else(|| start(&*shared.leader, &replica), Ok)
        };
        stream::once(opened).try_flatten().boxed()
    }
}

#[dyn_async]
impl Branch for FollowerBranch {
    fn snapshot(&self) -> Timestamp {
        self.0.local.snapshot()
    }

    fn begin_statement(&self) {
        self.0.is_at_timestamp.fetch_and(self.0.isolation != Isolation::ReadCommitted, Ordering::Relaxed);
        self.0.leader.begin_statement();
    }

    async fn take_snapshot(&self) -> Result<()> {
        if self.0.is_at_timestamp.load(Ordering::Relaxed) { Ok(()) } else { self.0.leader.take_snapshot().await }
    }

    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>> {
        let own = self.0.closed.follower.reads().replica(replica);
        let local = self.0.try_local(self.0.local.get(&own, key)).await;
        match local {
            Some(row) => Ok(row),
            None => self.0.leader.get(replica, key).await,
        }
    }

    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
        Ok(self.stream(replica, move |branch, replica| branch.scan(replica, request.clone())))
    }

    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>> {
        self.0.leader.lock(replica, keys, mode, wait).await
    }

    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>> {
        self.0.leader.find_unique(replica, index, values, mode).await
    }

    async fn apply(&self, _replica: &Replica, _changes: Vec<RowChange>) -> Result<()> {
        Err(read_only_error())
    }

    async fn build_index(&self, _replica: &Replica, _index: IndexId) -> Result<()> {
        Err(read_only_error())
    }

    async fn define(&self, _replica: &Replica, _before: Option<&Table>) -> Result<()> {
        Err(read_only_error())
    }

    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        self.0.leader.drift(replica).await
    }

    fn lock_owner(&self) -> u64 {
        self.0.leader.lock_owner()
    }

    fn blocked_by(&self) -> Vec<u64> {
        self.0.leader.blocked_by()
    }

    fn set_lock_timeout(&self, timeout: Duration) {
        self.0.leader.set_lock_timeout(timeout);
    }

    fn savepoint(&self) -> u64 {
        self.0.leader.savepoint()
    }

    fn rollback_to(&self, savepoint: u64) {
        self.0.leader.rollback_to(savepoint);
    }

    fn release(&self, savepoint: u64) {
        self.0.leader.release(savepoint);
    }

    fn has_writes(&self) -> bool {
        false
    }

    fn has_locks(&self) -> bool {
        self.0.leader.has_locks()
    }

    async fn commit(&self) -> Result<Timestamp> {
        let snapshot = self.snapshot();
        self.rollback();
        Ok(snapshot)
    }

    async fn prepare(&self, _name: &PreparedName) -> Result<()> {
        Err(read_only_error())
    }

    fn rollback(&self) {
        self.0.local.rollback();
        self.0.leader.rollback();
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
        None
    }

    fn external_tables(&self) -> Option<&dyn ExternalTables> {
        None
    }

    fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
        Some(self)
    }

    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown> {
        None
    }

    /// Nothing is shipped, because the rows are on this node.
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

#[dyn_async]
impl EmbeddedReads for FollowerBranch {
    fn read_at(&self, at: CommitTime) {
        self.0.is_at_timestamp.store(at == self.0.at, Ordering::Relaxed);
        self.0.leader.read_at(at);
    }

    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        Ok(self.stream(replica, move |branch, replica| branch.scan_rows(replica, request.clone())))
    }

    /// Each sequence has a view of its own, so each is checked.
    fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream> {
        scan.for_each_sequence(replica, &mut |replica, scan| {
            Ok(self.stream(replica, move |branch, replica| branch.scan_ranges(replica, scan.clone())))
        })
    }

    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        Ok(self.stream(replica, move |branch, replica| branch.scan_filtered(replica, request.clone(), filter.clone())))
    }

    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>> {
        let own: Vec<Replica> =
            replicas.iter().map(|replica| self.0.closed.follower.reads().replica(replica)).collect();
        let local = self.0.try_local(self.0.local.share_views(&own, plan_format)).await;
        match local {
            Some(views) => {
                Ok(views.map(|views| BranchViews { guard: views.guard.map(retry_after_damage).boxed(), ..views }))
            }
            None => self.0.leader.share_views(replicas, plan_format).await,
        }
    }

    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        self.0.leader.version(replica).await
    }
}

impl QueryPushdown for FollowerBranch {
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        self.0.router.sites()?.execute_query(Arc::new(FollowerBranch(self.0.clone())), query)
    }
}

fn read_only_error() -> Error {
    Error::new(ErrorKind::ReadOnlyTransaction, "cannot write in a transaction that reads from a follower")
}

//! Implements the `Site` port for a replica group on its *host*, the node that runs the group's *driver* (the task that
//! orders its log). Each group is a separate participant.
//!
//! Invariant: a group serves only through a leader, and only while its host's lease is valid. It serves from the commit
//! of its definition until it is dropped or released, or the node stops.
//! Tests: `failure_of_a_node_interrupts_only_the_groups_that_it_hosts`, `group_of_nodes_survives_faults`.

use super::errors::unavailable;
use super::host::handover::Handover;
use super::host::supervised::SupervisedGroup;
use super::host::{election, roster_store};
use super::log::clock::{Awaited, Scope, row_hash};
use super::replication::driver::{DriverState, MemberState};
use super::replication::member_handle::MemberHandle;
use super::replication::setup::{DriverContext, DriverSetup};
use super::supervise;
use super::transactions::branch::GroupBranch;
use super::transactions::commit::Resolution;
use super::transactions::leader::{Leader, LeaderSlot};
use super::transactions::status;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CommitTime, Error, ErrorKind, FragmentId, Result, Row, Site as Definition, SiteEngine, SiteId, Value,
    clock,
};
use atoll_ports::group::{GroupElection, GroupInfo, ResolveRequest, ResolveResponse};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, Introspection, Isolation, LocalStore, ParticipantId, PreparedBranch, PreparedName, Pushdown,
    ReadConsistency, Replica, ReplicaGroup, ScanAdvisor, Site, SiteTable,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use atoll_ports::task::TaskScope;
use atoll_protocol::group::Progress;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// Time that a follower has to catch up before a read or after a purge.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after a host's start during which a status query waits for the first leader.
const OPENING_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a read outside a branch waits for a prepared transaction. Other reads may be queued behind it.
const POINT_READ_TIMEOUT: Duration = Duration::from_millis(20);

/// A replica group, used as a site.
pub(crate) struct GroupSite {
    id: SiteId,
    name: String,
    supervised: Arc<SupervisedGroup>,
    /// The smallest capacity among the members.
    capacity: Mutex<Option<Capacity>>,
    created_at: Instant,
    is_dropped: AtomicBool,
    /// Round-robin counter for follower reads.
    next_follower: AtomicUsize,
    /// The branches, point reads and follower reads of all nodes since [`GroupSite::take_requests`].
    requests: AtomicU64,
}

impl GroupSite {
    /// Creates a group that does not serve yet.
    pub(crate) fn new(definition: &Definition) -> Arc<GroupSite> {
        let supervised = Arc::new(SupervisedGroup {
            setup: watch::Sender::new(None),
            driver: Mutex::new(Err(unavailable(&definition.name, "it has not started"))),
            requested_leader: Mutex::default(),
            gate: Default::default(),
            stopped: Default::default(),
            roster_lock: Arc::default(),
            epochs: Arc::default(),
            leader_slot: Arc::new(LeaderSlot::new()),
            latest_catalog: Mutex::new(Arc::new(Catalog::initial())),
            recovery: Mutex::default(),
            blocked: Mutex::default(),
        });
        Arc::new(GroupSite {
            id: definition.id,
            name: definition.name.clone(),
            supervised,
            capacity: Mutex::default(),
            created_at: Instant::now(),
            is_dropped: AtomicBool::new(false),
            next_follower: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
        })
    }

    /// Starts, reconfigures or stops the group to match a committed catalog. `generation` orders the epochs of this
    /// host's drivers after those of earlier hosts.
    pub(crate) fn apply_catalog(&self, node: &DriverContext, generation: u32, catalog: &Arc<Catalog>) {
        *self.supervised.latest_catalog.lock() = catalog.clone();
        let has_started = self.supervised.setup.borrow().is_some();
        let Some(setup) = DriverSetup::new(node.clone(), catalog.clone(), self.id, self.supervised.leader_slot.clone())
        else {
            if has_started {
                self.is_dropped.store(true, Ordering::Relaxed);
                self.stop();
            }
            return;
        };
        if self.supervised.setup.borrow().as_ref().is_some_and(|current| current.is_equivalent(&setup)) {
            return;
        }
        let capacities = setup.members.iter().filter_map(|member| node.sites.upgrade()?.capacity(*member));
        *self.capacity.lock() = capacities.min_by_key(|capacity| capacity.branches);
        let is_embedded =
            |member: &SiteId| catalog.sites().get(member).is_some_and(|site| site.engine == SiteEngine::Embedded);
        let runtime = node.sites.upgrade().and_then(|sites| sites.group_runtime(setup.members.iter().all(is_embedded)));
        self.supervised.setup.send_replace(Some(Arc::new(setup)));
        if !has_started {
            self.supervised.leader_slot.expect_leader();
            let tasks = runtime.map(TaskScope::on).unwrap_or_default();
            tasks.spawn(supervise::run(self.supervised.clone(), generation));
        }
    }

    pub(super) fn supervised(&self) -> &SupervisedGroup {
        &self.supervised
    }

    /// Stores the members' watermarks before a clean shutdown. If this fails, the previously stored watermarks remain.
    pub(crate) async fn record_watermarks(&self) {
        roster_store::persist_final_watermarks(&self.supervised, roster_store::FINAL_WATERMARK_TIMEOUT).await;
    }

    /// Stops the group's driver permanently.
    pub(crate) fn stop(&self) {
        self.supervised.stopped.cancel();
        self.supervised.leader_slot.clear();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.supervised.stopped.is_cancelled()
    }

    /// Resolves when the group has stopped on this node.
    pub(crate) async fn stopped(&self) {
        self.supervised.stopped.cancelled().await;
    }

    fn is_in_cluster(&self) -> bool {
        self.supervised.current_setup().is_some_and(|setup| setup.is_in_cluster())
    }

    /// Fails with [`not_hosted`] if the group has stopped here and will continue on another node.
    pub(crate) fn check_hosted(&self) -> Result<()> {
        let has_moved = self.is_stopped() && self.is_in_cluster() && !self.is_dropped.load(Ordering::Relaxed);
        if has_moved { Err(not_hosted()) } else { Ok(()) }
    }

    /// Like [`GroupSite::info`], but waits briefly while a new host opens the group, as a statement would.
    pub(crate) async fn settled_info(&self) -> Result<Option<GroupInfo>> {
        if self.is_in_cluster() {
            let _ = timeout_at(self.created_at + OPENING_TIMEOUT, self.leader()).await;
        }
        let info = self.info();
        self.check_hosted().map(|()| info)
    }

    /// Returns the group's status, or `None` if it is not in the current catalog.
    fn info(&self) -> Option<GroupInfo> {
        let setup = self.supervised.setup.borrow().clone().filter(|_| !self.is_dropped.load(Ordering::Relaxed))?;
        let driver = self.supervised.driver.lock().clone();
        let info = status::group_info(&setup, driver.as_deref(), &self.supervised.leader_slot.status())?;
        Some(match self.supervised.blocking_error() {
            Some(error) => GroupInfo { problem: Some(error.message().to_owned()), ..info },
            None => info,
        })
    }

    /// Evaluates an election policy. Returns the winner, and the result to report once it leads.
    pub(crate) async fn nominate(&self, policy: Option<&str>) -> Result<(SiteId, GroupElection)> {
        let leader = self.leader_after_drain().await?;
        election::evaluate(&leader, policy)
    }

    /// Waits for a leader, and returns its name.
    pub(crate) async fn leader_name(&self) -> Result<String> {
        Ok(self.leader().await?.handle.member.name.clone())
    }

    /// Like [`GroupSite::leader`], but first waits while the gate is closed.
    pub(super) async fn leader_after_drain(&self) -> Result<Arc<Leader>> {
        drop(self.supervised.gate.read().await);
        self.leader().await
    }

    pub(super) async fn leader(&self) -> Result<Arc<Leader>> {
        match self.supervised.leader_slot.ready_leader() {
            Some(leader) if !self.supervised.stopped.is_cancelled() => Ok(leader),
            // Boxing keeps the future of every request small.
            _ => Box::pin(self.wait_for_leader()).await,
        }
    }

    async fn wait_for_leader(&self) -> Result<Arc<Leader>> {
        let is_blocked = self.supervised.leader_slot.is_vacant() && self.supervised.blocking_error().is_some();
        if !is_blocked
            && let Some(Some(leader)) =
                self.supervised.stopped.run_until_cancelled(self.supervised.leader_slot.leader()).await
        {
            return Ok(leader);
        }
        Err(self.outage_error())
    }

    /// Returns an error that explains why the group has no leader.
    fn outage_error(&self) -> Error {
        if let Some(error) = self.check_hosted().err().or_else(|| self.supervised.blocking_error()) {
            return error;
        }
        if let Ok(driver) = self.supervised.current_driver()
            && let Some(cause) = driver.with_state(status::describe_data_loss)
        {
            let remedy =
                "Start the members that have the data. If the data is lost, continue from the most advanced member";
            return self.supervised.loss_error(&driver.setup.group, &cause, remedy);
        }
        let problem = self.info().and_then(|info| info.problem);
        unavailable(&self.name, problem.as_deref().unwrap_or("it has no leader"))
    }

    /// Returns the current or most recent leader.
    fn last_leader(&self) -> Option<Arc<Leader>> {
        self.supervised.leader_slot.status().leader
    }

    async fn finish_prepared(&self, name: &PreparedName, resolution: Resolution) -> Result<FinishOutcome> {
        while !self.is_dropped.load(Ordering::Relaxed) {
            let leader = self.leader().await?;
            match leader.clone().finish(name.clone(), resolution).await {
                Ok(FinishOutcome::Missing) => {
                    // The transaction may have been prepared at a later host.
                    return leader.handle.driver.setup.confirm_lease().await.map(|()| FinishOutcome::Missing);
                }
                Err(error) if error.kind() == ErrorKind::SerializationFailure && leader.handle.ended.is_cancelled() => {
                }
                result => return result,
            }
        }
        Ok(FinishOutcome::Resolved)
    }

    /// Returns a follower that has applied all committed entries, or `None` if the chosen one does not catch up in
    /// time.
    async fn follower(&self, leader: &Leader) -> Option<MemberHandle> {
        let MemberHandle { driver, member, .. } = &leader.handle;
        let choose = |state: &DriverState| {
            let is_eligible = |member_state: &&MemberState| {
                member_state.is_healthy(driver.setup.options.failure_timeout) && state.lag(member_state) == 0
            };
            let followers = state
                .members_where(Progress::votes)
                .filter(|member_state| member_state.member.id() != member.id())
                .filter(is_eligible);
            let followers: Vec<_> = followers.collect();
            let chosen = followers.get(self.next_follower.fetch_add(1, Ordering::Relaxed) % followers.len().max(1))?;
            Some(MemberHandle::new(driver.clone(), chosen.member.clone(), chosen.session.clone()))
        };
        let (handle, committed) = driver.with_state(|state| Some((choose(state)?, state.log.committed())))?;
        timeout(CATCH_UP_TIMEOUT, handle.call(driver.wait_for_apply(handle.member.id(), committed)))
            .await
            .ok()?
            .ok()?;
        Some(handle)
    }

    /// Returns the number of requests since the previous call.
    pub(crate) fn take_requests(&self) -> u64 {
        self.requests.swap(0, Ordering::Relaxed)
    }

    pub(crate) fn handover(&self) -> Handover<'_> {
        Handover(&self.supervised)
    }
}

/// Returns the error for a request to a node that is not the group's host. The request had no effect.
pub(crate) fn not_hosted() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "the replica group is not hosted on the requested node")
        .hint("Retry the transaction.")
}

impl Drop for GroupSite {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for GroupSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupSite({})", self.name)
    }
}

#[dyn_async]
impl Site for GroupSite {
    fn id(&self) -> SiteId {
        self.id
    }

    fn engine(&self) -> SiteEngine {
        SiteEngine::Quorum
    }

    fn participant(&self) -> ParticipantId {
        ParticipantId(self.id.0)
    }

    fn is_down(&self) -> bool {
        self.supervised.leader_slot.should_fail_fast()
    }

    fn capacity(&self) -> Option<Capacity> {
        *self.capacity.lock()
    }

    fn round_trip(&self) -> Option<Duration> {
        self.last_leader()?.handle.member.site.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let _gate = self.supervised.gate.read().await;
        let leader = self.leader().await?;
        if options.read_consistency == ReadConsistency::Follower
            && !leader.uses_timestamps()
            && let Some(follower) = self.follower(&leader).await
        {
            return GroupBranch::begin(follower, None, BranchOptions { read_only: true, ..options }).await;
        }
        if options.isolation == Isolation::Serializable {
            // Wait for the prepared transactions inherited from an earlier leader, because only that leader tracked
            // their read sets.
            let all_resolved = |_: &DriverState| {
                leader.inherited.iter().all(|name| !leader.prepared.lock().contains_key(name)).then_some(())
            };
            let timed_out = |_| unavailable(&self.name, "transactions of its previous leader are in doubt");
            leader
                .handle
                .call(async {
                    Ok(timeout(BranchOptions::LOCK_TIMEOUT, leader.handle.driver.wait_until(all_resolved)).await)
                })
                .await?
                .map_err(timed_out)?;
        }
        GroupBranch::begin(leader.handle.clone(), Some(leader), options).await
    }

    /// Fails with `LockTimeout` if a prepared transaction has written the row. The caller then reads it in a branch.
    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        loop {
            let leader = self.leader().await?;
            let Leader { handle, clock, .. } = &*leader;
            if let Some(ticket) = clock.prepared_in(Scope::Fragment(replica.fragment)) {
                let row = Scope::Row(replica.fragment, row_hash(replica.fragment, key));
                let waited = timeout(POINT_READ_TIMEOUT, clock.wait(Awaited::Prepared(ticket), row)).await;
                waited.map_err(|_| Error::new(ErrorKind::LockTimeout, "a prepared transaction has written the row"))?;
            }
            match handle.call(handle.member.site.read(&handle.member.replica(replica), key, columns)).await {
                Err(_) if handle.ended.is_cancelled() => {}
                result => return result,
            }
        }
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let leader_statistics = self.last_leader().map(|leader| leader.handle.member.site.statistics(fragment));
        // Each member counts modifications separately, so the counts of different leaders are not comparable. Return a
        // new value every time, so that callers never assume unchanged content.
        FragmentStatistics { change_version: clock::now().cast_unsigned(), ..leader_statistics.unwrap_or_default() }
    }

    /// Waits until all members have purged the fragment, because a late purge could delete a new replica on that site.
    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        if self.is_dropped.load(Ordering::Relaxed) {
            // The members of a dropped group are purged as ordinary sites.
            return Ok(());
        }
        let leader = self.leader().await?;
        GroupBranch::purge(leader.clone(), fragment, || self.supervised.check_dropped(self.id, fragment)).await?;
        let driver = &leader.handle.driver;
        let (members, committed) = driver.with_state(|state| {
            (
                state.members_where(|_| true).map(|member_state| member_state.member.id()).collect::<Vec<_>>(),
                state.log.committed(),
            )
        });
        let applied = timeout(
            CATCH_UP_TIMEOUT,
            try_join_all(members.into_iter().map(|member| driver.wait_for_apply(member, committed))),
        )
        .await;
        applied.ok().and_then(Result::ok).map(drop).ok_or_else(|| unavailable(&self.name, "a member is lagging"))
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        while !self.is_dropped.load(Ordering::Relaxed) {
            let leader = self.leader().await?;
            let mut names: Vec<PreparedName> = leader.prepared.lock().keys().cloned().collect();
            // Other groups forget their outcomes of the transactions that are not listed.
            let flushed = leader.handle.flush_outcomes().await;
            leader.handle.driver.setup.confirm_lease().await?;
            if !leader.handle.ended.is_cancelled() {
                names.sort();
                return flushed.map(|()| names);
            }
        }
        Ok(vec![])
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        Ok(self.in_doubt().await?.into_iter().map(PreparedBranch::from).collect())
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.finish_prepared(name, if commit { Resolution::Commit(None) } else { Resolution::Abort }).await
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.finish_prepared(name, Resolution::Commit(Some(at))).await
    }

    /// Does nothing, because each member is fenced as a site of its own.
    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        Ok(())
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        Some(self)
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        // Pushdown to an embedded member gains nothing here, because other nodes already send their queries to the
        // driver's node.
        let is_external = self.last_leader()?.handle.member.site.engine() != SiteEngine::Embedded;
        if is_external { Some(self) } else { None }
    }

    fn introspection(&self) -> Option<&dyn Introspection> {
        Some(self)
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
        Some(self)
    }
}

#[dyn_async]
impl Estimation for GroupSite {
    async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        let member = self.leader().await?.handle.member.clone();
        member.site.refresh_size(fragment).await
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        let member = self.leader().await?.handle.member.clone();
        member.site.sample(&member.replica(replica), effort).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        let leader = self.last_leader()?;
        leader.handle.member.site.scan_advisor(&leader.handle.member.replica(replica))
    }
}

impl Pushdown for GroupSite {
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let leader =
            self.last_leader().ok_or_else(|| Error::unsupported("cannot query a replica group that has no leader"))?;
        let member = &leader.handle.member;
        member.site.statement(&query.clone().map_replicas(|replica| Ok::<_, Error>(member.replica(&replica)))?)
    }
}

#[dyn_async]
impl Introspection for GroupSite {
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        self.leader().await?.handle.member.site.tables(schema).await
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        let Some(leader) = self.supervised.leader_slot.status().serving().cloned() else { return Ok(vec![]) };
        leader.handle.member.site.waits().await
    }
}

#[dyn_async]
impl ReplicaGroup for GroupSite {
    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        let branch = self.begin(options).await?;
        branch.read_at(at);
        Ok(branch)
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        // This is all that the host sees of a follower read.
        if matches!(request, ResolveRequest::Close(_) | ResolveRequest::CloseFor(..)) {
            self.requests.fetch_add(1, Ordering::Relaxed);
        }
        loop {
            let leader = self.leader().await?;
            match leader.clone().resolve(request).await {
                Err(_) if leader.handle.ended.is_cancelled() => {}
                result => return result,
            }
        }
    }
}

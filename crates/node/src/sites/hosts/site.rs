//! Implements the `Site` port for a replica group in a cluster, by forwarding each request to the group's host.
//!
//! Invariant: every request here can be repeated at another host.

use super::branch::RoutedBranch;
use super::hosted::HostedGroup;
use super::router::{Destination, Route, Router};
use super::{GroupHosts, commands};
use crate::cluster::term::term_ended;
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, FragmentId, Result, Row, Site as Definition, SiteEngine, SiteId, Value, clock};
use atoll_ports::group::{ResolveRequest, ResolveResponse};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, EmbeddedStore, Estimation, ExternalDatabase, FenceTarget, FinishOutcome,
    FragmentStatistics, Introspection, LocalStore, ParticipantId, PreparedBranch, PreparedName, Pushdown, Replica,
    ReplicaGroup, ScanAdvisor, Site, SiteTable,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use atoll_protocol::hosts::GroupCommand;
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A replica group on whichever node hosts it.
struct RoutedSite {
    router: Arc<Router>,
    hosts: Weak<GroupHosts>,
}

impl RoutedSite {
    /// Replaces an error with `value` if the group was dropped, which leaves nothing to resolve or purge.
    fn unless_dropped<T>(&self, result: Result<T>, value: T) -> Result<T> {
        if result.is_err() && matches!(self.router.route(), Route::Dropped) { Ok(value) } else { result }
    }

    async fn finish_with<F>(&self, request: impl Fn(Arc<Destination>) -> F) -> Result<FinishOutcome>
    where
        F: Future<Output = Result<FinishOutcome>>,
    {
        let attempts = AtomicU32::new(0);
        let finish = |host: Arc<Destination>| {
            attempts.fetch_add(1, Ordering::Relaxed);
            request(host)
        };
        let outcome = self.unless_dropped(self.router.call(finish).await, FinishOutcome::Resolved)?;
        // An attempt whose response was lost may have resolved the branch.
        Ok(if attempts.load(Ordering::Relaxed) > 1 { FinishOutcome::Resolved } else { outcome })
    }
}

impl fmt::Debug for RoutedSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RoutedSite({})", self.router.name)
    }
}

#[dyn_async]
impl Site for RoutedSite {
    fn id(&self) -> SiteId {
        self.router.id
    }

    fn engine(&self) -> SiteEngine {
        SiteEngine::Quorum
    }

    fn participant(&self) -> ParticipantId {
        ParticipantId(self.router.id.0)
    }

    fn is_down(&self) -> bool {
        match self.router.route() {
            Route::Host(_) | Route::Unassigned if self.router.is_region_lost() => true,
            Route::Host(host) => host.is_down(),
            Route::Unassigned | Route::TermEnded => false,
            Route::Undefined | Route::Dropped => true,
        }
    }

    fn capacity(&self) -> Option<Capacity> {
        self.router.external_members().iter().filter_map(|member| member.capacity()).min_by_key(|limit| limit.branches)
    }

    fn round_trip(&self) -> Option<Duration> {
        self.router.current()?.site.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        RoutedBranch::begin(self.router.clone(), options).await
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.router.count_request();
        self.router.call(|host| async move { host.site.read(replica, key, columns).await }).await
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let statistics = self.router.current().map(|host| host.site.statistics(fragment));
        // The versions of different hosts are not comparable.
        FragmentStatistics { change_version: clock::now().cast_unsigned(), ..statistics.unwrap_or_default() }
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.unless_dropped(self.router.call(|host| async move { host.site.purge(fragment).await }).await, ())
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        self.unless_dropped(self.router.call(|host| async move { host.site.in_doubt().await }).await, vec![])
    }

    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        Ok(self.in_doubt().await?.into_iter().map(PreparedBranch::from).collect())
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.finish_with(|host| async move { host.site.finish(name, commit).await }).await
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.finish_with(|host| async move { host.site.finish_at(name, at).await }).await
    }

    /// Does nothing, because each member is fenced as a site of its own.
    async fn fence_incarnations(&self, _: FenceTarget) -> Result<()> {
        Ok(())
    }

    fn estimation(&self) -> Option<&dyn Estimation> {
        Some(self)
    }

    fn pushdown(&self) -> Option<&dyn Pushdown> {
        self.router.current()?.site.pushdown()?;
        Some(self)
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
impl Estimation for RoutedSite {
    async fn refresh_size(&self, fragment: FragmentId) -> Result<()> {
        self.router.call(|host| async move { host.site.refresh_size(fragment).await }).await
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        self.router.call(|host| async move { host.site.sample(replica, effort).await }).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        self.router.current()?.site.scan_advisor(replica)
    }
}

impl Pushdown for RoutedSite {
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let no_host = || Error::unsupported("cannot query a replica group that has no host");
        self.router.current().ok_or_else(no_host)?.site.statement(query)
    }
}

#[dyn_async]
impl Introspection for RoutedSite {
    /// Asks any member, because a table can be adopted only if it is the same on all.
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        let member = self.router.external_members().into_iter().min_by_key(|member| member.is_down());
        match member {
            Some(member) => member.tables(schema).await,
            None => self.router.call(|host| async move { host.site.tables(schema).await }).await,
        }
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        // The branches on embedded members report their own waits.
        if self.router.external_members().is_empty() {
            return Ok(vec![]);
        }
        commands::run(&self.hosts.upgrade().ok_or_else(term_ended)?, self.router.id, GroupCommand::Waits).await
    }
}

#[dyn_async]
impl ReplicaGroup for RoutedSite {
    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        super::follower::begin_at(&self.router, options, at).await
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        self.router.call(|host| async move { host.site.resolve(request).await }).await
    }
}

impl GroupHosts {
    /// Returns the site of a group. It serves once the group's definition is committed.
    pub(crate) fn open(self: &Arc<Self>, definition: &Definition, is_in_cluster: bool) -> Arc<dyn Site> {
        if is_in_cluster {
            return Arc::new(RoutedSite { router: self.ensure_router(definition), hosts: Arc::downgrade(self) });
        }
        self.hosted.write().entry(definition.id).or_insert_with(|| HostedGroup::new(definition, None)).site.clone()
    }
}

//! Implements the `Site` port for a replica group in a cluster, by forwarding each request to the group's host.
//!
//! Invariant: every request here can be repeated at another host.

use super::branch::RoutedBranch;
use super::commands;
use super::router::{Destination, Route, Router};
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, ErrorKind, FragmentId, Result, Row, SiteEngine, SiteId, Value, clock};
use atoll_ports::group::{ResolveRequest, ResolveResponse};
use atoll_ports::query::SiteQuery;
use atoll_ports::site::{
    Branch, BranchOptions, Capacity, FinishOutcome, FragmentStatistics, ParticipantId, PreparedName, Replica,
    ScanAdvisor, Site, SiteTable,
};
use atoll_ports::statistics::{ReplicaSample, SampleEffort};
use atoll_protocol::hosts::GroupCommand;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A replica group on whichever node hosts it.
pub(super) struct RoutedSite(pub(super) Arc<Router>);

impl RoutedSite {
    /// Replaces an error with `value` if the group was dropped, which leaves nothing to resolve or purge.
    fn unless_dropped<T>(&self, result: Result<T>, value: T) -> Result<T> {
        if result.is_err() && matches!(self.0.route(), Route::Dropped) { Ok(value) } else { result }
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
        let outcome = self.unless_dropped(self.0.call(finish).await, FinishOutcome::Resolved)?;
        // An attempt whose response was lost may have resolved the branch.
        Ok(if attempts.load(Ordering::Relaxed) > 1 { FinishOutcome::Resolved } else { outcome })
    }
}

impl fmt::Debug for RoutedSite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RoutedSite({})", self.0.name)
    }
}

#[dyn_async]
impl Site for RoutedSite {
    fn id(&self) -> SiteId {
        self.0.id
    }

    fn engine(&self) -> SiteEngine {
        SiteEngine::Quorum
    }

    fn participant(&self) -> ParticipantId {
        ParticipantId(self.0.id.0)
    }

    fn is_down(&self) -> bool {
        match self.0.route() {
            Route::Host(host) => host.is_down(),
            Route::Unassigned | Route::TermEnded => false,
            Route::Undefined | Route::Dropped => true,
        }
    }

    fn capacity(&self) -> Option<Capacity> {
        self.0.external_members().iter().filter_map(|member| member.capacity()).min_by_key(|limit| limit.branches)
    }

    fn round_trip(&self) -> Option<Duration> {
        self.0.current()?.site.round_trip()
    }

    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>> {
        RoutedBranch::begin(self.0.clone(), options).await
    }

    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        super::follower::begin_at(&self.0, options, at).await
    }

    async fn read(&self, replica: &Replica, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        match self.0.call(|host| async move { host.site.read(replica, key, columns).await }).await {
            // Only a branch can wait for a prepared transaction without delaying other reads.
            Err(error) if error.kind() == ErrorKind::LockTimeout => {
                self.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?.get(replica, key).await
            }
            result => result,
        }
    }

    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics {
        let statistics = self.0.current().map(|host| host.site.statistics(fragment));
        // The versions of different hosts are not comparable.
        FragmentStatistics { change_version: clock::now().cast_unsigned(), ..statistics.unwrap_or_default() }
    }

    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample> {
        self.0.call(|host| async move { host.site.sample(replica, effort).await }).await
    }

    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        self.0.current()?.site.scan_advisor(replica)
    }

    async fn purge(&self, fragment: FragmentId) -> Result<()> {
        self.unless_dropped(self.0.call(|host| async move { host.site.purge(fragment).await }).await, ())
    }

    fn supports_query_pushdown(&self) -> bool {
        self.0.current().is_some_and(|host| host.site.supports_query_pushdown())
    }

    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let no_host = || Error::unsupported("cannot query a replica group that has no host");
        self.0.current().ok_or_else(no_host)?.site.statement(query)
    }

    fn supports_update_row(&self) -> bool {
        self.0.current().is_some_and(|host| host.site.supports_update_row())
    }

    /// Asks any member, because a table can be adopted only if it is the same on all.
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        let member = self.0.external_members().into_iter().min_by_key(|member| member.is_down());
        match member {
            Some(member) => member.tables(schema).await,
            None => self.0.call(|host| async move { host.site.tables(schema).await }).await,
        }
    }

    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        // The branches on embedded members report their own waits.
        if self.0.external_members().is_empty() {
            return Ok(vec![]);
        }
        commands::run(&self.0.hosts()?, self.0.id, GroupCommand::Waits).await
    }

    async fn in_doubt(&self) -> Result<Vec<PreparedName>> {
        self.unless_dropped(self.0.call(|host| async move { host.site.in_doubt().await }).await, vec![])
    }

    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome> {
        self.finish_with(|host| async move { host.site.finish(name, commit).await }).await
    }

    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome> {
        self.finish_with(|host| async move { host.site.finish_at(name, at).await }).await
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse> {
        self.0.call(|host| async move { host.site.resolve(request).await }).await
    }
}

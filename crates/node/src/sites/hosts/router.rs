//! Finds a group's host, and repeats a request at the next host if the current one fails or releases the group.
//!
//! Invariant: an outdated route is harmless, because a node rejects requests for a group that it does not host.

use super::closed::FollowerState;
use super::context::{HostSites, HostView};
use crate::cluster::term::term_ended;
use crate::sites::groups::{GroupSite, unavailable};
use crate::sites::lost_groups::has_lost_all_members;
use atoll_model::{Catalog, Cause, Error, ErrorKind, NodeId, Result, Site as Definition, SiteEngine, SiteId, probes};
use atoll_ports::site::Site;
use parking_lot::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Maximum time that a request waits for a host. Once a host has been unreachable for longer, requests fail at once.
pub(super) const HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a group whose region is lost. The request's transaction may hold locks that other regions need.
const LOST_REGION_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a request is repeated although the route has not changed.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Where a group's requests go.
#[derive(Clone)]
pub(super) enum Route {
    /// No committed catalog has listed the group yet.
    Undefined,
    /// The group waits for a host.
    Unassigned,
    Host(Arc<Destination>),
    Dropped,
    /// This node has left its term.
    TermEnded,
}

/// A group at one host.
pub(super) struct Destination {
    pub(super) node: NodeId,
    /// The generation of the assignment.
    pub(super) generation: u32,
    pub(super) site: Arc<dyn Site>,
    /// Set if this node is the host.
    local: Option<Arc<GroupSite>>,
    /// Cancelled when the group has failed over, so that no request waits for a host that hangs.
    failed: CancellationToken,
    /// True if a request has given up waiting for this host since the last successful one.
    has_timed_out: AtomicBool,
}

impl Destination {
    pub(super) fn new(
        node: NodeId,
        generation: u32,
        site: Arc<dyn Site>,
        local: Option<Arc<GroupSite>>,
    ) -> Destination {
        let failed = CancellationToken::new();
        let has_timed_out = AtomicBool::new(false);
        Destination { node, generation, site, local, failed, has_timed_out }
    }

    pub(super) fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Returns true if requests should not wait for the group.
    pub(super) fn is_down(&self) -> bool {
        match &self.local {
            Some(group) => group.is_down() && !group.is_stopped(),
            None => self.has_timed_out.load(Ordering::Relaxed) && self.site.is_down(),
        }
    }

    /// Awaits a request to the host. Returns `None` if the group fails over first.
    pub(super) async fn unless_failed<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        if self.is_local() { Some(request.await) } else { self.failed.run_until_cancelled(request).await }
    }

    /// Like [`Destination::unless_failed`], but reports a failover as an error.
    pub(super) async fn call<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let failure = || Err(Error::new(ErrorKind::SiteUnavailable, format!("node {} has failed", self.node)));
        self.unless_failed(request).await.unwrap_or_else(failure)
    }

    /// Returns true if `error` concerns the host and not the group, so that another host may succeed.
    pub(super) fn is_host_failure(&self, error: &Error) -> bool {
        match (&self.local, error.kind()) {
            (Some(group), ErrorKind::CoordinatorChanged | ErrorKind::SerializationFailure) => group.is_stopped(),
            (None, ErrorKind::SiteUnavailable) => error.cause() != Cause::GroupOutage,
            (None, kind) => kind.is_outage(),
            _ => false,
        }
    }
}

/// A request's wait for a host, which begins with its first failure.
pub(super) struct Wait {
    limit: Duration,
    since: Option<Instant>,
}

impl Wait {
    pub(super) fn new(limit: Duration) -> Wait {
        Wait { limit, since: None }
    }

    fn is_over(&mut self) -> bool {
        self.since.get_or_insert_with(Instant::now).elapsed() >= self.limit
    }
}

/// The route to one group.
pub(super) struct Router {
    pub(super) id: SiteId,
    pub(super) name: String,
    hosts: Weak<dyn HostView>,
    route: watch::Sender<Route>,
    /// The members, if they are external databases.
    external_members: RwLock<Vec<SiteId>>,
    /// True if all members are in one region.
    is_confined: AtomicBool,
    /// True if a request has given up waiting for the region since that was lost.
    has_region_timed_out: AtomicBool,
    pub(super) follower: RwLock<FollowerState>,
    /// The branches and point reads of this node since [`Router::take_requests`].
    requests: AtomicU64,
}

impl Router {
    pub(super) fn new(definition: &Definition, hosts: Weak<dyn HostView>) -> Router {
        let route = watch::Sender::new(Route::Undefined);
        let external_members = RwLock::default();
        let is_confined = AtomicBool::new(false);
        let follower = RwLock::default();
        let requests = AtomicU64::new(0);
        Router {
            id: definition.id,
            name: definition.name.clone(),
            hosts,
            route,
            external_members,
            is_confined,
            has_region_timed_out: AtomicBool::new(false),
            follower,
            requests,
        }
    }

    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of requests since the previous call.
    pub(super) fn take_requests(&self) -> u64 {
        self.requests.swap(0, Ordering::Relaxed)
    }

    pub(super) fn hosts(&self) -> Result<Arc<dyn HostView>> {
        self.hosts.upgrade().ok_or_else(term_ended)
    }

    pub(super) fn sites(&self) -> Result<Arc<dyn HostSites>> {
        self.hosts()?.context()?.sites.upgrade().ok_or_else(term_ended)
    }

    /// Returns true if the group is confined to another region, and all its members have left the term.
    pub(super) fn is_region_lost(&self) -> bool {
        if !self.is_confined.load(Ordering::Relaxed) {
            return false;
        }
        let (Ok(hosts), Ok(sites)) = (self.hosts(), self.sites()) else { return false };
        let is_lost = hosts.catalog().is_ok_and(|catalog| {
            catalog.sites().region_of(self.id) != sites.regions().local()
                && has_lost_all_members(hosts.assigning_term(), &catalog, self.id)
        });
        self.has_region_timed_out.fetch_and(is_lost, Ordering::Relaxed);
        is_lost
    }

    /// Waits briefly for a lost region, unless an earlier request has. The group's new host would wait much longer for
    /// a leader.
    async fn wait_for_region(&self) -> Result<()> {
        let mut wait = Wait::new(LOST_REGION_TIMEOUT);
        while self.is_region_lost() {
            if wait.is_over() || self.has_region_timed_out.load(Ordering::Relaxed) {
                self.has_region_timed_out.store(true, Ordering::Relaxed);
                let catalog = self.hosts()?.catalog()?;
                let region = catalog.sites().region_of(self.id).unwrap_or_default();
                return Err(unavailable(&self.name, format!("region \"{region}\" is unreachable")));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    pub(super) fn set_members(&self, catalog: &Catalog) {
        self.is_confined.store(catalog.sites().is_confined(self.id), Ordering::Relaxed);
        let mut members = catalog.sites().storage_sites(self.id);
        members.retain(|member| catalog.sites().get(member).is_some_and(|site| site.engine != SiteEngine::Embedded));
        *self.external_members.write() = members;
    }

    /// Returns the members that are external databases.
    pub(super) fn external_members(&self) -> Vec<Arc<dyn Site>> {
        let members = self.external_members.read().clone();
        members.into_iter().filter_map(|member| self.sites().ok()?.open_site(member).ok()).collect()
    }

    pub(super) fn route(&self) -> Route {
        self.route.borrow().clone()
    }

    pub(super) fn set_route(&self, route: Route, is_failover: bool) {
        if let Route::Host(previous) = self.route.send_replace(route)
            && is_failover
        {
            probes::rare("hosts: a group has failed over");
            previous.failed.cancel();
        }
    }

    /// Returns the current host without waiting for one.
    pub(super) fn current(&self) -> Option<Arc<Destination>> {
        if let Route::Host(destination) = self.route() { Some(destination) } else { None }
    }

    /// Runs a request that can safely be repeated.
    pub(super) async fn call<T, F>(&self, request: impl Fn(Arc<Destination>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.call_host(HOST_TIMEOUT, true, request).await
    }

    /// Like [`Router::call`], for a request that the host can answer without any member. It waits at most `limit`.
    pub(super) async fn call_within<T, F>(&self, limit: Duration, request: impl Fn(Arc<Destination>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.call_host(limit, false, request).await
    }

    async fn call_host<T, F>(
        &self,
        limit: Duration,
        needs_members: bool,
        request: impl Fn(Arc<Destination>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut wait = Wait::new(limit);
        loop {
            if needs_members && self.is_region_lost() {
                Box::pin(self.wait_for_region()).await?;
            }
            let destination = match self.current() {
                Some(destination) => destination,
                None => Box::pin(self.wait_for_host(&mut wait)).await?,
            };
            let error = match destination.call(request(destination.clone())).await {
                Err(error) if destination.is_host_failure(&error) => error,
                result => {
                    destination.has_timed_out.store(false, Ordering::Relaxed);
                    return result;
                }
            };
            Box::pin(self.wait_to_retry(&destination, &error, &mut wait)).await?;
        }
    }

    async fn wait_for_host(&self, wait: &mut Wait) -> Result<Arc<Destination>> {
        let mut routes = self.route.subscribe();
        loop {
            match self.route() {
                Route::Host(destination) => return Ok(destination),
                Route::TermEnded => return Err(term_ended()),
                Route::Dropped => return Err(unavailable(&self.name, "it was dropped")),
                Route::Undefined if self.hosts()?.catalog().is_ok_and(|catalog| !catalog.sites().is_group(self.id)) => {
                    return Err(unavailable(&self.name, "it has not started"));
                }
                _ if wait.is_over() => return Err(unavailable(&self.name, "no node hosts it")),
                Route::Undefined | Route::Unassigned => {}
            }
            let _ = timeout(RETRY_DELAY, routes.changed()).await;
        }
    }

    /// Waits before a request that failed at a host is repeated.
    ///
    /// # Errors
    /// `SiteUnavailable` if the request has waited for too long.
    pub(super) async fn wait_to_retry(&self, failed: &Arc<Destination>, cause: &Error, wait: &mut Wait) -> Result<()> {
        if wait.is_over() || failed.is_down() {
            failed.has_timed_out.fetch_or(wait.limit >= HOST_TIMEOUT, Ordering::Relaxed);
            probes::rare("hosts: a request has given up on its host");
            let reason = format!("its host, node {}, does not serve it", failed.node);
            return Err(unavailable(&self.name, reason).detail(cause.message().to_owned()));
        }
        let mut routes = self.route.subscribe();
        if self.current().is_some_and(|current| Arc::ptr_eq(&current, failed)) {
            let _ = timeout(RETRY_DELAY, routes.changed()).await;
        }
        Ok(())
    }

    /// Returns the error for a transaction that was rolled back because its branch's host is gone.
    pub(super) fn host_lost(&self, cause: &Error) -> Error {
        probes::rare("hosts: a branch has lost its host");
        if matches!(self.route(), Route::TermEnded) {
            return term_ended();
        }
        let message =
            format!("the node that ran the transaction in replica group \"{}\" no longer serves the group", self.name);
        Error::new(ErrorKind::SerializationFailure, message)
            .detail(cause.message().to_owned())
            .hint("Retry the transaction.")
    }
}

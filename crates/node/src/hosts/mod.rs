//! Runs each replica group on its *host*, and routes every node's requests there.
//!
//! The host is the node of the group's leader. A standalone server hosts all its groups.
//!
//! - `assigner`: the coordinator's task, which stores and announces the assignments ([`atoll_protocol::hosts`]).
//! - `hosted`: the host's task, which hands a group over when its leader should be on another node.
//! - `placement`: the choice of hosts and leaders.
//! - `router`, `site`, `branch`: a group as every node of a cluster uses it.
//! - `follower`: reads at a timestamp from this node's own member.
//! - `commands`: status, elections and repairs, which run on the host.
//!
//! Invariant: a node starts a group at most once for each assignment, so a released group stays stopped.

mod assigner;
mod branch;
mod commands;
mod follower;
mod hosted;
mod placement;
mod router;
mod site;

pub(crate) use commands::respond;

use crate::groups::{self, DriverContext, GroupSite, WriterPause};
use crate::role::ClusterRole;
use crate::term::{Term, term_ended};
use atoll_model::{Catalog, NodeId, Result, Site as Definition, SiteId};
use atoll_ports::group::{GroupElection, GroupInfo};
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use atoll_protocol::hosts::{Assignment, Assignments, GroupCommand};
use futures::future::join_all;
use hosted::HostedGroup;
use parking_lot::{Mutex, RwLock};
use router::{Destination, Route, Router};
use site::RoutedSite;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// The node's sites, as needed to route requests.
pub(crate) trait HostSites: Send + Sync {
    /// Returns a client for a group on another node.
    fn open_remote_group(&self, group: SiteId, host: NodeId) -> Result<Arc<dyn Site>>;

    /// Returns an open site.
    fn open_site(&self, site: SiteId) -> Result<Arc<dyn Site>>;

    /// Runs a pushed-down query in this process, over the scans of `branch`.
    fn execute_query(&self, branch: Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream>;
}

/// The parts of the node that hosting and routing use.
pub(crate) struct HostContext {
    pub(crate) driver: DriverContext,
    pub(crate) role: Arc<ClusterRole>,
    pub(crate) sites: Weak<dyn HostSites>,
}

/// A node's replica groups. Bounded by the number of groups ever created.
#[derive(Default)]
pub(crate) struct GroupHosts {
    pub(crate) writer_pause: Arc<WriterPause>,
    context: OnceLock<HostContext>,
    catalog: watch::Sender<Option<Arc<Catalog>>>,
    assignments: watch::Sender<Assignments>,
    /// Held while the coordinator changes the stored assignments.
    assignment_lock: tokio::sync::Mutex<()>,
    /// The groups that run here. Dropped groups remain, because recovery and the purge may still ask for them.
    hosted: RwLock<BTreeMap<SiteId, Arc<HostedGroup>>>,
    /// The routers of a cluster node.
    routers: RwLock<BTreeMap<SiteId, Arc<Router>>>,
    /// True if no group may start any more. Locked while groups are started and routes are changed.
    is_closed: Mutex<bool>,
}

impl GroupHosts {
    /// Returns the site of a group. It serves once the group's definition is committed.
    pub(crate) fn open(self: &Arc<Self>, definition: &Definition, is_in_cluster: bool) -> Arc<dyn Site> {
        if is_in_cluster {
            return Arc::new(RoutedSite(self.ensure_router(definition)));
        }
        self.hosted.write().entry(definition.id).or_insert_with(|| HostedGroup::new(definition, None)).site.clone()
    }

    fn ensure_router(self: &Arc<Self>, definition: &Definition) -> Arc<Router> {
        let create = || Arc::new(Router::new(definition, Arc::downgrade(self)));
        self.routers.write().entry(definition.id).or_insert_with(create).clone()
    }

    /// Prepares hosting. Call it once, before [`GroupHosts::apply_catalog`].
    pub(crate) fn start(self: &Arc<Self>, context: HostContext) {
        let (role, hosts) = (&self.context.get_or_init(|| context).role, Arc::downgrade(self));
        if self.assigning_term().is_some() {
            role.spawn_while_coordinator("host assignment", move |_, epoch| assigner::run(hosts.clone(), epoch));
        }
    }

    /// Starts, reconfigures and stops groups to match a committed catalog.
    pub(crate) fn apply_catalog(self: &Arc<Self>, catalog: &Arc<Catalog>) {
        self.catalog.send_replace(Some(catalog.clone()));
        self.reconcile();
    }

    /// Adopts stored assignments, unless newer ones are known.
    fn apply_assignments(self: &Arc<Self>, stored: Assignments) {
        let adopt = |known: &mut Assignments| {
            let is_newer = stored.version > known.version;
            if is_newer {
                *known = stored;
            }
            is_newer
        };
        if self.assignments.send_if_modified(adopt) {
            self.reconcile();
        }
    }

    fn reconcile(self: &Arc<Self>) {
        let is_closed = self.is_closed.lock();
        let (Ok(context), Ok(catalog), false) = (self.context(), self.catalog(), *is_closed) else { return };
        for group in self.hosted_groups() {
            group.apply_catalog(&context.driver, &catalog);
        }
        let Some(term) = self.assigning_term() else { return };
        for definition in catalog.groups() {
            let (router, assignment) = (self.ensure_router(definition), self.assignment(definition.id));
            router.set_members(&catalog);
            let generation = assignment.map(|assignment| assignment.generation);
            if !matches!(router.route(), Route::Host(current) if Some(current.generation) == generation) {
                let destination = self.connect(context, term, &catalog, definition, assignment);
                let route = destination.map_or(Route::Unassigned, |destination| Route::Host(Arc::new(destination)));
                router.set_route(route, assignment.is_some_and(|assignment| assignment.is_failover));
            }
        }
        for router in self.routers.read().values().filter(|router| !catalog.is_group(router.id)) {
            if router.id.0 < catalog.next_id {
                router.set_route(Route::Dropped, false);
            }
        }
    }

    /// Starts a group here or connects to its host. Returns `None` if it has no host.
    fn connect(
        self: &Arc<Self>,
        context: &HostContext,
        term: &Arc<Term>,
        catalog: &Arc<Catalog>,
        definition: &Definition,
        assignment: Option<Assignment>,
    ) -> Option<Destination> {
        let previous = self.hosted.write().remove(&definition.id);
        if let Some(previous) = previous {
            previous.site.stop();
        }
        let (me, Assignment { host, generation, .. }) = (term.me(), assignment?);
        let node = host.node;
        if node != me.node {
            let site = context.sites.upgrade()?.open_remote_group(definition.id, node).ok()?;
            return Some(Destination::new(node, generation, site, None));
        }
        if host != me {
            return None;
        }
        let group = HostedGroup::new(definition, assignment);
        group.apply_catalog(&context.driver, catalog);
        self.hosted.write().insert(definition.id, group.clone());
        tokio::spawn(hosted::run(self.clone(), group.clone()));
        Some(Destination::new(node, generation, group.site.clone(), Some(group.site.clone())))
    }

    fn context(&self) -> Result<&HostContext> {
        self.context.get().ok_or_else(term_ended)
    }

    fn catalog(&self) -> Result<Arc<Catalog>> {
        self.catalog.borrow().clone().ok_or_else(term_ended)
    }

    /// Returns the term if its coordinator assigns groups to hosts.
    fn assigning_term(&self) -> Option<&Arc<Term>> {
        let role = &self.context.get()?.role;
        role.term.as_ref().filter(|_| role.minority.is_none())
    }

    fn assignment(&self, group: SiteId) -> Option<Assignment> {
        self.assignments.borrow().groups.get(&group).copied()
    }

    fn hosted_groups(&self) -> Vec<Arc<HostedGroup>> {
        self.hosted.read().values().cloned().collect()
    }

    /// Returns the node to which a group's requests are currently sent.
    pub(crate) fn routed_node(&self, group: SiteId) -> Option<NodeId> {
        Some(self.routers.read().get(&group)?.current()?.node)
    }

    /// Returns a group that this node hosts.
    pub(crate) fn local(&self, group: SiteId) -> Option<Arc<GroupSite>> {
        Some(self.hosted.read().get(&group)?.site.clone())
    }

    /// Returns the status of all groups.
    pub(crate) async fn infos(self: &Arc<Self>) -> Vec<GroupInfo> {
        let Ok(catalog) = self.catalog() else { return vec![] };
        let groups: Vec<SiteId> = catalog.groups().map(|group| group.id).collect();
        join_all(groups.into_iter().map(|group| self.info(group))).await.into_iter().flatten().collect()
    }

    /// Returns the status of a group, or `None` if it does not exist. An unreachable host is reported as its problem.
    pub(crate) async fn info(self: &Arc<Self>, group: SiteId) -> Option<GroupInfo> {
        match commands::run(self, group, GroupCommand::Status).await {
            Ok(info) => info,
            Err(error) => groups::unavailable_group(self.catalog().ok()?.sites.get(&group)?, &error),
        }
    }

    /// Implements [`atoll_ports::cluster::Maintenance::elect`].
    pub(crate) async fn elect(self: &Arc<Self>, group: SiteId, policy: Option<&str>) -> Result<GroupElection> {
        commands::run(self, group, GroupCommand::Elect(policy.map(str::to_owned))).await
    }

    /// Calls [`groups::rebuild_member`] on the group's host.
    pub(crate) async fn rebuild_member(self: &Arc<Self>, group: SiteId, member: SiteId) -> Result<()> {
        commands::run(self, group, GroupCommand::Rebuild(member)).await
    }

    /// Calls [`groups::accept_loss`] on the group's host.
    pub(crate) async fn accept_loss(self: &Arc<Self>, group: SiteId) -> Result<bool> {
        commands::run(self, group, GroupCommand::AcceptLoss).await
    }

    /// Calls [`groups::reopen()`] on the group's host.
    pub(crate) async fn reopen(
        self: &Arc<Self>,
        group: SiteId,
        survivor: SiteId,
        accepts_loss: bool,
    ) -> Result<Vec<String>> {
        commands::run(self, group, GroupCommand::Reopen { survivor, accepts_loss }).await
    }

    /// Marks this node as leaving, and hands over every group that another node can take. Transactions that are open in
    /// a group have at least `limit` to finish. The handovers continue if the caller is cancelled.
    pub(crate) async fn hand_over(self: &Arc<Self>, limit: Duration) {
        let Some(term) = self.assigning_term() else { return };
        term.mark_leaving();
        // A group may be assigned to this node before the coordinator learns that it is leaving.
        for limit in [limit, Duration::ZERO] {
            let leave = |group| tokio::spawn(hosted::leave(self.clone(), group, limit));
            join_all(self.hosted_groups().into_iter().map(leave)).await;
        }
    }

    /// Stops the hosted groups cleanly, after storing the log position that each member has acknowledged.
    pub(crate) async fn close(&self) {
        let groups = self.hosted_groups();
        join_all(groups.iter().map(|group| group.site.record_watermarks())).await;
        self.stop_hosting();
    }

    fn stop_hosting(&self) {
        *self.is_closed.lock() = true;
        for group in self.hosted_groups() {
            if let Some(router) = self.routers.read().get(&group.site.id()) {
                router.set_route(Route::TermEnded, false);
            }
            group.site.stop();
        }
    }

    /// Stops the hosted groups, and fails all requests that wait for a host.
    pub(crate) fn stop(&self) {
        self.stop_hosting();
        self.routers.read().values().for_each(|router| router.set_route(Route::TermEnded, false));
    }
}

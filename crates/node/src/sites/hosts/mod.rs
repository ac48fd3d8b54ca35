//! Runs each replica group on its *host*, and routes every node's requests there.
//!
//! The host is the node of the group's leader. A standalone server hosts all its groups.
//!
//! - `assigner`: the coordinator's task, which stores and announces the assignments ([`atoll_protocol::hosts`]).
//! - `hosted`: the host's task, which hands a group over when its leader should be on another node.
//! - `clients`: the host's task that finds the node of a group's clients.
//! - `placement`, `regions`: the choice of hosts and leaders.
//! - `router`, `site`, `branch`: a group as every node of a cluster uses it.
//! - `follower`, `closing`, `closed`: reads at a timestamp from a member on this node or in its region.
//! - `commands`: status, elections and repairs, which run on the host, and the handover before a shutdown.
//!
//! Invariant: a node starts a group at most once for each assignment, so a released group stays stopped.

mod assigner;
mod branch;
mod clients;
mod closed;
mod closing;
mod commands;
mod context;
mod follower;
mod hosted;
mod placement;
mod regions;
mod router;
mod site;

pub(crate) use commands::respond;
pub(crate) use context::{HostContext, HostSites};

use super::copy_limit::CopyLimiter;
use super::groups::{GroupSite, WriterPause};
use super::member_segments::MemberSegments;
use crate::cluster::term::{Term, term_ended};
use atoll_model::{Catalog, NodeId, Result, Site as Definition, SiteId, costly_invariant};
use atoll_ports::cpu;
use atoll_ports::join::join_all;
use atoll_ports::progress::RunningTasks;
use atoll_ports::site::Site as _;
use atoll_ports::task;
use atoll_protocol::hosts::{Assignment, Assignments};
use context::{Demand, HostView};
use hosted::HostedGroup;
use parking_lot::{Mutex, RwLock};
use router::{Destination, Route, Router};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio::time::Instant;

/// A node's replica groups. Bounded by the number of groups ever created.
#[derive(Default)]
pub(crate) struct GroupHosts {
    pub(crate) writer_pause: Arc<WriterPause>,
    /// The backfills of fragments share it with the rebuilds of members.
    pub(crate) copy_limiter: Arc<CopyLimiter>,
    /// The rebuilds of members in the groups that run here.
    pub(crate) rebuilds: Arc<RunningTasks>,
    pub(crate) member_segments: Arc<MemberSegments>,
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
    /// The last time at which this node was saturated while it hosted a group.
    saturated_at: Mutex<Option<Instant>>,
}

impl GroupHosts {
    fn ensure_router(self: &Arc<Self>, definition: &Definition) -> Arc<Router> {
        let create = || Arc::new(Router::new(definition, Arc::<Self>::downgrade(self)));
        self.routers.write().entry(definition.id).or_insert_with(create).clone()
    }

    /// Starts, reconfigures and stops groups to match a committed catalog.
    pub(crate) fn apply_catalog(self: &Arc<Self>, catalog: &Arc<Catalog>) {
        self.copy_limiter.set_limit(catalog.cluster_settings().copy_rate_limit);
        self.catalog.send_replace(Some(catalog.clone()));
        self.reconcile();
    }

    fn reconcile(self: &Arc<Self>) {
        let is_closed = self.is_closed.lock();
        let (Ok(context), Ok(catalog), false) = (self.context(), self.catalog(), *is_closed) else { return };
        for group in self.hosted_groups() {
            group.apply_catalog(&context.driver, &catalog);
        }
        let Some(term) = self.assigning_term() else { return };
        for definition in catalog.sites().groups() {
            let router = self.ensure_router(definition);
            let assignment = self.assignment(definition.id);
            router.set_members(&catalog);
            let generation = assignment.map(|assignment| assignment.generation);
            if !matches!(router.route(), Route::Host(current) if Some(current.generation) == generation) {
                let destination = self.connect(context, term, &catalog, definition, assignment);
                let route = destination.map_or(Route::Unassigned, |destination| Route::Host(Arc::new(destination)));
                router.set_route(route, assignment.is_some_and(|assignment| assignment.is_failover));
            }
        }
        for router in self.routers.read().values().filter(|router| !catalog.sites().is_group(router.id)) {
            if router.id.0 < catalog.next_id() {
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
        let me = term.me();
        let Assignment { host, generation, .. } = assignment?;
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
        task::spawn(hosted::run(self.clone(), group.clone()));
        task::spawn(clients::run(self.clone(), group.clone()));
        Some(Destination::new(node, generation, group.site.clone(), Some(group.site.clone())))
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

impl HostView for GroupHosts {
    fn context(&self) -> Result<&HostContext> {
        self.context.get().ok_or_else(term_ended)
    }

    fn catalog(&self) -> Result<Arc<Catalog>> {
        self.catalog.borrow().clone().ok_or_else(term_ended)
    }

    fn assigning_term(&self) -> Option<&Arc<Term>> {
        let role = &self.context.get()?.role;
        role.term.as_ref().filter(|_| role.minority.is_none())
    }

    fn assignment(&self, group: SiteId) -> Option<Assignment> {
        self.assignments.borrow().groups.get(&group).copied()
    }

    fn apply_assignments(self: &Arc<Self>, stored: Assignments) {
        let adopt = |known: &mut Assignments| {
            costly_invariant!(stored.version != known.version || stored == *known, "a version identifies {stored:?}");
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

    fn is_closed(&self) -> bool {
        *self.is_closed.lock()
    }

    fn take_demand(&self, group: SiteId) -> Demand {
        let requests = self.routers.read().get(&group).map_or(0, |router| router.take_requests());
        let saturated_ago = self.saturated_at.lock().map(|time| time.elapsed());
        Demand { requests, cpu: cpu::read(), saturated_ago }
    }

    fn record_saturation(&self) {
        *self.saturated_at.lock() = Some(Instant::now());
    }
}

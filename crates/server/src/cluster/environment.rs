//! The `Environment` of a cluster node: embedded sites on this and other nodes, external databases, and the other
//! nodes.
//!
//! Invariant: every site is opened with the epoch (the number) of the current term.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_adapters::site::Owner;
use atoll_adapters::site::remote::{Caller, ProbeTiming, RemoteNode, SiteHost as _, Target};
use atoll_model::{NodeId, Regions, Result, Site as Definition, SiteEngine, SiteId};
use atoll_node::{Environment, Links, Replicator};
use atoll_peers::consensus::Registry;
use atoll_peers::membership::State;
use atoll_ports::cluster::NodeInfo;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Branch, Site};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::links::TermLinks;
use super::site_host::participant;
use super::term::TermManager;

/// The time after its start by which the failure detector has heard of every member that is running.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);

/// The environment of one term.
pub struct ClusterEnvironment {
    links: Arc<TermLinks>,
    remotes: Mutex<HashMap<NodeId, Arc<RemoteNode>>>,
}

impl ClusterEnvironment {
    pub fn new(links: TermLinks) -> Self {
        ClusterEnvironment { links: Arc::new(links), remotes: Mutex::default() }
    }

    fn remote(&self, node: NodeId, incarnation: u32) -> Arc<RemoteNode> {
        self.remotes
            .lock()
            .entry(node)
            .or_insert_with(|| self.connect_remote(node, Target::Sites(participant(node)), incarnation))
            .clone()
    }

    fn connect_remote(&self, node: NodeId, target: Target, incarnation: u32) -> Arc<RemoteNode> {
        let TermLinks { terms: manager, epoch, .. } = &*self.links;
        let consensus = manager.consensus.clone();
        let caller = Caller { epoch: *epoch, incarnation };
        let address = move || consensus.address(node);
        let terms = manager.clone();
        // Count a node as having left if this node is shutting down too. When all nodes are stopped together, some exit
        // before their leave message is received.
        let has_left = move || {
            terms.is_shutting_down.load(Ordering::Relaxed)
                || terms.members.is_terminated()
                || terms.members.has_left(node)
        };
        RemoteNode::new(
            manager.transport.clone(),
            address,
            has_left,
            target,
            caller,
            ProbeTiming::default(),
            manager.sites.incarnations(),
        )
    }
}

impl Environment for ClusterEnvironment {
    fn derivations(&self) -> atoll_model::derived_values::BindDerivation {
        atoll_query::row::bind_derivation
    }

    fn open(&self, site: &Definition, incarnation: u32) -> Result<Arc<dyn Site>> {
        let TermLinks { terms, epoch, .. } = &*self.links;
        match (site.engine, site.node()) {
            (SiteEngine::Embedded, Some(node)) if node != terms.me => Ok(self.remote(node, incarnation).site(site.id)),
            (SiteEngine::Embedded, _) => terms.engine.site_for_epoch(site.id, *epoch),
            _ => {
                let owner = terms.consensus.cluster().map(|cluster| Owner::new(cluster, incarnation));
                atoll_adapters::site::open_database(site, owner)
            }
        }
    }

    fn open_remote_group(&self, group: SiteId, host: NodeId, incarnation: u32) -> Result<Arc<dyn Site>> {
        Ok(self.connect_remote(host, Target::Group(group), incarnation).site(group))
    }

    fn execute_query(&self, branch: Arc<dyn Branch>, query: SiteQuery) -> Result<BatchStream> {
        let groups = self.links.terms.groups.clone();
        Ok(stream::once(async move { groups.query(&branch, query).await }).try_flatten().boxed())
    }

    fn group_runtime(&self, is_embedded: bool) -> Option<tokio::runtime::Handle> {
        // On the event loop, a commit from another node reaches the followers' sockets without changing threads.
        let terms = &self.links.terms;
        Some(if is_embedded { &terms.event_loop } else { &terms.statements }.clone())
    }

    fn background_runtime(&self) -> Option<tokio::runtime::Handle> {
        Some(self.links.terms.background.clone())
    }

    fn validate_site(&self, site: &Definition) -> Result<()> {
        atoll_adapters::site::check_tls_files(site)
    }

    fn directory_id(&self) -> Option<u64> {
        Some(crate::directory::identity(&self.links.terms.config.data))
    }

    fn home(&self) -> Option<Arc<dyn Site>> {
        Some(self.links.terms.consensus.metadata_site(self.links.epoch, self.links.writer))
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.links.terms.nodes()
    }

    fn regions(&self) -> Arc<Regions> {
        self.links.terms.consensus.regions()
    }

    fn replicator(&self) -> Option<Arc<Replicator>> {
        Some(self.links.terms.replicator.clone())
    }

    fn links(&self) -> Option<Arc<dyn Links>> {
        Some(self.links.clone())
    }
}

impl TermManager {
    /// Returns the members of the cluster, with their state according to the failure detector.
    pub(super) fn nodes(&self) -> Vec<NodeInfo> {
        let register = *self.consensus.register().borrow();
        let views = self.members.views();
        // The detector keeps nothing on disk. Once all other nodes have restarted, none knows of a node that has died.
        let has_listened = views.iter().any(|view| view.node == self.me && view.uptime >= DISCOVERY_TIME);
        let unheard_state = if has_listened { NodeInfo::DOWN } else { "unknown" };
        let lease_holder = self.timestamps.lease_holder();
        let regions = self.consensus.regions();
        let to_node_info = |member: atoll_peers::consensus::Member| {
            let view = views.iter().find(|view| view.node == member.node);
            NodeInfo {
                node: member.node,
                is_local: member.node == self.me,
                address: member.address,
                state: view.map_or(unheard_state, |view| state_name(view.state)),
                coordinator_epoch: register
                    .filter(|record| record.holder.node == member.node)
                    .map(|record| record.epoch),
                is_raft_leader: member.is_leader,
                is_voter: member.voter,
                holds_timestamp_lease: lease_holder == Some(member.node),
                zone: self.consensus.zone(member.node),
                region: regions.of(member.node).map(str::to_owned),
                is_witness: regions.is_witness(member.node),
                lag: member.lag,
                round_trip: view.and_then(|view| view.round_trip),
                round_trips: view.map(|view| view.round_trips.clone()).unwrap_or_default(),
                uptime: view.map(|view| view.uptime).unwrap_or_default(),
                crashes: view.map_or(0, |view| view.crashes),
            }
        };
        self.consensus.members().into_iter().map(to_node_info).collect()
    }
}

/// Returns the name of a failure detector state as shown in system views.
fn state_name(state: State) -> &'static str {
    match state {
        State::Alive => NodeInfo::ALIVE,
        State::Suspect => "suspect",
        State::Down => NodeInfo::DOWN,
        State::Left => NodeInfo::LEFT,
    }
}

//! The `Environment` of a cluster node: embedded sites on this and other nodes, external databases, and the other
//! nodes.
//!
//! Invariant: every site is opened in the coordinator's epoch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_adapters::site::Owner;
use atoll_adapters::site::remote::{Caller, Pace, RemoteNode, Target};
use atoll_model::{NodeId, Result, Site as Definition, SiteEngine};
use atoll_node::{Environment, Links, Replicator};
use atoll_peers::consensus::Registry;
use atoll_peers::membership::State;
use atoll_ports::cluster::NodeInfo;
use atoll_ports::site::Site;
use parking_lot::Mutex;

use super::links::TermLinks;
use super::participant;
use super::term::Terms;

/// The environment of one term.
pub struct Surroundings {
    links: Arc<TermLinks>,
    remotes: Mutex<HashMap<NodeId, Arc<RemoteNode>>>,
}

impl Surroundings {
    pub fn new(links: TermLinks) -> Self {
        Surroundings { links: Arc::new(links), remotes: Mutex::default() }
    }

    fn remote(&self, node: NodeId, run: u32) -> Arc<RemoteNode> {
        self.remotes
            .lock()
            .entry(node)
            .or_insert_with(|| self.reach(node, Target::Sites(participant(node)), run))
            .clone()
    }

    fn reach(&self, node: NodeId, target: Target, run: u32) -> Arc<RemoteNode> {
        let TermLinks { here, epoch, .. } = &*self.links;
        let (consensus, caller) = (here.consensus.clone(), Caller { epoch: *epoch, run });
        let address = move || consensus.address(node);
        let terms = here.clone();
        // When all nodes are stopped together, some exit before their leave message is received.
        let has_left =
            move || terms.is_ending.load(Ordering::Relaxed) || terms.members.is_over() || terms.members.has_left(node);
        RemoteNode::new(here.transport.clone(), address, has_left, target, caller, Pace::default(), here.sites.runs())
    }
}

impl Environment for Surroundings {
    fn open(&self, site: &Definition, run: u32) -> Result<Arc<dyn Site>> {
        let TermLinks { here, epoch, lead, .. } = &*self.links;
        match (site.engine, site.node()) {
            (SiteEngine::Embedded, Some(node)) if node != here.me => Ok(self.remote(node, run).site(site.id)),
            (SiteEngine::Embedded, _) => here.engine.site_in(site.id, *epoch),
            (SiteEngine::Quorum, _) => Ok(self.reach(*lead, Target::Group(site.id), run).site(site.id)),
            _ => {
                let owner = here.consensus.cluster().map(|cluster| Owner::new(cluster, run));
                atoll_adapters::site::open_database(site, owner)
            }
        }
    }

    fn examine(&self, site: &Definition) -> Result<()> {
        atoll_adapters::site::examine(site)
    }

    fn directory_id(&self) -> Option<u64> {
        Some(crate::directory::identity(&self.links.here.config.data))
    }

    fn home(&self) -> Option<Arc<dyn Site>> {
        Some(self.links.here.consensus.home(self.links.epoch, self.links.writer))
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.links.here.nodes()
    }

    fn replicator(&self) -> Option<Arc<Replicator>> {
        Some(self.links.here.replicator.clone())
    }

    fn links(&self) -> Option<Arc<dyn Links>> {
        Some(self.links.clone())
    }
}

impl Terms {
    /// Returns the members of the cluster, with their state according to the failure detector.
    pub(super) fn nodes(&self) -> Vec<NodeInfo> {
        let register = *self.consensus.register().borrow();
        let views = self.members.views();
        let known = |member: atoll_peers::consensus::Member| {
            let view = views.iter().find(|view| view.node == member.node);
            NodeInfo {
                node: member.node,
                is_this: member.node == self.me,
                address: member.address,
                state: view.map_or("unknown", |view| named(view.state)),
                coordinates: register.filter(|now| now.holder.node == member.node).map(|now| now.epoch),
                leads: member.is_leader,
                lag: member.lag,
                round_trip: view.and_then(|view| view.round_trip),
                uptime: view.map(|view| view.uptime).unwrap_or_default(),
                crashes: view.map_or(0, |view| view.crashes),
            }
        };
        self.consensus.members().into_iter().map(known).collect()
    }
}

/// Returns the name of a failure detector state as shown in system views.
fn named(state: State) -> &'static str {
    match state {
        State::Alive => NodeInfo::ALIVE,
        State::Suspect => "suspect",
        State::Down => NodeInfo::DOWN,
        State::Left => NodeInfo::LEFT,
    }
}

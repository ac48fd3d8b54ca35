//! The driver of [`atoll_protocol::affinity`]: finds out on which node the clients of a default group are.
//!
//! Each node counts its own requests to a group. The host asks the members' nodes for their counts, but only after a
//! period with requests, so an idle group causes no messages.

use super::context::{Demand, HostView};
use super::hosted::HostedGroup;
use super::placement;
use crate::cluster::saturation::Saturation;
use crate::cluster::term::NodeRequest;
use atoll_model::{Catalog, NodeId, SiteId};
use atoll_ports::join::join_all;
use atoll_ports::site::Site as _;
use atoll_protocol::affinity::{Affinity, MIN_REQUESTS, PERIOD, Report};
use atoll_protocol::hosts::{HostRequest, LeaderChoice};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Updates a group's affinity after each period, until the group stops. [`super::hosted::run`] moves the group.
pub(super) async fn run(hosts: Arc<impl HostView>, group: Arc<HostedGroup>) {
    let id = group.site.id();
    let mut saturation = Saturation::default();
    while timeout(PERIOD, group.site.stopped()).await.is_err() {
        let received = group.site.take_requests();
        let Some(catalog) = hosts.catalog().ok().filter(|catalog| may_follow_clients(catalog, &group)) else {
            *group.affinity.lock() = Affinity::default();
            continue;
        };
        let mut reports = vec![];
        if received >= MIN_REQUESTS {
            let demands = gather_demands(&hosts, &catalog, id).await;
            reports = to_reports(&*hosts, demands, &mut saturation);
        }
        let mut affinity = group.affinity.lock();
        let before = affinity.followed();
        affinity.step(received, &reports);
        if affinity.followed() != before {
            let name = catalog.sites().name_of(id);
            match affinity.followed() {
                Some(node) => tracing::info!(group = name, %node, "a replica group follows the clients of a node"),
                None => tracing::info!(group = name, "a replica group no longer follows the clients of a node"),
            }
        }
    }
}

/// The first member of any other group, like the winner of an election, is an operator's choice.
fn may_follow_clients(catalog: &Catalog, group: &HostedGroup) -> bool {
    catalog.cluster_settings().leaders_follow_clients
        && catalog.sites().is_default_group(group.site.id())
        && *group.choice.lock() == LeaderChoice::Preferred
}

/// Asks the nodes of a group's members, except drained ones. Omits those that do not respond.
async fn gather_demands(hosts: &Arc<impl HostView>, catalog: &Catalog, group: SiteId) -> Vec<(NodeId, Demand)> {
    let mut calls = vec![];
    for member in catalog.sites().storage_sites(group) {
        if let Some(node) = placement::node_of(catalog, member)
            && !catalog.cluster_settings().drained_nodes.contains(&node)
        {
            calls.push(request_demand(hosts, node, group));
        }
    }
    join_all(calls).await.into_iter().flatten().collect()
}

async fn request_demand(hosts: &Arc<impl HostView>, node: NodeId, group: SiteId) -> Option<(NodeId, Demand)> {
    let term = hosts.assigning_term()?;
    if node == term.me().node {
        return Some((node, hosts.take_demand(group)));
    }
    let demand = term.call(node, &NodeRequest::Hosts(HostRequest::Demand(group))).await.ok()?;
    Some((node, demand))
}

/// Adds the nodes that are saturated now. If this node is one, it remembers that for the group's next host.
fn to_reports(hosts: &impl HostView, demands: Vec<(NodeId, Demand)>, saturation: &mut Saturation) -> Vec<Report> {
    let counters = demands.iter().filter_map(|(node, demand)| Some((*node, demand.cpu.clone()?)));
    let saturated = saturation.step(counters.collect());
    if hosts.assigning_term().is_some_and(|term| saturated.contains(&term.me().node)) {
        hosts.record_saturation();
    }
    let report = |(node, demand): (NodeId, Demand)| {
        let saturated_ago = if saturated.contains(&node) { Some(Duration::ZERO) } else { demand.saturated_ago };
        Report { node, requests: demand.requests, saturated_ago }
    };
    demands.into_iter().map(report).collect()
}

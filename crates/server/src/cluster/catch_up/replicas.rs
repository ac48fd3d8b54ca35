//! Waits until a node's replicas outside replica groups have the writes that they missed.
//!
//! Invariant: the node waits only for a replica that has a reachable source. Any other may need an operator.

use std::collections::BTreeMap;

use atoll_model::leaderless::{Clock, ReplicaRole};
use atoll_model::{Fragment, FragmentId, NodeId, SiteId};
use atoll_node::Node;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::leaderless::LeaderlessReplicaInfo;

/// Finds the replicas on one node that are behind.
#[derive(Default)]
pub(super) struct ReplicaTracker {
    /// The position of each remote leaderless replica when it was first seen. Later writes do not prolong the wait.
    targets: BTreeMap<(FragmentId, SiteId), Clock>,
}

impl ReplicaTracker {
    /// Returns the name of a fragment whose replica on `me` is behind.
    pub(super) async fn find_lagging(&mut self, node: &Node, me: NodeId) -> Option<String> {
        let mut leaderless = BTreeMap::<FragmentId, Vec<LeaderlessReplicaInfo>>::new();
        for replica in node.views().leaderless_replicas().await {
            // Only a replica that has responded has counts.
            if replica.counts.is_some() && replica.progress.role != ReplicaRole::StandIn {
                leaderless.entry(replica.fragment).or_default().push(replica);
            }
        }
        let catalog = node.catalog();
        let sites = node.sites();
        let is_local = |id: SiteId| catalog.sites().get(&id).is_some_and(|site| site.node() == Some(me));
        let is_stale = |fragment: &Fragment| {
            let mut pending = fragment.stale_replicas.iter().chain(&fragment.joining);
            pending.any(|(site, replica)| is_local(*site) && replica.replaces.is_none())
                && !fragment.lost
                && fragment.replicas.iter().any(|site| !sites.is_down(*site))
        };
        let mut lagging = None;
        for fragment in catalog.tables().values().flat_map(|table| &table.fragments) {
            let replicas = leaderless.get(&fragment.id).into_iter().flatten();
            let (local, remote): (Vec<_>, Vec<_>) = replicas.partition(|replica| is_local(replica.site));
            let lacks_writes = local.iter().any(|local| remote.iter().any(|source| self.is_behind(local, source)));
            if lacks_writes || is_stale(fragment) {
                lagging = Some(fragment.name.clone());
            }
        }
        lagging
    }

    fn is_behind(&mut self, local: &LeaderlessReplicaInfo, source: &LeaderlessReplicaInfo) -> bool {
        let position = &source.progress.clock;
        let key = (source.fragment, source.site);
        // The source's position moves back if it loses its data.
        let target = self.targets.entry(key).or_insert_with(|| position.clone()).meet(position);
        source.progress.role != ReplicaRole::Invalid
            && (local.progress.role == ReplicaRole::Invalid || !local.progress.clock.covers(&target))
    }
}

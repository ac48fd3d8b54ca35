//! Compares the replicas that fragments have with those that they should have, for views and metrics.
//!
//! Invariant: a replica whose state is unknown does not count as available.

use crate::cluster::{Cluster, NodeInfo};
use crate::group::GroupInfo;
use atoll_model::{Catalog, Fragment, Site, SiteId};
use std::collections::BTreeMap;

/// The numbers of a fragment's replicas. Each member of a replica group counts as one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCount {
    /// The replicas that are reachable and up to date.
    pub available: usize,
    /// The replicas that the fragment should have.
    pub desired: usize,
    /// The sites whose replicas are down, stale or being built.
    pub unavailable_sites: Vec<String>,
}

/// The state of the replicas on each site at one point in time.
#[derive(Debug)]
pub struct ReplicaHealth<'a> {
    catalog: &'a Catalog,
    sites: BTreeMap<SiteId, ReplicaCount>,
}

impl<'a> ReplicaHealth<'a> {
    /// Combines the status of the replica groups with what this node knows about the other sites.
    pub fn new(cluster: &dyn Cluster, catalog: &'a Catalog, groups: &[GroupInfo]) -> Self {
        let nodes = cluster.nodes();
        let sites = cluster.sites();
        let is_up = |site: &Site| match nodes.iter().find(|info| Some(info.node) == site.node()) {
            Some(info) => info.state == NodeInfo::ALIVE,
            None => !sites.is_down(site.id),
        };
        let count = |site: &Site| match site.group() {
            Some(options) => count_members(catalog, site.id, options.members, groups),
            None if is_up(site) => ReplicaCount { available: 1, desired: 1, unavailable_sites: vec![] },
            None => ReplicaCount { available: 0, desired: 1, unavailable_sites: vec![site.name.clone()] },
        };
        ReplicaHealth { catalog, sites: catalog.sites().values().map(|site| (site.id, count(site))).collect() }
    }

    /// Returns the numbers of a fragment's replicas if it is under-replicated.
    pub fn shortfall(&self, fragment: &Fragment) -> Option<ReplicaCount> {
        let mut total = ReplicaCount::default();
        let pending = fragment.joining.iter().chain(&fragment.stale_replicas);
        let additional = pending.filter(|(_, replica)| replica.replaces.is_none()).map(|(site, _)| site);
        for site in fragment.replicas.iter().chain(additional) {
            let Some(count) = self.sites.get(site) else { continue };
            total.desired += count.desired;
            if fragment.replicas.contains(site) && !fragment.lost {
                total.available += count.available;
                total.unavailable_sites.extend_from_slice(&count.unavailable_sites);
            } else {
                total.unavailable_sites.push(self.catalog.sites().name_of(*site));
            }
        }
        (total.available < total.desired).then_some(total)
    }
}

fn count_members(catalog: &Catalog, group: SiteId, mut members: Vec<String>, groups: &[GroupInfo]) -> ReplicaCount {
    let reported = groups.iter().filter(|info| info.site == group).flat_map(|info| &info.members);
    // A member that is leaving counts until its replacement is built.
    let voters: Vec<&String> =
        reported.filter(|member| member.role.votes() && !member.is_stuck()).map(|member| &member.name).collect();
    let desired = if catalog.sites().is_default_group(group) {
        catalog.cluster_settings().default_replicas as usize
    } else {
        members.len()
    };
    members.retain(|name| !voters.contains(&name));
    ReplicaCount { available: voters.len(), desired, unavailable_sites: members }
}

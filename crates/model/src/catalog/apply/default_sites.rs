//! Chooses default sites for a table that does not specify any.
//!
//! Invariant: the replicas of a fragment are on different nodes whenever there are enough nodes, because the sites of
//! one node share a disk and fail together.

use crate::catalog::{Catalog, LeaderlessOptions, Table, Topology};
use crate::{SiteEngine, SiteId};
use std::collections::BTreeSet;

impl Catalog {
    /// Filters `sites` down to the first site of each cluster node, plus all sites that no cluster node hosts.
    pub fn one_site_per_node(&self, mut sites: Vec<SiteId>) -> Vec<SiteId> {
        let mut nodes = BTreeSet::new();
        sites.retain(|id| self.sites.get(id).and_then(|site| site.node()).is_none_or(|node| nodes.insert(node)));
        sites
    }

    pub(super) fn embedded_sites(&self) -> Vec<SiteId> {
        self.sites.values().filter(|site| site.engine == SiteEngine::Embedded).map(|site| site.id).collect()
    }

    /// Returns the default sites for fragments that have `replicas` replicas each.
    pub(super) fn default_sites(&self, replicas: u32) -> Vec<SiteId> {
        let per_node = self.one_site_per_node(self.embedded_sites());
        if replicas > 1 && per_node.len() >= replicas as usize { per_node } else { self.embedded_sites() }
    }

    /// Returns the default sites for a table that has one fragment and no explicit replica count.
    pub(super) fn default_sites_for_unfragmented(&self, table: &Table) -> Vec<SiteId> {
        match table.leaderless() {
            // Explicit replication edges may name any site, so use all embedded sites.
            Some(LeaderlessOptions { topology: Topology::Edges(_), .. }) => self.embedded_sites(),
            Some(options) => self.default_sites(options.write_quorum.max(options.read_quorum).max(2)),
            None => self.default_sites(2),
        }
    }
}

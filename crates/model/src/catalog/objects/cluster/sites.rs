//! The collections of sites and services.
//!
//! Invariant: a fragment's default sites are on different nodes whenever there are enough nodes, because the sites of
//! one node share a disk and fail together.

use crate::{
    Error, ErrorKind, Fragment, GroupOptions, LeaderlessOptions, NodeId, Result, Site, SiteEngine, SiteId, Table,
    Topology, names_in_option,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The name of the site that is created in a new data directory.
pub const DEFAULT_SITE: &str = "main";

collection! {
    /// The sites that store rows, including replica groups.
    Sites(BTreeMap<SiteId, Arc<Site>>)
}

impl Sites {
    /// Looks up a site by name.
    pub fn named(&self, name: &str) -> Option<&Arc<Site>> {
        self.values().find(|s| s.name == name)
    }

    /// Returns the name of a site, or its ID if the site does not exist.
    pub fn name_of(&self, site: SiteId) -> String {
        self.get(&site).map_or_else(|| site.to_string(), |s| s.name.clone())
    }

    /// Returns true if `site` is a replica group.
    pub fn is_group(&self, site: SiteId) -> bool {
        self.get(&site).is_some_and(|site| site.engine == SiteEngine::Quorum)
    }

    /// Returns true if `site` is an embedded site, or a group of embedded sites.
    pub fn is_stored_embedded(&self, site: SiteId) -> bool {
        self.get(&site).is_some_and(|site| {
            site.default_for().is_some() || self.first_member(site).unwrap_or(site).engine == SiteEngine::Embedded
        })
    }

    /// Returns the preferred leader of a group, or `None` for any other site.
    fn first_member(&self, group: &Site) -> Option<&Site> {
        let members = group.options.get(GroupOptions::MEMBERS).filter(|_| group.engine == SiteEngine::Quorum)?;
        self.named(names_in_option(members, ",").first()?).map(|member| &**member)
    }

    /// Returns all replica groups.
    pub fn groups(&self) -> impl Iterator<Item = &Site> {
        self.values().map(|site| &**site).filter(|site| site.engine == SiteEngine::Quorum)
    }

    /// Returns the sites that physically store the data allocated to `site`: the members in order for a group,
    /// otherwise `site` itself.
    pub fn storage_sites(&self, site: SiteId) -> Vec<SiteId> {
        match self.get(&site).and_then(|site| site.group()) {
            Some(group) => group.members.iter().filter_map(|name| Some(self.named(name)?.id)).collect(),
            None => vec![site],
        }
    }

    /// Returns true if no external database stores rows of a table, not even as a member of a group.
    pub fn has_only_embedded_replicas(&self, table: &Table) -> bool {
        let mut sites = table.fragments.iter().flat_map(|fragment| self.storage_sites_of(fragment));
        sites.all(|site| self.get(&site).is_some_and(|site| site.engine == SiteEngine::Embedded))
    }

    /// Returns the sites that physically store a fragment, those of the serving replicas first.
    pub(crate) fn storage_sites_of(&self, fragment: &Fragment) -> Vec<SiteId> {
        fragment.all_replicas().flat_map(|site| self.storage_sites(site)).collect()
    }

    /// Returns the ordinary default groups, which belong to no region.
    pub fn default_groups(&self) -> impl Iterator<Item = &Site> {
        self.groups().filter(|group| group.default_for().is_some() && group.region().is_none())
    }

    /// Returns the ordinary default group of a node.
    pub fn default_group_of(&self, node: NodeId) -> Option<&Site> {
        self.default_groups().find(|group| group.default_for() == Some(node))
    }

    /// Returns true if `site` is a default group, whether ordinary or regional.
    pub fn is_default_group(&self, site: SiteId) -> bool {
        self.get(&site).is_some_and(|site| site.default_for().is_some())
    }

    /// Returns the site to whose node a client should send statements for the rows on `site`. For a default group, that
    /// is its preferred leader.
    pub fn preferred_site(&self, site: SiteId) -> SiteId {
        let group = self.get(&site).filter(|group| group.default_for().is_some());
        group.and_then(|group| self.first_member(group)).map_or(site, |member| member.id)
    }

    /// Checks that a default group is the only one of its node and locality, and that its members are sites of cluster nodes.
    pub(crate) fn check_default_group(&self, group: &Site, members: &[&Site]) -> Result<()> {
        let Some(node) = group.default_for() else { return Ok(()) };
        let is_rival = |other: &&Site| other.default_for() == Some(node) && other.locality() == group.locality();
        if let Some(other) = self.groups().filter(|other| other.id != group.id).find(is_rival) {
            let message = format!("node {node} already has default replica group \"{}\"", other.name);
            return Err(Error::new(ErrorKind::DuplicateObject, message));
        }
        let Some(member) = members.iter().find(|member| member.node().is_none()) else { return Ok(()) };
        let message = format!("site \"{}\" cannot be a member of a default replica group", member.name);
        Err(Error::new(ErrorKind::InvalidParameterValue, message)
            .detail("The members must be embedded sites of cluster nodes."))
    }

    /// Returns the number of fragments of a spread table, or `None` outside a cluster. It is large enough that nodes
    /// that join later can take over some of the fragments.
    pub fn spread_fragment_count(&self) -> Option<u32> {
        let node_sites = self.values().filter(|site| site.node().is_some()).count();
        (node_sites > 0).then(|| (node_sites * 4).clamp(12, 1024) as u32)
    }

    /// Filters `sites` down to the first site of each cluster node, plus all sites that no cluster node hosts.
    pub fn one_site_per_node(&self, mut sites: Vec<SiteId>) -> Vec<SiteId> {
        let mut nodes = BTreeSet::new();
        sites.retain(|id| self.get(id).and_then(|site| site.node()).is_none_or(|node| nodes.insert(node)));
        sites
    }

    pub(crate) fn embedded(&self) -> Vec<SiteId> {
        self.values().filter(|site| site.engine == SiteEngine::Embedded).map(|site| site.id).collect()
    }

    /// Returns the default sites for fragments that have `replicas` replicas each.
    pub(crate) fn default_sites(&self, replicas: u32) -> Vec<SiteId> {
        let per_node = self.one_site_per_node(self.embedded());
        if replicas > 1 && per_node.len() >= replicas as usize { per_node } else { self.embedded() }
    }

    /// Returns the default sites for a table that has one fragment and no explicit replica count.
    pub(crate) fn default_sites_for_unfragmented(&self, table: &Table) -> Vec<SiteId> {
        match table.leaderless() {
            // Explicit replication edges may name any site, so use all embedded sites.
            Some(LeaderlessOptions { topology: Topology::Edges(_), .. }) => self.embedded(),
            Some(options) => self.default_sites(options.write_quorum.max(options.read_quorum).max(2)),
            None => self.default_sites(2),
        }
    }

    /// Checks that a site is not a member of any replica group, so that it can be dropped.
    pub(crate) fn check_not_group_member(&self, name: &str) -> Result<()> {
        let has_member = |group: &&Site| group.group().is_some_and(|options| options.members.iter().any(|m| m == name));
        let Some(group) = self.groups().find(has_member) else { return Ok(()) };
        Err(Error::new(
            ErrorKind::DependentObjects,
            format!("cannot drop site \"{name}\" because it is a member of replica group \"{}\"", group.name),
        )
        .hint(format!("Use ALTER SITE {} OPTIONS (SET members '…') to replace the member.", group.name)))
    }
}

collection! {
    /// Object stores, message brokers and cache servers, by name.
    Services(BTreeMap<String, Arc<Site>>)
}

impl Services {
    /// Looks up a service by name.
    pub fn named(&self, name: &str) -> Option<&Site> {
        self.get(name).map(|site| &**site)
    }

    /// Returns the site that stores [blobs](crate::BLOBS_TABLE), if any.
    pub fn object_store(&self) -> Option<&Site> {
        self.of_engine(SiteEngine::S3)
    }

    /// Returns the first service with the given engine. A catalog can have several Kafka services, but at most one of
    /// each other engine.
    pub fn of_engine(&self, engine: SiteEngine) -> Option<&Site> {
        self.values().map(|site| &**site).find(|site| site.engine == engine)
    }
}

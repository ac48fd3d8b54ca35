//! *Default groups*: the replica groups that store *default tables*, which were created without placement options.
//!
//! Each node has one default group, which it prefers to lead. A fragment of a default table has that group as its only
//! replica, so it gains and loses physical replicas when the group's members change.
//!
//! Invariant: while the default replication is `quorum`, a table without placement options is placed on default groups
//! or rejected. It never falls back to embedded sites.

use super::{
    Catalog, CatalogCommand, ClusterSettings, DefaultReplication, GroupOptions, NewFragmentation, NewTable,
    Replication, Site, SiteEngine, Table, choose_name,
};
use crate::{Error, ErrorKind, NodeId, Result, SiteId};

impl Site {
    /// Returns the node whose default group this is.
    pub fn default_for(&self) -> Option<NodeId> {
        let node = self.options.get(GroupOptions::DEFAULT_FOR).filter(|_| self.engine == SiteEngine::Quorum)?;
        node.parse().ok().map(NodeId)
    }
}

impl Catalog {
    /// Returns all default groups.
    pub fn default_groups(&self) -> impl Iterator<Item = &Site> {
        self.groups().filter(|group| group.default_for().is_some())
    }

    /// Returns the default group of a node.
    pub fn default_group_of(&self, node: NodeId) -> Option<&Site> {
        self.groups().find(|group| group.default_for() == Some(node))
    }

    /// Returns true if `site` is a default group.
    pub fn is_default_group(&self, site: SiteId) -> bool {
        self.sites.get(&site).is_some_and(|site| site.default_for().is_some())
    }

    /// Returns true if the table, or the root of its co-located tables, is a default table.
    pub fn is_default_table(&self, table: &Table) -> bool {
        let root = self.tables.get(&table.id).map_or(table.id, |table| self.root_of(table).id);
        self.allocations.get(&root).is_some_and(|allocation| allocation.on_default_groups)
    }

    /// Returns true if `new` will be a default table: it has no placement options, or asks for exactly the default.
    pub fn places_on_default_groups(&self, new: &NewTable) -> bool {
        let default_replicas = self.cluster_settings.default_replicas;
        let accepts_default = match new.replication {
            Replication::All => !new.has_explicit_replication && new.replicas == 1,
            // A quorum table has `replicas == 1` if the option is omitted.
            Replication::Quorum => {
                [1, default_replicas].contains(&new.replicas)
                    && self.default_groups().count() >= default_replicas as usize
            }
            Replication::Leaderless(_) => false,
        };
        self.cluster_settings.default_replication == DefaultReplication::Quorum
            && accepts_default
            && new.group.is_empty()
            && new.sites.is_empty()
            && !matches!(new.fragmentation, NewFragmentation::Replicated | NewFragmentation::Derived { .. })
            && !self.is_temporary(new.name.schema())
    }

    /// Returns the site to whose node a client should send statements for the rows on `site`. For a default group, that
    /// is its preferred leader.
    pub fn preferred_site(&self, site: SiteId) -> SiteId {
        let group = self.sites.get(&site).filter(|group| group.default_for().is_some());
        group.and_then(|group| self.first_member(group)).map_or(site, |member| member.id)
    }

    /// Returns the command that creates a node's default group.
    pub fn create_default_group(&self, node: NodeId, members: &[SiteId]) -> CatalogCommand {
        let names: Vec<String> = members.iter().map(|member| self.site_name(*member)).collect();
        let options = [
            (GroupOptions::MEMBERS.to_owned(), GroupOptions::format_members(names.iter().map(String::as_str))),
            (GroupOptions::DEFAULT_FOR.to_owned(), node.to_string()),
        ];
        let is_taken = |name: &str| self.site(name).is_some() || self.service(name).is_some();
        let plain_name = format!("default_{node}");
        let name = if is_taken(&plain_name) { choose_name(&plain_name, "", "group", is_taken) } else { plain_name };
        CatalogCommand::CreateSite { name, engine: SiteEngine::Quorum, options: options.into() }
    }

    /// Returns this catalog with the settings of a new cluster and its founder's default group, so that even the first
    /// table is a default table.
    ///
    /// # Errors
    /// `ProgramLimit` if there are too many sites.
    pub fn replicated_by_default(mut self, founder: NodeId) -> Result<Catalog> {
        self.cluster_settings =
            ClusterSettings { snapshots: self.cluster_settings.snapshots, ..ClusterSettings::NEW_CLUSTER };
        self.format = self.written_format();
        let own_site = self.sites.values().find(|site| site.node() == Some(founder)).map(|site| site.id);
        match own_site {
            Some(site) => self.apply(&self.create_default_group(founder, &[site])),
            None => Ok(self),
        }
    }

    /// Returns true if each of `nodes` that needs a default group has one, with as many members as `nodes` allow.
    pub fn default_groups_are_complete(&self, nodes: &[NodeId]) -> bool {
        let settings = &self.cluster_settings;
        let nodes: Vec<NodeId> = nodes.iter().copied().filter(|node| !settings.drained_nodes.contains(node)).collect();
        let size = nodes.len().min(settings.default_replicas as usize);
        let is_complete = |group: &Site| self.storage_sites(group.id).len() >= size;
        settings.default_replication == DefaultReplication::None
            || nodes.iter().all(|node| self.default_group_of(*node).is_some_and(is_complete))
    }

    /// Returns the default groups that receive new fragments, in the order of their nodes. The groups of drained and
    /// replaced nodes are used only if no other is left.
    pub(super) fn groups_for_new_fragments(&self) -> Result<Vec<SiteId>> {
        let has_own_member = |group: &&Site| {
            let node = group.default_for().filter(|node| !self.cluster_settings.drained_nodes.contains(node));
            node.is_some() && self.storage_sites(group.id).iter().any(|member| self.sites[member].node() == node)
        };
        let (preferred, others): (Vec<&Site>, Vec<&Site>) = self.default_groups().partition(has_own_member);
        let mut groups = if preferred.is_empty() { others } else { preferred };
        if groups.is_empty() {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "there is no default replica group")
                .detail("The coordinator of a cluster creates these groups while default_replication is 'quorum'.")
                .hint("Check atoll.cluster_settings and retry, or specify sites using WITH (sites = '…')."));
        }
        groups.sort_by_key(|group| group.default_for());
        Ok(groups.into_iter().map(|group| group.id).collect())
    }

    /// Checks that a default group is the only one of its node, and that its members are sites of cluster nodes.
    pub(super) fn check_default_group(&self, group: &Site, members: &[&Site]) -> Result<()> {
        let Some(node) = group.default_for() else { return Ok(()) };
        if let Some(other) = self.groups().find(|other| other.id != group.id && other.default_for() == Some(node)) {
            let message = format!("node {node} already has default replica group \"{}\"", other.name);
            return Err(Error::new(ErrorKind::DuplicateObject, message));
        }
        let Some(member) = members.iter().find(|member| member.node().is_none()) else { return Ok(()) };
        let message = format!("site \"{}\" cannot be a member of a default replica group", member.name);
        Err(Error::new(ErrorKind::InvalidParameterValue, message)
            .detail("The members must be embedded sites of cluster nodes."))
    }
}

//! Reads the state of the default groups, and applies the steps that [`GroupPlanner`] chooses for them.
//!
//! Invariant: a step is committed only if the sites and settings for which it was planned are still current.

use super::group_plan::{GroupPlanner, GroupPolicy, GroupState, GroupStep, Groups};
use super::topology::{Liveness, Topology};
use super::{Allocator, change_catalog, embedded_sites_of, node_of, set_members};
use crate::metadata::persist::Purge;
use crate::shared::context::NodeContext;
use crate::sites::groups::Roster;
use crate::snapshots::layouts;
use atoll_model::{Catalog, CatalogCommand, DefaultReplication, NodeId, Result, Site, SiteId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The nodes and their default groups at one point in time.
pub(super) struct ClusterSnapshot {
    pub(super) catalog: Arc<Catalog>,
    pub(super) topology: Topology,
    pub(super) groups: Groups,
    /// True if data also moves to even out the load.
    pub(super) balances: bool,
}

impl ClusterSnapshot {
    pub(super) async fn take(allocator: &Allocator, balances: bool) -> Result<ClusterSnapshot> {
        let catalog = allocator.node.catalog.latest();
        let mut groups = Groups::new();
        let home = allocator.node.home.branch().await?;
        for group in catalog.sites().groups() {
            let Some(owner) = group.default_for() else { continue };
            let to_node = |site: SiteId| node_of(&catalog, site);
            let voters = Roster::read(&*home, group.id)?.into_iter().flat_map(|roster| roster.quorum_config.members);
            let members = catalog.sites().storage_sites(group.id).into_iter().filter_map(to_node).collect();
            groups.insert(owner, GroupState { members, voters: voters.filter_map(to_node).collect() });
        }
        home.rollback();
        Ok(ClusterSnapshot { topology: allocator.topology(&catalog), catalog, groups, balances })
    }

    pub(super) fn planner(&self) -> GroupPlanner<'_> {
        let settings = self.catalog.cluster_settings();
        let policy = GroupPolicy {
            creates_groups: settings.default_replication == DefaultReplication::Quorum,
            replicas: settings.default_replicas as usize,
            max_repairs: settings.max_concurrent_repairs as usize,
            improves: self.balances,
        };
        GroupPlanner::new(&self.topology, &self.groups, policy).led_from(settings.primary_region.as_deref())
    }

    /// Applies the first of the planned steps that succeeds. Returns false if there are none.
    ///
    /// # Errors
    /// The last error, if all steps fail.
    pub(super) async fn change_members(&self, node: &Arc<NodeContext>) -> Result<bool> {
        let steps = self.planner().steps();
        let mut outcome = Ok(false);
        for step in steps {
            match self.commit(node, self.command(&step)).await {
                Ok(is_applied) => {
                    if is_applied {
                        let nodes: Vec<u16> = step.members.iter().map(|member| member.0).collect();
                        tracing::info!(owner = %step.owner, ?nodes, "chose the members of a default replica group");
                    }
                    return Ok(true);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Returns true if a node's group is to be emptied and dropped, because the node was removed or replaced.
    pub(super) fn is_retiring(&self, owner: NodeId) -> bool {
        let is_replaced = self.balances && self.topology.liveness(owner) == Liveness::Lost;
        let has_left = |group: &GroupState| !group.is_changing() && !group.members.contains(&owner);
        self.groups.get(&owner).is_some_and(has_left)
            && (is_replaced || embedded_sites_of(&self.catalog, owner).next().is_none())
    }

    /// Returns the groups that may receive fragments, by owner.
    pub(super) fn target_groups(&self) -> BTreeMap<NodeId, SiteId> {
        let target = |site: &Site| {
            let owner = site.default_for()?;
            let group =
                self.groups.get(&owner).filter(|group| !group.is_changing() && group.members.contains(&owner))?;
            group.members.iter().all(|node| self.topology.is_eligible(*node)).then_some((owner, site.id))
        };
        self.catalog.sites().groups().filter_map(target).collect()
    }

    /// Drops a retiring group that no table or transaction uses any more, if there is one.
    pub(super) async fn drop_retired_group(&self, node: &Arc<NodeContext>) -> Result<()> {
        let Some((group, name)) = self.retired_group() else { return Ok(()) };
        let dropped: Vec<Purge> =
            node.catalog.purges.lock().iter().map(|pending| pending.purge).filter(|(site, _)| *site == group).collect();
        if !dropped.is_empty() {
            let _lock = node.catalog.lock().await?;
            return layouts::release(node, dropped).await;
        }
        if self.commit(node, CatalogCommand::DropSite { name: name.clone() }).await? {
            tracing::info!(group = name, "dropped the default replica group of a node that is gone");
        }
        Ok(())
    }

    fn retired_group(&self) -> Option<(SiteId, String)> {
        let catalog = &self.catalog;
        let is_used = |group: SiteId| {
            let mut fragments = catalog.tables().values().flat_map(|t| t.fragments.iter().chain(t.target_fragments()));
            fragments.any(|fragment| fragment.all_replicas().any(|site| site == group))
                || catalog.allocations().values().any(|allocation| allocation.sites.contains(&group))
        };
        let owners = self.groups.keys().filter(|owner| self.is_retiring(**owner));
        let retired =
            owners.filter_map(|owner| catalog.sites().default_group_of(*owner)).find(|group| !is_used(group.id));
        retired.map(|group| (group.id, group.name.clone()))
    }

    fn command(&self, step: &GroupStep) -> CatalogCommand {
        let catalog = &*self.catalog;
        let group = self.catalog.sites().default_group_of(step.owner);
        let current = group.map_or_else(Vec::new, |group| catalog.sites().storage_sites(group.id));
        let site_on = |node: &NodeId| {
            let member = current.iter().copied().find(|site| node_of(catalog, *site) == Some(*node));
            member.or_else(|| self.topology.nodes.get(node).map(|state| state.site))
        };
        let members: Vec<SiteId> = step.members.iter().filter_map(site_on).collect();
        match group {
            Some(group) => set_members(catalog, group.id, &members),
            None => catalog.placement().create_default_group(step.owner, &members),
        }
    }

    /// Commits a command. Returns false instead if the snapshot is outdated.
    async fn commit(&self, node: &Arc<NodeContext>, command: CatalogCommand) -> Result<bool> {
        let mut is_current = false;
        change_catalog(node, |latest| {
            is_current =
                latest.sites() == self.catalog.sites() && latest.cluster_settings() == self.catalog.cluster_settings();
            Ok(Vec::from_iter(is_current.then_some(command)))
        })
        .await?;
        Ok(is_current)
    }
}

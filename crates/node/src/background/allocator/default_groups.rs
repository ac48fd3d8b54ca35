//! Reads the state of the default groups, and applies the steps that [`GroupPlanner`] chooses for them. The
//! ordinary groups, and those of each [`Locality`], are planned separately. No fragment moves between these sets.
//!
//! Invariant: a step is committed only if the sites and settings for which it was planned are still current.

use super::group_plan::{GroupPlanner, GroupPolicy, GroupState, GroupStep, Groups};
use super::move_plan::Trigger;
use super::topology::{Liveness, Topology};
use super::{Allocator, change_catalog, embedded_sites_of, node_of, set_members};
use crate::metadata::persist::Purge;
use crate::shared::context::NodeContext;
use crate::sites::groups::Roster;
use crate::snapshots::layouts;
use atoll_model::{Catalog, CatalogCommand, DefaultReplication, Locality, NodeId, Result, Site, SiteId, Survival};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The nodes and the default groups of one locality, at one point in time.
pub(super) struct ClusterSnapshot {
    pub(super) catalog: Arc<Catalog>,
    /// `None` for the ordinary default groups.
    pub(super) locality: Option<Locality>,
    /// If the groups are confined to a region, all other nodes count as drained.
    pub(super) topology: Topology,
    pub(super) groups: Groups,
    /// True if data also moves to even out the load.
    pub(super) balances: bool,
    /// The number of groups in other localities that are building members.
    other_changes: usize,
}

/// The snapshots of all localities.
pub(super) struct Snapshots {
    pub(super) ordinary: ClusterSnapshot,
    regional: Vec<ClusterSnapshot>,
}

impl Snapshots {
    pub(super) async fn take(allocator: &Allocator, balances: bool) -> Result<Snapshots> {
        let catalog = allocator.node.catalog.latest();
        let mut by_locality: BTreeMap<Option<Locality>, Groups> = BTreeMap::new();
        let home = allocator.node.home.branch().await?;
        for group in catalog.sites().groups() {
            let Some(owner) = group.default_for() else { continue };
            let to_node = |site: SiteId| node_of(&catalog, site);
            let voters = Roster::read(&*home, group.id)?.into_iter().flat_map(|roster| roster.quorum_config.members);
            let members = catalog.sites().storage_sites(group.id).into_iter().filter_map(to_node).collect();
            let state = GroupState { members, voters: voters.filter_map(to_node).collect() };
            by_locality.entry(group.locality()).or_default().insert(owner, state);
        }
        home.rollback();
        let topology = allocator.topology(&catalog);
        for region in topology.eligible_nodes().filter_map(|node| topology.region_of(node)) {
            by_locality.entry(Some(Locality::new(region, Survival::Zone))).or_default();
        }
        let snapshot = |(locality, groups): (Option<Locality>, Groups)| {
            let mut topology = topology.clone();
            if let Some(Locality { region, survive: Survival::Zone }) = &locality {
                topology.nodes.values_mut().for_each(|state| state.is_drained |= state.region.as_ref() != Some(region));
            }
            ClusterSnapshot { catalog: catalog.clone(), locality, topology, groups, balances, other_changes: 0 }
        };
        let ordinary = snapshot((None, by_locality.remove(&None).unwrap_or_default()));
        let mut snapshots = Snapshots { ordinary, regional: by_locality.into_iter().map(snapshot).collect() };
        let total = snapshots.running_changes();
        for own in snapshots.iter_mut() {
            own.other_changes = total - own.planner().running_changes();
        }
        Ok(snapshots)
    }

    /// Returns the regional snapshots first. A node is ready once it has its ordinary group, and by then its region
    /// should exist.
    pub(super) fn iter(&self) -> impl Iterator<Item = &ClusterSnapshot> {
        self.regional.iter().chain([&self.ordinary])
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ClusterSnapshot> {
        self.regional.iter_mut().chain([&mut self.ordinary])
    }

    pub(super) fn running_changes(&self) -> usize {
        self.iter().map(|own| own.planner().running_changes()).sum()
    }

    /// Returns a group that is building members.
    pub(super) fn changing_group(&self) -> Option<SiteId> {
        self.iter().find_map(|own| Some(own.group_of(own.planner().changing_owners().next()?)?.id))
    }

    /// Calls [`ClusterSnapshot::change_members`] until one locality has changed.
    ///
    /// # Errors
    /// The last error, if none has.
    pub(super) async fn change_members(&self, node: &Arc<NodeContext>) -> Result<bool> {
        let mut outcome = Ok(false);
        let all: Vec<&ClusterSnapshot> = self.iter().collect();
        for snapshot in all {
            match snapshot.change_members(node).await {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Drops a retiring group that no table or transaction uses any more, if there is one.
    pub(super) async fn drop_retired_group(&self, node: &Arc<NodeContext>) -> Result<()> {
        let snapshot = self.iter().find(|own| own.retired_group().is_some());
        snapshot.unwrap_or(&self.ordinary).drop_retired_group(node).await
    }
}

impl ClusterSnapshot {
    pub(super) fn planner(&self) -> GroupPlanner<'_> {
        let settings = self.catalog.cluster_settings();
        let policy = GroupPolicy {
            creates_groups: settings.default_replication == DefaultReplication::Quorum,
            replicas: settings.default_replicas as usize,
            max_repairs: (settings.max_concurrent_repairs as usize).saturating_sub(self.other_changes),
            improves: self.balances && self.other_changes == 0,
        };
        let planner = GroupPlanner::new(&self.topology, &self.groups, policy);
        match &self.locality {
            Some(locality) => planner.owned_by(&locality.region),
            None => planner.led_from(settings.primary_region.as_deref()),
        }
    }

    pub(super) fn group_of(&self, owner: NodeId) -> Option<&Site> {
        self.catalog.sites().group_of(owner, self.locality.as_ref())
    }

    /// Returns true if a group's owner now runs in another region than the group.
    fn has_left_region(&self, owner: NodeId) -> bool {
        let state = self.topology.nodes.get(&owner);
        self.locality.as_ref().zip(state).is_some_and(|(own, state)| state.region.as_ref() != Some(&own.region))
    }

    /// Applies the first of the planned steps that succeeds. Returns false if there are none.
    ///
    /// # Errors
    /// The last error, if all steps fail.
    async fn change_members(&self, node: &Arc<NodeContext>) -> Result<bool> {
        let steps = self.planner().steps();
        let mut outcome = Ok(false);
        for step in steps {
            match self.commit(node, self.command(&step)).await {
                Ok(is_applied) => {
                    if is_applied {
                        let nodes: Vec<u16> = step.members.iter().map(|member| member.0).collect();
                        let region = self.locality.as_ref().map(|own| own.region.as_str());
                        tracing::info!(owner = %step.owner, region, ?nodes, "chose the members of a default replica group");
                    }
                    return Ok(true);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Returns true if a node's group is to be emptied and dropped, because the node was removed or replaced, or has
    /// changed its region.
    pub(super) fn is_retiring(&self, owner: NodeId) -> bool {
        if self.has_left_region(owner) {
            return self.groups.get(&owner).is_some_and(|group| !group.is_changing());
        }
        let is_replaced = self.balances && self.topology.liveness(owner) == Liveness::Lost;
        let has_left = |group: &GroupState| !group.is_changing() && !group.members.contains(&owner);
        self.groups.get(&owner).is_some_and(has_left)
            && (is_replaced || embedded_sites_of(&self.catalog, owner).next().is_none())
    }

    /// Returns the groups that may receive fragments, by owner.
    pub(super) fn target_groups(&self) -> BTreeMap<NodeId, SiteId> {
        let target = |site: &Site| {
            let owner = site.default_for().filter(|owner| !self.has_left_region(*owner))?;
            let group =
                self.groups.get(&owner).filter(|group| !group.is_changing() && group.members.contains(&owner))?;
            group.members.iter().all(|node| self.topology.is_eligible(*node)).then_some((owner, site.id))
        };
        self.catalog.sites().groups_of(self.locality.as_ref()).into_iter().filter_map(target).collect()
    }

    async fn drop_retired_group(&self, node: &Arc<NodeContext>) -> Result<()> {
        let Some((group, name)) = self.retired_group() else { return Ok(()) };
        if super::unread_changes::exist(node, &[group]).await? {
            return Ok(());
        }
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
        let retired = owners.filter_map(|owner| self.group_of(*owner)).find(|group| !is_used(group.id));
        retired.map(|group| (group.id, group.name.clone()))
    }

    fn command(&self, step: &GroupStep) -> CatalogCommand {
        let catalog = &*self.catalog;
        let group = self.group_of(step.owner);
        let current = group.map_or_else(Vec::new, |group| catalog.sites().storage_sites(group.id));
        let site_on = |node: &NodeId| {
            let member = current.iter().copied().find(|site| node_of(catalog, *site) == Some(*node));
            member.or_else(|| self.topology.nodes.get(node).map(|state| state.site))
        };
        let members: Vec<SiteId> = step.members.iter().filter_map(site_on).collect();
        match group {
            Some(group) => set_members(catalog, group.id, &members),
            None => catalog.placement().create_group_in(self.locality.as_ref(), step.owner, &members),
        }
    }

    /// Commits a command. Returns false instead if the snapshot is outdated.
    async fn commit(&self, node: &Arc<NodeContext>, command: CatalogCommand) -> Result<bool> {
        let mut is_current = false;
        change_catalog(node, Trigger::Automatic, |latest| {
            is_current =
                latest.sites() == self.catalog.sites() && latest.cluster_settings() == self.catalog.cluster_settings();
            Ok(Vec::from_iter(is_current.then_some(command)))
        })
        .await?;
        Ok(is_current)
    }
}

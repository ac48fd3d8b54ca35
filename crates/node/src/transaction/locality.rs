//! Keeps a transaction within its replica groups and its region: chooses the copy of a global table, and the order in
//! which regions are searched.
//!
//! Invariant: these choices affect only the time. Every serving copy has the same rows, and its writers' locks.

use super::branches::Branches;
use crate::sites::lost_groups::has_lost_majority;
use crate::sites::route::{self, missing_fragment_error};
use atoll_model::{Error, ParticipantId, Result, SiteId, Table};
use atoll_ports::cluster::SiteInfo as _;
use atoll_ports::site::Replica;
use std::sync::Arc;

impl Branches<'_> {
    /// Returns the serving copy of a global table that costs least. `is_used` tells whether the statement needs a group
    /// anyway.
    fn nearest_copy(&self, table: &Table, is_used: impl Fn(SiteId) -> bool) -> Option<SiteId> {
        let copies = &table.fragments.first()?.replicas;
        if let Some(own) = self.branch_set.guest().map(|guest| guest.scope.site).filter(|own| copies.contains(own)) {
            return Some(own);
        }
        let sites = &self.node.sites;
        let regions = sites.regions();
        let catalog = self.catalog.definitions();
        let branches = self.branch_set.all();
        let cost = |group: &SiteId| {
            let is_near = sites.hosts.routed_node(*group).is_some_and(|host| regions.is_near(host));
            let has_branch = branches.iter().any(|(participant, _)| participant.0 == group.0);
            // The rest of the transaction is likely to use the groups of this region.
            let is_of_region = catalog.sites().region_of(*group) == regions.local();
            let is_hosted = sites.hosts.local(*group).is_some();
            [!is_used(*group), sites.is_down(*group), !is_near, !has_branch, !is_of_region, !is_hosted]
        };
        copies.iter().copied().min_by_key(cost)
    }

    /// Returns the copy of a global table that a statement reads, if possible in a group that it has announced.
    pub(super) fn copy_to_read(&self, table: &Table) -> Option<SiteId> {
        let announced = self.snapshot_state.snapshot_set.lock().planned_participants.clone();
        self.nearest_copy(table, |group| announced.contains(&ParticipantId(group.0)))
    }

    /// Returns the replica at which a foreign key locks its parent row. For a global table, it is in a group that votes
    /// on the commit anyway: one that the transaction has written to, or one of `pending`.
    pub(super) fn parent_replica(&self, parent: &Arc<Table>, position: usize, pending: &[SiteId]) -> Result<Replica> {
        if !parent.is_global() {
            return route::first_replica(parent, position);
        }
        let mut written = self.branch_set.all();
        written.retain(|(_, branch)| branch.has_writes());
        let votes = |group: SiteId| pending.contains(&group) || written.iter().any(|(own, _)| own.0 == group.0);
        let copy = self.nearest_copy(parent, votes).ok_or_else(|| missing_fragment_error(parent, position))?;
        route::replica(parent, position, copy)
    }

    /// Fails before a writer waits for a copy whose group has lost its majority, so that the copy is marked stale at once.
    pub(super) fn check_copies_reachable(&self, table: &Table) -> Result<()> {
        let catalog = self.catalog.definitions();
        let mut copies = table.fragments.iter().flat_map(|fragment| fragment.written_replicas());
        let Some(lost) = copies.find(|group| has_lost_majority(self.node.role.term.as_ref(), &catalog, *group)) else {
            return Ok(());
        };
        let error = Error::site_outage(&catalog.sites().name_of(lost), "has lost the majority of its members");
        self.detect_site_failure(lost, Err(error))
    }

    /// Returns true for a regional group that does not belong to this node's region.
    pub(super) fn is_in_other_region(&self, group: SiteId) -> bool {
        let regions = self.node.sites.regions();
        !regions.is_empty()
            && self.catalog.definitions().sites().region_of(group).is_some_and(|own| Some(own) != regions.local())
    }

    /// Moves the fragments of this node's region to the front, and otherwise keeps their order.
    pub(super) fn sort_local_first(&self, table: &Table, positions: &mut [usize]) {
        let regions = self.node.sites.regions();
        let Some(local) = regions.local() else { return };
        let catalog = self.catalog.definitions();
        positions.sort_by_key(|position| catalog.placement().region_of(&table.fragments[*position]) != Some(local));
    }
}

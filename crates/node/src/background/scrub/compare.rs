//! Compares the replicas on embedded sites, one fragment at a time.
//!
//! The first comparison of a fragment takes no lock, so that the scrub delays no DDL. DDL can then make healthy
//! replicas differ, so a second comparison confirms each difference while the table's definition is locked.

use super::vote::{Fault, find_faults};
use crate::rows::checked_digest;
use crate::shared::context::NodeContext;
use crate::sites::groups::{member_digests, not_hosted};
use crate::sites::route;
use crate::transaction::Txn;
use atoll_model::{Catalog, Fragment, FragmentId, RelationId, Result, SiteId, Table};
use atoll_ports::cluster::{CatalogAccess as _, TableLock, TableLocks as _};
use atoll_ports::digest::Digest;
use atoll_ports::scheduler;
use atoll_ports::site::{BranchOptions, Isolation};
use std::sync::Arc;
use tokio::time::Instant;

/// A confirmed fault in a fragment.
pub(super) struct Difference {
    pub(super) table: Arc<Table>,
    pub(super) position: usize,
    /// The group whose members differ, unless the replicas themselves do.
    pub(super) group: Option<SiteId>,
    pub(super) fault: Fault,
}

impl Difference {
    pub(super) fn fragment(&self) -> &Fragment {
        &self.table.fragments[self.position]
    }
}

/// Compares the members of a group that this node hosts.
pub(super) async fn members(node: &Arc<NodeContext>, group: SiteId) -> Result<Vec<Difference>> {
    compare_all(node, Some(group), &|_, table, fragment| {
        fragment.replicas == [group] || (table.is_global() && fragment.replicas.contains(&group))
    })
    .await
}

/// Compares the replicas of tables with `replication = 'all'`.
pub(super) async fn write_all_replicas(node: &Arc<NodeContext>) -> Result<Vec<Difference>> {
    compare_all(node, None, &|catalog, table, fragment| {
        let is_plain = |site: &SiteId| catalog.sites().is_stored_embedded(*site) && !catalog.sites().is_group(*site);
        table.leaderless().is_none() && fragment.replicas.len() > 1 && fragment.replicas.iter().all(is_plain)
    })
    .await
}

/// Chooses the fragments to compare.
type Selection<'a> = &'a (dyn Fn(&Catalog, &Table, &Fragment) -> bool + Sync);

async fn compare_all(
    node: &Arc<NodeContext>,
    group: Option<SiteId>,
    selection: Selection<'_>,
) -> Result<Vec<Difference>> {
    let mut differences = vec![];
    for (table, fragment) in select(&node.catalog.latest(), selection) {
        let started = Instant::now();
        let comparison = Comparison { node, group, selection, table, fragment };
        if !comparison.run(None).await.is_ok_and(|found| found.is_empty()) {
            differences.extend(comparison.run(Some(TableLock::Write)).await?);
        }
        // The sites pace the rest of a long comparison themselves.
        scheduler::pace(started.elapsed()).await;
    }
    Ok(differences)
}

fn select(catalog: &Catalog, selection: Selection<'_>) -> Vec<(RelationId, FragmentId)> {
    let mut selected = vec![];
    for table in catalog.tables().values() {
        let fragments = table.fragments.iter().filter(|fragment| selection(catalog, table, fragment));
        selected.extend(fragments.map(|fragment| (table.id, fragment.id)));
    }
    selected
}

/// The comparison of one fragment.
struct Comparison<'a> {
    node: &'a Arc<NodeContext>,
    group: Option<SiteId>,
    selection: Selection<'a>,
    table: RelationId,
    fragment: FragmentId,
}

impl Comparison<'_> {
    /// Returns nothing for a fragment that has been dropped or moved since it was selected.
    async fn run(&self, lock: Option<TableLock>) -> Result<Vec<Difference>> {
        let options =
            BranchOptions { isolation: Isolation::RepeatableRead, read_only: true, ..BranchOptions::default() };
        let txn = Txn::begin(self.node, options);
        let catalog = txn.catalog();
        let Some(table) = catalog.tables().get(&self.table) else { return Ok(vec![]) };
        let Some(position) = table.fragment_position(self.fragment) else { return Ok(vec![]) };
        let fragment = &table.fragments[position];
        if fragment.lost || !(self.selection)(&catalog, table, fragment) {
            return Ok(vec![]);
        }
        if let Some(lock) = lock {
            txn.lock_table(table, lock).await?;
        }
        let readings = match self.group {
            Some(group) => {
                let site = self.node.sites.hosts.local(group).ok_or_else(not_hosted)?;
                member_digests(&site, &route::replica(table, position, group)?).await?
            }
            None => replica_digests(&txn, table, position).await?,
        };
        let difference = |fault| Difference { table: table.clone(), position, group: self.group, fault };
        Ok(find_faults(&readings)?.into_iter().map(difference).collect())
    }
}

/// Reads the replicas of a fragment in one snapshot.
async fn replica_digests(txn: &Txn, table: &Arc<Table>, position: usize) -> Result<Vec<(SiteId, Result<Digest>)>> {
    let sites = &table.fragments[position].replicas;
    sites.iter().for_each(|site| txn.snapshots().announce(*site));
    let mut readings = vec![];
    for &site in sites {
        let branch = txn.snapshots().branch_for_read(site).await?;
        let replica = route::replica(table, position, site)?;
        readings.push((site, checked_digest(&*branch, &replica).await));
    }
    Ok(readings)
}

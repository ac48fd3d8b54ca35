//! Gives the tables with a region column their fragments in a new region, and removes a region with its last node.
//!
//! Invariants:
//! - The fragments of a region are dropped only if they are empty under the exclusive locks of their tables.
//! - A region stays closed only while a statement runs, and closing it drains no node that can store replicas.
//!   Test: `failed_removal_leaves_the_rest_of_the_region_in_service`.

use super::move_plan::Trigger;
use super::topology::Topology;
use super::{Allocator, POLL_INTERVAL, change_catalog, global_tables, node_of, unread_changes};
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragment, LayoutStep, Locality, NodeId, Replication, Result, Site,
    Table, Tag, probes,
};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _, TableLock, TableLocks as _};
use atoll_ports::site::BranchOptions;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time for which the removal of a region waits for a table's lock, or for global tables to leave.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of tables that an error names.
const MAX_LISTED_TABLES: usize = 100;

/// Adds a region to a table that lacks it. Returns false if no table can get one now.
///
/// # Errors
/// The last error, if all attempts fail.
pub(super) async fn extend_tables(node: &Arc<NodeContext>, topology: &Topology) -> Result<bool> {
    let catalog = node.catalog.latest();
    let placement = catalog.placement();
    let mut outcome = Ok(false);
    for (table, region) in placement.missing_regions() {
        let can_begin = topology.eligible_nodes().any(|node| topology.region_of(node) == Some(region))
            && placement.check_locality(&Locality::new(region, placement.survival_of(table))).is_ok()
            && placement.changing_tables(table.id).is_empty()
            && !placement.co_located_tables(table.id).iter().any(|own| own.has_unfinished_parts());
        if !can_begin {
            continue;
        }
        match Box::pin(add_region(node, table, region)).await {
            Ok(()) => return Ok(true),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

async fn add_region(node: &Arc<NodeContext>, table: &Table, region: &str) -> Result<()> {
    // The catalog is not locked in advance, because the command may have to create groups.
    let txn = Txn::begin(node, maintenance_options());
    let step = LayoutStep::AddRegion(region.to_owned());
    txn.apply(CatalogCommand::Layout { table: table.name.clone(), step }).await?;
    txn.commit().await?;
    tracing::info!(table = %table.name, region, "added a region to a table");
    Ok(())
}

/// Returns the region of `leaving`, if its groups must be dropped. Either no other node there can store replicas, or
/// the groups store nothing and one of them has lost its majority. The remaining nodes then get new ones.
pub(super) fn closing_region<'t>(catalog: &Catalog, topology: &'t Topology, leaving: NodeId) -> Option<&'t str> {
    let region = topology.region_of(leaving).filter(|region| catalog.sites().regions().contains(*region))?;
    let mut others = topology.eligible_nodes().filter(|node| *node != leaving);
    let lacks_majority = |group: &Site| {
        let members = catalog.sites().storage_sites(group.id);
        let nodes: Vec<NodeId> = members.into_iter().filter_map(|member| node_of(catalog, member)).collect();
        nodes.contains(&leaving) && 2 * nodes.iter().filter(|node| topology.is_up(**node)).count() <= nodes.len()
    };
    let is_unused = |group: &Site| catalog.tags().tables(Tag::StoredAt(group.id)).all(|table| table.is_global());
    let is_stuck = groups_of(catalog, region).any(lacks_majority) && groups_of(catalog, region).all(is_unused);
    (is_stuck || others.all(|node| topology.region_of(node) != Some(region))).then_some(region)
}

/// Drops the empty fragments of a region, and closes it to new rows. Records `leaving` and the region's other
/// unavailable nodes as drained.
///
/// # Errors
/// `DependentObjects` if the region has rows, or a table or partition belongs to it.
pub(super) async fn close(node: &Arc<NodeContext>, topology: &Topology, region: &str, leaving: NodeId) -> Result<()> {
    let txn = Txn::begin(node, BranchOptions { lock_timeout: REMOVAL_TIMEOUT, ..BranchOptions::default() });
    txn.lock_definitions(&[]).await?;
    let catalog = txn.catalog();
    check_confined_rows_are_reachable(&catalog, topology, region)?;
    check_no_table_belongs(&catalog, region)?;
    let tables: Vec<_> = catalog.tables().values().filter(|table| table.regions().contains(region)).cloned().collect();
    for table in &tables {
        txn.lock_table(table, TableLock::Exclusive).await?;
        for position in 0..table.fragments.len() {
            // A co-located table has no rows without its parent rows.
            if table.fragments[position].bounds.region() == Some(region)
                && txn.storage().has_committed_rows(table, position).await?
            {
                return Err(in_use_error(
                    region,
                    format!("Table \"{}\" has rows there.", catalog.display_name(&table.name)),
                )
                .hint("Update their region or delete them first."));
            }
        }
        let step = LayoutStep::DropRegion(region.to_owned());
        txn.apply(CatalogCommand::Layout { table: table.name.clone(), step }).await?;
    }
    let mut settings = catalog.cluster_settings().clone();
    let in_region = topology.nodes.keys().copied().filter(|node| topology.region_of(*node) == Some(region));
    settings.drained_nodes.extend(in_region.filter(|node| *node == leaving || !topology.is_eligible(*node)));
    settings.closed_regions.insert(region.to_owned());
    txn.apply(CatalogCommand::SetClusterSettings(settings)).await?;
    txn.commit().await.map(drop)
}

/// Checks that a region without a running node has no fragment that it alone stores, since that may have rows.
fn check_confined_rows_are_reachable(catalog: &Catalog, topology: &Topology, region: &str) -> Result<()> {
    let tables = catalog.placement().tables_confined_to(region);
    let is_running = |node: &NodeId| topology.is_up(*node) && topology.region_of(*node) == Some(region);
    if tables.is_empty() || topology.nodes.keys().any(is_running) {
        return Ok(());
    }
    let mut names: Vec<String> = tables.iter().map(|table| catalog.display_name(&table.name)).collect();
    if names.len() > MAX_LISTED_TABLES {
        names.truncate(MAX_LISTED_TABLES);
        names.push(format!("and {} more", tables.len() - MAX_LISTED_TABLES));
    }
    Err(in_use_error(region, format!("These tables have fragments only there: {}.", names.join(", ")))
        .hint(format!("Start the region's nodes, or give up those rows with ACCEPT DATA LOSS IN REGION '{region}'.")))
}

/// Checks that only global tables and those with a region column use the groups of a region.
fn check_no_table_belongs(catalog: &Catalog, region: &str) -> Result<()> {
    let is_there =
        |fragment: &Fragment| fragment.all_replicas().any(|site| catalog.sites().region_of(site) == Some(region));
    let belongs = |table: &&Arc<Table>| {
        let has_region = catalog.placement().locality_of_table(table).is_some_and(|own| own.region == region);
        let is_stored =
            table.fragments.iter().any(is_there) && catalog.tables().root_of(table).region_column().is_none();
        has_region || (!table.is_global() && (is_stored || table.target_fragments().iter().any(is_there)))
    };
    let Some(table) = catalog.tables().values().find(belongs) else { return Ok(()) };
    if table.target_layout().is_some_and(|layout| layout.replication == Replication::Global) {
        return Err(busy_error(catalog, region, table));
    }
    Err(in_use_error(region, format!("Table \"{}\" is stored there.", catalog.display_name(&table.name)))
        .hint("Move the table or its partitions with ALTER TABLE … SET (region = …), or drop them."))
}

fn busy_error(catalog: &Catalog, region: &str, table: &Table) -> Error {
    let name = catalog.display_name(&table.name);
    let message = format!("cannot remove region \"{region}\" while the copies of table \"{name}\" are changing");
    Error::new(ErrorKind::NotInPrerequisiteState, message)
        .hint("Wait until atoll.progress lists no work on the table, and repeat the statement.")
}

fn in_use_error(region: &str, detail: String) -> Error {
    Error::new(ErrorKind::DependentObjects, format!("cannot remove region \"{region}\" because it still stores rows"))
        .detail(detail)
}

/// Drops the groups of a closed region, once the global tables have given up their copies there. Its remaining nodes then
/// get new ones.
pub(super) async fn drop_groups(allocator: &Allocator, epoch: u64, region: &str, leaving: NodeId) -> Result<()> {
    let node = &allocator.node;
    let mut last_progress = Instant::now();
    loop {
        node.role.confirm_coordinator(epoch).await?;
        let catalog = node.catalog.latest();
        let Some(table) = groups_of(&catalog, region).find_map(|group| table_using(&catalog, group)) else { break };
        match global_tables::follow_groups(node).await {
            Ok(true) => last_progress = Instant::now(),
            outcome if last_progress.elapsed() >= REMOVAL_TIMEOUT => {
                outcome?;
                return Err(busy_error(&catalog, region, table));
            }
            Ok(false) | Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    let catalog = node.catalog.latest();
    // Otherwise, the log may itself be waiting for one of these groups, until that is dropped.
    if allocator.topology(&catalog).is_up(leaving) {
        let groups: Vec<_> = groups_of(&catalog, region).map(|group| group.id).collect();
        unread_changes::wait(node, &groups).await?;
    }
    change_catalog(node, Trigger::Statement, |catalog| {
        let drops = groups_of(catalog, region).map(|group| CatalogCommand::DropSite { name: group.name.clone() });
        let mut settings = catalog.cluster_settings().clone();
        settings.closed_regions.remove(region);
        Ok(drops.chain([CatalogCommand::SetClusterSettings(settings)]).collect())
    })
    .await
}

/// Returns a table that is stored in a group, or a global one whose change has yet to add its copy there. That change
/// cannot proceed if the group has lost its quorum.
fn table_using<'c>(catalog: &'c Catalog, group: &Site) -> Option<&'c Arc<Table>> {
    let plans_copy = |table: &&Arc<Table>| {
        let change = table.repartitioning.replica_change.as_ref();
        change.is_some_and(|change| change.sites.iter().flatten().any(|site| *site == group.id))
    };
    let stored = catalog.tags().tables(Tag::StoredAt(group.id)).next();
    stored.or_else(|| catalog.tags().tables(Tag::Global).find(plans_copy))
}

/// Opens the regions that failed or interrupted statements have left closed. No statement may be closing one.
pub(super) async fn reopen_all(node: &Arc<NodeContext>) -> Result<()> {
    probes::rare("removal: a region was left closed");
    change_catalog(node, Trigger::Automatic, |catalog| {
        let mut settings = catalog.cluster_settings().clone();
        settings.closed_regions.clear();
        Ok(vec![CatalogCommand::SetClusterSettings(settings)])
    })
    .await
}

fn groups_of<'c>(catalog: &'c Catalog, region: &'c str) -> impl Iterator<Item = &'c Site> {
    catalog.sites().regional_groups().filter(move |group| group.region() == Some(region))
}

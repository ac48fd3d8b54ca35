//! ACCEPT DATA LOSS IN REGION, which gives up the rows that only a dead region stores, so that it can be removed.
//!
//! Invariant: all tables lose those rows in one transaction, which also closes the region to new rows.

use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, LayoutStep, NodeId, Result};
use atoll_ports::cluster::{CatalogAccess as _, NodeInfo, SchemaChanges as _};
use atoll_ports::site::BranchOptions;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time to wait for a table's lock. Its holders may be waiting for the region.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that the catalog has a region. A coordinator of an earlier release, which knows none, is then never asked.
pub(super) fn check_exists(catalog: &Catalog, region: &str) -> Result<()> {
    if catalog.sites().regions().contains(region) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::UndefinedObject, format!("region \"{region}\" does not exist")))
}

/// Accepts the loss, and describes what has happened to each table.
pub(super) async fn accept(node: &Arc<NodeContext>, region: &str) -> Result<Vec<String>> {
    let txn = Txn::begin(node, BranchOptions { lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() });
    txn.lock_definitions(&[]).await?;
    let catalog = txn.catalog();
    let nodes = dead_nodes(node, region)?;
    let tables = catalog.placement().tables_confined_to(region);
    if tables.is_empty() {
        let message = format!("no table is stored only in region \"{region}\"");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint("Use REMOVE NODE on its nodes."));
    }
    let mut outcomes = vec![];
    for table in &tables {
        let name = catalog.display_name(&table.name);
        outcomes.push(format!("table \"{name}\" has lost its rows in region \"{region}\""));
        if catalog.tables().root_of(table).id == table.id {
            let step = LayoutStep::AbandonRegion(region.to_owned());
            txn.apply(CatalogCommand::Layout { table: table.name.clone(), step }).await?;
        }
    }
    let mut settings = catalog.cluster_settings().clone();
    settings.drained_nodes.extend(nodes);
    txn.apply(CatalogCommand::SetClusterSettings(settings)).await?;
    // A node may have returned while the tables were being locked.
    dead_nodes(node, region)?;
    super::commit_replica_change(node, txn).await?;
    tracing::warn!(region, tables = tables.len(), "accepted the loss of the rows in a region");
    Ok(outcomes)
}

/// Returns the nodes that store a region's rows.
///
/// # Errors
/// `NotInPrerequisiteState` unless all of them are down.
fn dead_nodes(node: &NodeContext, region: &str) -> Result<Vec<NodeId>> {
    let mut nodes = node.sites.nodes();
    nodes.retain(|info| info.region.as_deref() == Some(region) && !info.is_witness);
    let Some(running) = nodes.iter().find(|info| ![NodeInfo::DOWN, NodeInfo::LEFT].contains(&info.state)) else {
        return Ok(nodes.iter().map(|info| info.node).collect());
    };
    Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("region \"{region}\" is not lost"))
        .detail(format!("Node {} is {}.", running.node, running.state))
        .hint("If too few of its nodes remain, use REOPEN SITE to continue its replica groups from one of them."))
}

//! Recreates a replica's table in an external database that has lost it.
//!
//! Invariant: a table is created or replaced only for a replica that is not serving according to the catalog, so an
//! empty table is never read as the fragment's content. Adopted tables, which were created outside Atoll, are never
//! modified.

use super::chunk::BackfillTarget;
use crate::background::chunking::is_transient;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::outbox::Outbox;
use crate::rows::read_run;
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::sites::route;
use crate::transaction::Txn;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, TableLock, TableLocks as _};
use atoll_ports::site::{Replica, Site};
use std::sync::Arc;

fn is_missing_table(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::UndefinedTable | ErrorKind::InvalidCatalog | ErrorKind::InvalidSchema)
}

/// Returns true if the error can mean that a site's table is missing or has an older definition.
pub(super) fn suggests_outdated_table(error: &Error) -> bool {
    is_missing_table(error)
        || matches!(
            error.kind(),
            ErrorKind::UndefinedColumn | ErrorKind::NotNullViolation | ErrorKind::DatatypeMismatch
        )
}

/// Creates the tables that a site lacks. The catalog must already record that the site has lost its data.
pub(crate) async fn create_missing_tables(definitions: &IndexedCatalog, site: &dyn Site) -> Result<()> {
    let id = site.id();
    if let Some(Outbox { replica }) = Outbox::at(definitions, id) {
        let probed = read_run(&*site.begin(maintenance_options()).await?, &replica, None, 1).await;
        match probed {
            Err(error) if is_missing_table(&error) => create(site, &replica).await?,
            probed => drop(probed?),
        }
    }
    for table in definitions.tables().values() {
        for fragment in &table.fragments {
            if fragment.adopted.contains_key(&id) || !fragment.all_replicas().any(|replica_site| replica_site == id) {
                continue;
            }
            let replica = Replica::new(id, fragment.id, table.clone());
            let branch = site.begin(maintenance_options()).await?;
            let failure = read_run(&*branch, &replica, None, 1).await.err();
            branch.rollback();
            match failure {
                Some(error) if is_missing_table(&error) => match create(site, &replica).await {
                    // Only log the error. Statements on this table keep failing, but the other replicas at the site can
                    // still be rebuilt.
                    Err(error) if !is_transient(&error) => {
                        tracing::error!(table = %table.name, site = %id, %error, "could not recreate a table");
                    }
                    created => created?,
                },
                Some(error) if is_transient(&error) => return Err(error),
                // A table with an older definition is replaced when its replica is rebuilt.
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns true if the table of a replica that is catching up differs from the definition in the catalog, and the
/// source replica is readable, so that a new table can be filled from it.
pub(super) async fn needs_new_table(node: &Arc<NodeContext>, target: BackfillTarget) -> Result<bool> {
    let txn = Txn::begin(node, maintenance_options());
    let Some((source, replica)) = stale_replica(&txn, target)? else { return Ok(false) };
    let source_drift = schema_drift(&txn, &source).await?;
    let drift = schema_drift(&txn, &replica).await?;
    txn.rollback();
    node.sites.ownership.verify(source.site).await?;
    Ok(!drift.is_empty() && source_drift.iter().all(|difference| difference.readable))
}

async fn schema_drift(txn: &Txn, replica: &Replica) -> Result<Vec<atoll_ports::site::Drift>> {
    let branch = txn.branches().branch_at(replica.site).await?;
    // An embedded site has no schema of its own, and would verify its segments instead.
    if txn.catalog().sites().is_stored_embedded(replica.site) { Ok(vec![]) } else { branch.drift(replica).await }
}

/// Replaces the table of a replica that is catching up with an empty one.
pub(super) async fn replace_table(node: &Arc<NodeContext>, target: BackfillTarget) -> Result<()> {
    let txn = Txn::begin_queueing(node, maintenance_options());
    let Some((_, replica)) = stale_replica(&txn, target)? else { return Ok(()) };
    // The lock blocks writers, and fails if the replica's state has changed in the meantime.
    txn.lock_table(&replica.table, TableLock::Exclusive).await?;
    let site = node.sites.get(target.site)?.site;
    create(&*site, &replica).await?;
    txn.rollback();
    Ok(())
}

/// Returns the source and the target of a catch-up, unless the target is adopted, is stored in a replica group, or is
/// no longer catching up.
fn stale_replica(txn: &Txn, target: BackfillTarget) -> Result<Option<(Replica, Replica)>> {
    let catalog = txn.catalog();
    let Some(table) = catalog.tables().get(&target.table) else { return Ok(None) };
    let Some(position) = table.fragment_position(target.fragment) else { return Ok(None) };
    let fragment = &table.fragments[position];
    let is_stale = fragment.joining.get(&target.site).is_some_and(|pending| pending.stale);
    if !is_stale || fragment.adopted.contains_key(&target.site) || catalog.sites().is_group(target.site) {
        return Ok(None);
    }
    Ok(Some((route::first_replica(table, position)?, route::replica(table, position, target.site)?)))
}

async fn create(site: &dyn Site, replica: &Replica) -> Result<()> {
    // The purge also clears what a MySQL site has recorded about the old table's indexes.
    site.purge(replica.fragment).await?;
    let branch = site.begin(maintenance_options()).await?;
    branch.define(replica, None).await?;
    branch.commit().await?;
    tracing::info!(table = %replica.table.name, fragment = %replica.fragment, site = %replica.site, "recreated a table");
    Ok(())
}

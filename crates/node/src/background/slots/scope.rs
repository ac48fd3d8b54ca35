//! Makes the catalog stream the tables that the slots need.
//!
//! Invariant: a change of the scope reads the registry under the catalog lock. Once a registered slot has found its
//! tables covered under that lock, they therefore stay covered.

use super::registry::{Registry, needed_tables};
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Catalog, CatalogCommand, Result, StreamScope};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _};
use atoll_ports::site::BranchOptions;
use atoll_ports::slots::SlotDefinition;
use std::sync::Arc;

/// Covers the tables of a registered slot.
pub(super) async fn widen(node: &Arc<NodeContext>, definition: &SlotDefinition) -> Result<()> {
    let lock = node.catalog.lock().await?;
    let covered = node.catalog.latest().logging().streamed_tables(definition.database);
    drop(lock);
    if covered >= Some(needed_tables(definition)) {
        return Ok(());
    }
    match_registry(Txn::begin(node, BranchOptions::default())).await
}

/// Stops streaming the tables that no slot needs, if `needed` suggests that there are some.
pub(super) async fn narrow(node: &Arc<NodeContext>, needed: &StreamScope) -> Result<()> {
    let current = scope_of(&node.catalog.latest());
    if current.iter().all(|(database, tables)| needed.get(database) >= Some(tables)) {
        return Ok(());
    }
    // Turning the log off would wait for prepared transactions, and block all DDL meanwhile.
    if needed.is_empty() && !node.prepared.list(&node.home).await?.is_empty() {
        return Ok(());
    }
    match_registry(Txn::begin_yielding(node)).await
}

async fn match_registry(txn: Arc<Txn>) -> Result<()> {
    txn.lock_definitions(&[]).await?;
    let scope = Registry::latest(txn.node()).await?.scope();
    if scope != scope_of(&txn.catalog()) {
        txn.apply(CatalogCommand::SetStreamScope(scope)).await?;
    }
    txn.commit().await.map(drop)
}

fn scope_of(catalog: &Catalog) -> StreamScope {
    catalog.change_log().as_ref().map(|log| log.streamed.clone()).unwrap_or_default()
}

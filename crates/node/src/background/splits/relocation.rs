//! Moves the unspread tables of a database to another default group, one by one.
//!
//! The catalog records only the moves in progress. The next coordinator infers the relocation from them.

use super::execute;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Catalog, DatabaseId, NodeId, RepartitionOp, RepartitionStep, Result, SiteId, Table, Tag};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, SchemaChanges as _, SiteInfo as _};
use std::sync::Arc;

/// The move of a database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Relocation {
    database: DatabaseId,
    from: SiteId,
    to: SiteId,
}

impl Relocation {
    /// Returns a group that `leader` leads and that may receive a database.
    pub(super) fn target(node: &NodeContext, catalog: &Catalog, leader: NodeId) -> Option<SiteId> {
        let groups = catalog.placement().groups_for_new_fragments().ok()?;
        groups.into_iter().find(|group| node.sites.hosts.routed_node(*group) == Some(leader))
    }

    /// Plans to move a database off `leader`.
    pub(super) fn plan(
        node: &NodeContext,
        catalog: &Catalog,
        database: DatabaseId,
        leader: NodeId,
        to: SiteId,
    ) -> Option<Self> {
        let is_source = |group: &SiteId| {
            node.sites.hosts.routed_node(*group) == Some(leader) && catalog.tags().any(Tag::Unspread(database, *group))
        };
        let from = catalog.sites().default_groups().map(|group| group.id).find(is_source)?;
        (from != to).then_some(Relocation { database, from, to })
    }

    /// Returns the relocation to which a move in progress belongs.
    pub(super) fn in_progress(catalog: &Catalog) -> Option<Self> {
        let table = catalog.tags().tables(Tag::Changing).find(|table| table.is_moving_automatically())?;
        Some(Relocation {
            database: catalog.schemas().database_of(table.name.schema()),
            from: catalog.placement().unspread_group(table)?,
            to: *table.target_fragments().first()?.replicas.first()?,
        })
    }

    /// Returns true if no table is left, or the target is gone.
    pub(super) fn is_over(&self, catalog: &Catalog) -> bool {
        !catalog.tags().any(Tag::Unspread(self.database, self.from)) || !catalog.sites().is_default_group(self.to)
    }

    /// Returns true if a table has yet to move, and can do so now.
    pub(super) fn is_due(&self, node: &NodeContext, catalog: &Catalog, table: &Table) -> bool {
        catalog.placement().unspread_group(table) == Some(self.from)
            && catalog.schemas().database_of(table.name.schema()) == self.database
            && !table.has_unfinished_parts()
            && !node.sites.is_down(self.from)
            && !node.sites.is_down(self.to)
    }

    /// Starts the move of one table.
    pub(super) async fn begin(self, node: &Arc<NodeContext>, table: &Table) -> Result<()> {
        let txn = Txn::begin_yielding(node);
        txn.lock_definitions(&[]).await?;
        let catalog = txn.catalog();
        // A statement may have chosen the table's place since the decision.
        if catalog.table(&table.name).is_none_or(|current| !self.is_due(node, &catalog, current)) {
            return Ok(());
        }
        let to = catalog.sites().name_of(self.to);
        tracing::info!(table = %table.name, to, "moving a table with its database");
        let operation = RepartitionOp::Move { fragment: table.fragments[0].name.clone(), to };
        let step = RepartitionStep::Begin { operation, by_load: true, down_sites: vec![] };
        txn.apply(execute::step_command(&table.name, step)).await?;
        txn.commit().await.map(drop)
    }
}

//! Spreads an unspread table in the transaction that creates a table co-located with it.
//!
//! Invariant: the rows are copied under the table's exclusive lock, from a snapshot that has all of them.
//! Checked in `spread_parent`.

use super::{SchemaChange, unspread_parent, visibility};
use crate::transaction::target_backfill::TargetFiller;
use atoll_model::{
    CatalogCommand, LayoutRequest, LayoutStep, RepartitionStep, Result, SpreadCause, Table, costly_invariant,
};
use atoll_ports::cluster::TableLock;

/// Locks the catalog, and spreads the [`unspread_parent`] of a command if it still has one.
pub(in crate::transaction) async fn spread_parent(
    schema: SchemaChange<'_>,
    filler: TargetFiller<'_>,
    command: &CatalogCommand,
) -> Result<()> {
    let before = schema.locks.catalog_overlay().await?.current;
    let Some(parent) = unspread_parent(&before, command) else { return Ok(()) };
    if parent.target_layout().is_some() {
        schema.change_catalog(CatalogCommand::Layout { table: parent.name.clone(), step: LayoutStep::Cancel }).await?;
    } else if parent.change_id().is_some() {
        schema.change_catalog(repartition(&parent, RepartitionStep::Abort)).await?;
    }
    let step = LayoutStep::Begin(Box::new(LayoutRequest::spreading(SpreadCause::Statement)));
    schema.change_catalog(CatalogCommand::Layout { table: parent.name.clone(), step }).await?;
    let tables = schema.locks.catalog_overlay().await?.current.placement().changing_tables(parent.id);
    for table in &tables {
        costly_invariant!(
            schema.locks.lock_set.holds(table.id, TableLock::Exclusive),
            "a table is spread under its exclusive lock"
        );
        visibility::check_sees_all_rows(&schema.storage.branches, table).await?;
        filler.fill_targets(table, &|_| {}).await?;
    }
    schema.change_catalog(repartition(&parent, RepartitionStep::Switch)).await
}

fn repartition(table: &Table, step: RepartitionStep) -> CatalogCommand {
    CatalogCommand::Repartition { table: table.name.clone(), step }
}

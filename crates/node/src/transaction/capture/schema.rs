//! Determines what a catalog command does to the rows of a table.
//!
//! Invariant: a command that adds or removes stored rows is a gap, unless the log is known to describe its effect.
//! Tests: `log_describes_all_changes_of_partitions`, `reloads_only_the_table_that_has_a_gap`.

use crate::metadata::stream_entry::StreamEntry;
use atoll_model::{
    Catalog, CatalogCommand, Column, Fragment, LayoutStep, ObjectCommand, RelationName, Table, TableChange,
};
use atoll_ports::change_log::{GapCause, LoggedAction};
use std::sync::Arc;

/// The rows of a partition or of a whole table, which leave their table.
pub(super) struct RemovedRows<'c> {
    pub(super) table: &'c Arc<Table>,
    pub(super) partition: Option<usize>,
    /// The table that gets them, as it is afterwards.
    pub(super) target: Option<&'c Arc<Table>>,
}

/// Returns the rows that a command removes, apart from those of the tables that it truncates or drops.
pub(super) fn removed_rows<'c>(
    previous: &'c Catalog,
    next: &'c Catalog,
    command: &CatalogCommand,
) -> Vec<RemovedRows<'c>> {
    let partition = |name: &RelationName| {
        let (table, position) = previous.fragment(name)?;
        Some(RemovedRows { table, partition: Some(position), target: None })
    };
    match command {
        CatalogCommand::Truncate { tables, .. } => tables.iter().filter_map(partition).collect(),
        CatalogCommand::DropFragment { name } | CatalogCommand::DropTable { name, .. } => {
            Vec::from_iter(partition(name))
        }
        CatalogCommand::AlterTable { table, change: TableChange::DetachFragment(name) } => {
            Vec::from_iter(partition(&table.sibling(name)))
        }
        CatalogCommand::Transfer(transfer) => {
            let target = next.relation(&transfer.target).map(|(table, _)| table);
            let source = previous.relation(&transfer.source);
            Vec::from_iter(source.map(|(table, partition)| RemovedRows { table, partition, target }))
        }
        _ => vec![],
    }
}

/// Returns the effect of `command` on `table`, which is one of the tables of `next`.
pub(super) fn effect(
    previous: &Catalog,
    next: &Catalog,
    table: &Arc<Table>,
    command: &CatalogCommand,
) -> Option<LoggedAction> {
    let old = previous.tables().get(&table.id);
    let is_truncated = match command {
        CatalogCommand::Truncate { tables, .. } => tables.contains(&table.name),
        CatalogCommand::Refresh { name, .. } => *name == table.name,
        _ => false,
    };
    if is_truncated {
        return next.logging().is_logged(table).then_some(LoggedAction::Truncate);
    }
    if old.is_some_and(|old| Arc::ptr_eq(old, table)) {
        return None;
    }
    let gap = |cause| Some(LoggedAction::Gap(cause));
    if old.is_some_and(|old| previous.logging().is_logged(old) != next.logging().is_logged(table)) {
        return gap(GapCause::Unlogged);
    }
    let is_rewrite = matches!(command, CatalogCommand::Object(ObjectCommand::FinishRebuild { .. }));
    if table.leaderless().is_some() {
        // Its rows are restored from the last backup, so they must fit the new definition.
        let is_changed = |old: &Column| {
            let new = table.columns.iter().find(|new| new.id == old.id);
            new.is_some_and(|new| (&new.ty, new.declared) != (&old.ty, old.declared) || (new.not_null && !old.not_null))
        };
        let old = old?;
        let is_stricter = is_rewrite
            || old.columns.iter().any(is_changed)
            || table.checks.iter().any(|check| !old.checks.contains(check));
        return is_stricter.then_some(LoggedAction::Gap(GapCause::Unlogged));
    }
    if is_rewrite || matches!(command, CatalogCommand::Repartition { .. }) || !next.logging().is_logged(table) {
        return None;
    }
    match command {
        CatalogCommand::Layout { step: LayoutStep::DropRegion(_), .. } => return None,
        CatalogCommand::Layout { step: LayoutStep::AbandonRegion(_), .. } => return gap(GapCause::DataLoss),
        _ => {}
    }
    let find = |table: &Table, fragment: &Fragment| table.fragment_position(fragment.id);
    for fragment in &table.fragments {
        match old.and_then(|old| old.fragments.get(find(old, fragment)?)) {
            Some(earlier) if earlier.lost != fragment.lost => return gap(GapCause::DataLoss),
            None if !fragment.adopted.is_empty() || previous.placement().fragment_by_id(fragment.id).is_some() => {
                return gap(GapCause::Unlogged);
            }
            _ => {}
        }
    }
    let has_lost_fragment = old?.fragments.iter().any(|fragment| find(table, fragment).is_none());
    has_lost_fragment.then_some(LoggedAction::Gap(GapCause::DroppedFragment))
}

/// Returns the gap that an [`effect`] leaves in the change stream. Rows that come or go with a whole table or partition
/// leave none, because PostgreSQL does not report them either.
pub(super) fn stream_gap(
    previous: &Catalog,
    next: &Catalog,
    table: &Table,
    effect: &LoggedAction,
) -> Option<StreamEntry<'static>> {
    let old = previous.tables().get(&table.id).filter(|old| previous.logging().is_streamed(old))?;
    let is_gap = match effect {
        LoggedAction::Gap(GapCause::DataLoss) => true,
        LoggedAction::Gap(GapCause::Unlogged) => next.publishing().obstacle(table).is_some(),
        _ => false,
    };
    let database = previous.schemas().database_of(old.name.schema());
    is_gap.then(|| StreamEntry::Gap { database, is_published: previous.publishing().is_published(old) })
}

/// Returns the entry of a TRUNCATE for the change stream. It includes unpublished tables, because a concurrent
/// transaction may publish them first.
pub(super) fn truncation(catalog: &Catalog, command: &CatalogCommand) -> Option<StreamEntry<'static>> {
    let CatalogCommand::Truncate { tables, restart_identity, cascades } = command else { return None };
    let mut tables: Vec<&Arc<Table>> = tables.iter().filter_map(|name| catalog.table(name)).collect();
    tables.retain(|table| catalog.publishing().obstacle(table).is_none());
    let database = catalog.schemas().database_of(tables.first()?.name.schema());
    catalog.logging().streamed_tables(database)?;
    let tables = tables.iter().map(|table| table.id).collect();
    Some(StreamEntry::Truncate { database, tables, cascades: *cascades, restarts_identity: *restart_identity })
}

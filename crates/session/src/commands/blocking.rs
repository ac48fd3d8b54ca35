//! Warns of DDL that blocks the writers of a large table while it reads the rows, or refuses it.
//!
//! Invariant: a statement is checked before it locks the table against writers.

use crate::ddl::{DdlStep, Validated};
use crate::statement::{StatementContext, large_tables};
use atoll_model::{Catalog, CatalogCommand, FragmentBounds, KeyEncoding, RelationName, Result};

pub(super) use crate::statement::large_tables::{is_large, is_shared};

/// Returns the table or partition whose rows a step reads while writers wait.
pub(super) fn scanned_by(catalog: &Catalog, step: &DdlStep) -> Option<RelationName> {
    match step {
        DdlStep::Check { subject: Validated::OneRow, .. } => return None,
        DdlStep::Check { locked_tables, .. } => return locked_tables.first().cloned(),
        DdlStep::Copy { source, .. } => return Some(source.clone()),
        DdlStep::CheckBounds { table, bounds, .. } => {
            let needs_scan = bounds.columns().next().is_some() && bounds.key_range(catalog.table(table)?).is_none();
            return needs_scan.then(|| table.clone());
        }
        _ => {}
    }
    // A changefeed publishes each row that leaves or joins its table.
    let is_in_changefeed = |name: &RelationName| {
        let table = catalog.names().secured_relation(name);
        table.is_some_and(|id| catalog.logging().has_changefeed(id))
    };
    match step.command()? {
        CatalogCommand::AlterTable { table, change: atoll_model::TableChange::CopyIndex { .. } } => Some(table.clone()),
        CatalogCommand::AlterTable { table, change: atoll_model::TableChange::SetType(new) } => {
            catalog.table(table)?.widening_needs_scan(&new.name, &new.ty).then(|| table.clone())
        }
        CatalogCommand::DropFragment { name } => is_in_changefeed(name).then(|| name.clone()),
        CatalogCommand::Truncate { tables, .. } => {
            tables.iter().find(|name| catalog.fragment(*name).is_some() && is_in_changefeed(name)).cloned()
        }
        CatalogCommand::Transfer(transfer) => is_in_changefeed(&transfer.source).then(|| transfer.source.clone()),
        CatalogCommand::CreateIndex { table, index } if !index.concurrently => {
            let keys = index.declared().keys;
            let has_entries = keys.iter().any(|key| !matches!(key.encoding, KeyEncoding::Omitted | KeyEncoding::Graph));
            has_entries.then(|| table.clone())
        }
        CatalogCommand::CreateFragment { table, fragment } => {
            let fragments = &catalog.table(table)?.fragments;
            let parent = fragment.parent.as_deref().and_then(|name| fragments.position_of(name));
            let default =
                fragments.children(parent).find(|at| *fragments[*at].bounds.own() == FragmentBounds::Default)?;
            Some(table.sibling(&fragments[default].name))
        }
        _ => None,
    }
}

/// Applies `atoll.blocking_ddl` to the tables and partitions that the statement is about to read under their locks.
///
/// # Errors
/// `NotInPrerequisiteState` if one is large, and the setting is `error`.
pub(super) async fn check(cx: &StatementContext, scanned: &[RelationName]) -> Result<()> {
    let catalog = cx.catalog();
    for (number, name) in scanned.iter().enumerate() {
        let (table, fragments) = match (catalog.table(name), catalog.fragment(name)) {
            (Some(table), _) => (table, 0..table.fragments.len()),
            (None, Some((table, position))) => (table, table.fragments.subtree(position)),
            (None, None) => continue,
        };
        if scanned[..number].contains(name) || !is_shared(cx, table) || !is_large(cx, table, fragments).await {
            continue;
        }
        let detail = "Writers wait while the statement reads the existing rows, and then until its transaction ends.";
        let hint = "Most changes avoid this if they are the first use of the table in their transaction.";
        large_tables::report_blocking(cx, name, detail, hint)?;
    }
    Ok(())
}

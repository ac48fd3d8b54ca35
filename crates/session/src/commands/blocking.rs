//! Warns of DDL that blocks the writers of a large table while it reads the rows, or refuses it.
//!
//! Invariant: a statement is checked before it locks the table against writers.

use super::{data_steps, phase};
use crate::ddl::{self, DdlStep, Validated};
use crate::statement::{StatementContext, large_tables};
use atoll_model::{
    Catalog, CatalogCommand, Column, FragmentBounds, KeyEncoding, RelationId, RelationName, Result, Table, TableChange,
};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Dml, ExprKind, Query};
use std::sync::Arc;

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
    match step.command()? {
        CatalogCommand::AlterTable { table, change: TableChange::CopyIndex { .. } } => Some(table.clone()),
        CatalogCommand::AlterTable { table, change: TableChange::SetType(new) } => {
            catalog.table(table)?.widening_needs_scan(&new.name, &new.ty).then(|| table.clone())
        }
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

/// Returns the partitions whose rows a step removes from a table in a changefeed, which publishes each of them.
pub(super) fn published_by(catalog: &Catalog, step: &DdlStep) -> Vec<RelationName> {
    let names = match step.command() {
        Some(CatalogCommand::DropFragment { name }) => std::slice::from_ref(name),
        Some(CatalogCommand::Truncate { tables, .. }) => tables.as_slice(),
        Some(CatalogCommand::Transfer(transfer)) => std::slice::from_ref(&transfer.source),
        _ => return vec![],
    };
    let is_published = |name: &&RelationName| {
        catalog.fragment(*name).is_some_and(|(table, _)| catalog.logging().has_changefeed(table.id))
    };
    names.iter().filter(is_published).cloned().collect()
}

/// Returns the integer column that a step widens in place, with its table.
pub(super) fn widened_by<'a>(catalog: &'a Catalog, step: &DdlStep) -> Option<(&'a Arc<Table>, &'a Column)> {
    let CatalogCommand::AlterTable { table, change: TableChange::SetType(new) } = step.command()? else { return None };
    let table = catalog.table(table)?;
    let column = &table.columns[table.position_of(&new.name)?];
    column.ty.is_narrower_integer_than(&new.ty).then_some((table, column))
}

/// Returns true if widening a column in place would be a large change. It rewrites the rows whose keys hold a limit of
/// the narrow type, which is a common stand-in for "never" or "none".
pub(super) async fn widening_is_large(cx: &StatementContext, table: &Table, column: &str) -> Result<bool> {
    let id = table.id;
    if cx.txn.tables_locked_by_ddl().contains(&id) {
        return Box::pin(has_many_limits(cx, id, column)).await;
    }
    // A read would fix the statement's snapshot before it has waited for the writers.
    phase::run(cx, |cx: StatementContext| async move { has_many_limits(&cx, id, column).await }).await
}

async fn has_many_limits(cx: &StatementContext, table: RelationId, name: &str) -> Result<bool> {
    let catalog = cx.catalog();
    let Some(table) = catalog.tables().get(&table) else { return Ok(false) };
    let column = table.position_of(name).map(|position| &table.columns[position]);
    let limits = column.filter(|own| table.widening_changes_keys(own)).and_then(|own| own.ty.integer_limits());
    let Some([least, greatest]) = limits else { return Ok(false) };
    let list = vec![build::integer(least), build::integer(greatest)];
    let is_limit = ExprKind::InList { operand: Box::new(build::column(name)), list, negated: false };
    let source = build::table(ddl::table_name(&catalog, &table.name));
    let rows = build::select([build::integer(1)], source, Some(is_limit.into()));
    let offset = Some(build::integer(large_tables::large_change_rows(cx.settings()) - 1));
    let query = Dml::from(Query { offset, limit: Some(build::integer(1)), ..rows });
    data_steps::finds_row(cx, &query, None).await
}

/// Like [`check`], for the steps of a statement that begins with `catalog`. It first logs the rows of the `staged`
/// partitions, while their writers continue.
pub(super) async fn check_steps(
    cx: &StatementContext,
    catalog: &Catalog,
    steps: &[&DdlStep],
    staged: &[RelationName],
) -> Result<()> {
    let mut scanned: Vec<RelationName> = vec![];
    if !staged.is_empty() {
        // The tables that the transaction has altered stay locked meanwhile.
        let locked = cx.txn.tables_locked_by_ddl();
        scanned.extend(locked.iter().filter_map(|id| catalog.tables().get(id)).map(|table| table.name.clone()));
    }
    for step in steps {
        scanned.extend(scanned_by(catalog, step));
        scanned.extend(published_by(catalog, step).into_iter().filter(|name| !staged.contains(name)));
        let Some((table, column)) = widened_by(catalog, step) else { continue };
        // Without such an index, the step counts as a scan, or its preparation has counted the rows.
        let can_seek = table.index_starting_with(column.id).is_some();
        if can_seek
            && is_shared(cx, table)
            && is_large(cx, table, 0..table.fragments.len()).await
            && widening_is_large(cx, table, &column.name).await?
        {
            scanned.push(table.name.clone());
        }
    }
    check(cx, &scanned).await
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

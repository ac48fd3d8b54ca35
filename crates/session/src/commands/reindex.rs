//! REINDEX within a transaction, and the catalog changes that give an index its current layout.
//!
//! Invariant: the caller has locked the table's definition, so an index keeps its name between the steps.

use super::{blocking, computed, copy, derived_index, index_progress};
use crate::ddl::{self, Upgrade};
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, CollatedOrder, Error, ErrorKind, Index, IndexId, NewIndex, ObjectCommand, ObjectId,
    PartitionMember, RelationId, RelationName, Result, Table, TableChange,
};
use atoll_ports::progress::{IndexCommand, Progress};
use atoll_ports::session::Notice;
use atoll_sql::syntax::tree::Reindex;
use std::sync::Arc;

/// Evaluates the expressions of an index again, rebuilds its graph, and upgrades it if it is outdated. If it
/// `is_prepared`, only its entry tables remain to be replaced.
pub(super) async fn run(
    cx: &StatementContext,
    id: RelationId,
    name: &str,
    is_prepared: bool,
    concurrently: bool,
) -> Result<()> {
    if !is_prepared {
        let table = current_table(&cx.catalog(), id)?;
        let progress = index_progress::start(cx, IndexCommand::Reindex, Some(&*table));
        index_progress::set_index(&progress, &cx.catalog(), &table, name);
        let index = table.indexes.iter().find(|index| index.name == name);
        if let Some(index) = index.filter(|index| index.invalid || !index.hidden.is_empty()) {
            let is_renewed = has_other_sort_keys(cx, &table, name);
            if concurrently {
                warn_of_blocking(
                    cx,
                    if is_renewed { "on an index with sort keys of another version" } else { IN_BLOCK },
                );
            }
            blocking::check(cx, std::slice::from_ref(&table.name)).await?;
            if index.invalid {
                recreate(cx, &table, index, &progress).await?;
            } else if is_renewed {
                renew(cx, id, name, &progress).await?;
            } else {
                computed::build(cx, &table, index, &progress).await?;
            }
        }
        upgrade(cx, id, name, &progress).await?;
    }
    rebuild_global(cx, id, name).await
}

/// The circumstance of a statement that its transaction keeps from running concurrently.
pub(super) const IN_BLOCK: &str = "inside a transaction block";

/// Warns that a statement with CONCURRENTLY blocks writers.
pub(super) fn warn_of_blocking(cx: &StatementContext, circumstance: &str) {
    let message = format!("CONCURRENTLY has no effect {circumstance}, so writes to the table wait for the commit");
    cx.notice(Notice::new("WARNING", "01000", message));
}

/// Rejects unknown options and invalid values.
pub(super) fn check_options(reindex: &Reindex) -> Result<()> {
    for option in &reindex.options {
        match option.name.as_str() {
            "concurrently" | "verbose" => {
                copy::boolean(option)?;
            }
            "tablespace" => ddl::check_index_tablespace(Some(copy::string(option)?.as_str()))?,
            name => return Err(Error::new(ErrorKind::Syntax, format!("unrecognized REINDEX option \"{name}\""))),
        }
    }
    Ok(())
}

/// Returns the global indexes that have a name. That of a primary key can stand for two.
fn global_indexes_named(table: &Table, name: &str) -> Vec<Option<IndexId>> {
    let indexes = table.global_indexes.iter().map(|global| global.index);
    indexes.filter(|index| table.declared_index_name(*index) == Some(name)).collect()
}

/// Gives a global index an empty entry table, which a background job fills after the commit.
async fn rebuild_global(cx: &StatementContext, id: RelationId, name: &str) -> Result<()> {
    let table = current_table(&cx.catalog(), id)?;
    for index in global_indexes_named(&table, name) {
        alter(cx, id, TableChange::RebuildGlobalIndex(index)).await?;
    }
    Ok(())
}

/// Gives their collated orders to the indexes that the catalog `before` lacks, and to the primary keys of the tables
/// that are new or `rebuilt`.
pub(super) async fn order_new_indexes(
    cx: &StatementContext,
    before: &Catalog,
    rebuilt: &[&RelationName],
) -> Result<()> {
    let catalog = cx.catalog();
    for (id, table) in catalog.tables().updated_since(before.tables()) {
        let old = before.tables().get(id).filter(|_| !rebuilt.contains(&&table.name));
        for name in new_index_names(old.map(Arc::as_ref), table) {
            if let Some(order) = cx.with_binder(|binder| ddl::missing_order(binder, table, name)) {
                set_order(cx, *id, order, false).await?;
            }
        }
    }
    Ok(())
}

fn new_index_names<'t>(old: Option<&Table>, table: &'t Table) -> Vec<&'t String> {
    let Some(old) = old else { return table.index_names().collect() };
    table.declared_indexes().filter(|index| old.index(index.id).is_none()).map(|index| &index.name).collect()
}

/// Returns the upgrade that an index needs in the transaction's catalog. A vector index is always replaced.
pub(super) fn find_upgrade(cx: &StatementContext, id: RelationId, name: &str) -> Result<Option<Upgrade>> {
    let table = current_table(&cx.catalog(), id)?;
    Ok(cx.with_binder(|binder| ddl::upgrade(binder, &table, name).or_else(|| ddl::new_graph(binder, &table, name))))
}

/// Makes the upgrade that an index needs, while writers wait.
pub(super) async fn upgrade(cx: &StatementContext, id: RelationId, name: &str, progress: &Progress) -> Result<()> {
    let Some(upgrade) = find_upgrade(cx, id, name)? else { return Ok(()) };
    let table = current_table(&cx.catalog(), id)?;
    blocking::check(cx, std::slice::from_ref(&table.name)).await?;
    match upgrade {
        Upgrade::Order(order) => set_order(cx, id, order, false).await.map(drop),
        Upgrade::Layout(old, new) => {
            let new = create(cx, id, new, table.partition_member(name), progress).await?;
            alter(cx, id, TableChange::ReplaceIndex { old, new }).await
        }
    }
}

/// Adds a collated order, and returns its ID.
pub(super) async fn set_order(
    cx: &StatementContext,
    id: RelationId,
    order: CollatedOrder,
    concurrently: bool,
) -> Result<IndexId> {
    alter(cx, id, TableChange::SetCollatedOrder { order, concurrently }).await?;
    newest_index(&cx.catalog(), id)
}

/// Returns the index or collated order that the last command has added to a table.
fn newest_index(catalog: &Catalog, id: RelationId) -> Result<IndexId> {
    let table = current_table(catalog, id)?;
    table.indexes.last().map(|index| index.id).ok_or_else(|| Error::internal("the new index is missing"))
}

/// Creates an index with its hidden values and its collated order, and returns its ID. The caller passes the `member`
/// that will assign a valid index to a partition.
pub(super) async fn create(
    cx: &StatementContext,
    id: RelationId,
    index: NewIndex,
    member: Option<&PartitionMember>,
    progress: &Progress,
) -> Result<IndexId> {
    let before = cx.catalog();
    let table = current_table(&before, id)?;
    let is_created = Box::pin(derived_index::try_create(cx, &table.name, &index, member)).await?;
    let command = CatalogCommand::CreateIndex { table: table.name.clone(), index };
    if !is_created {
        cx.txn.apply(command.clone()).await?;
    }
    let new = newest_index(&cx.catalog(), id)?;
    computed::backfill(cx, &before, &command, progress).await?;
    order_new_indexes(cx, &before, &[]).await.map(|()| new)
}

pub(super) fn has_other_sort_keys(cx: &StatementContext, table: &Table, name: &str) -> bool {
    cx.with_binder(|binder| ddl::has_other_sort_keys(binder, table, name))
}

/// Builds an index again in new hidden columns, with the current version of sort keys.
async fn renew(cx: &StatementContext, id: RelationId, name: &str, progress: &Progress) -> Result<()> {
    alter(cx, id, TableChange::RenewIndex(name.to_owned())).await?;
    let table = current_table(&cx.catalog(), id)?;
    let index = table.indexes.last().ok_or_else(|| Error::internal("the renewed index is missing"))?;
    computed::build(cx, &table, index, progress).await
}

/// Drops an index and creates it again.
async fn recreate(cx: &StatementContext, table: &Table, index: &Index, progress: &Progress) -> Result<()> {
    let object = ObjectId::Index(table.id, index.name.clone());
    let text = cx.catalog().objects().comment_on(&object).map(str::to_owned);
    let extensions = cx.catalog().annotations().extensions_of(&object);
    cx.txn.apply(CatalogCommand::DropIndex { name: table.name.sibling(&index.name) }).await?;
    create(cx, table.id, table.new_index(index), table.partition_member(&index.name), progress).await?;
    for extension in extensions {
        let command = ObjectCommand::SetExtensionDependency { object: object.clone(), extension, depends: true };
        cx.txn.apply(CatalogCommand::Object(command)).await?;
    }
    if text.is_some() {
        cx.txn.apply(CatalogCommand::Object(ObjectCommand::Comment { object, text })).await?;
    }
    match table.partition_member(&index.name) {
        Some(member) => alter(cx, table.id, TableChange::AddPartitionMember(member.clone())).await,
        None => Ok(()),
    }
}

pub(super) async fn alter(cx: &StatementContext, id: RelationId, change: TableChange) -> Result<()> {
    let table = current_table(&cx.catalog(), id)?.name.clone();
    cx.txn.apply(CatalogCommand::AlterTable { table, change }).await
}

pub(super) fn current_table(catalog: &Catalog, id: RelationId) -> Result<Arc<Table>> {
    let dropped = || Error::new(ErrorKind::UndefinedTable, "the table was dropped by another statement");
    catalog.tables().get(&id).cloned().ok_or_else(dropped)
}

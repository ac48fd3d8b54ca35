//! CREATE DATABASE, which can copy a template: its definitions as values, and its rows as they are stored.
//!
//! Invariants:
//! - The copy is one transaction, which excludes all other DDL and all writes to the template.
//! - No SQL text and no user's code runs, so the copy needs the privileges of no role.

use super::{data_steps, namespaces};
use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, CopiedIds, DatabaseId, DdlScope, Error, Footprint, RelationName, Result, Table,
    large_object_tables,
};
use atoll_ports::session::Execution;
use atoll_query::row::{self, Principal, RowPlan, TableCopier};
use atoll_sql::syntax::tree::{Statement, UtilityOption};
use std::sync::Arc;

/// A table of the template, and its copy.
struct TablePair {
    source: Arc<Table>,
    target: Arc<Table>,
}

/// Runs the statement `CREATE DATABASE name options`, which was parsed from `text`.
pub(super) async fn create_database(
    cx: &StatementContext,
    statement: &Statement,
    name: &str,
    options: &[UtilityOption],
    text: &str,
) -> Result<Execution> {
    // Binding checks the privileges.
    cx.with_binder(|binder| ddl::bind(statement, binder))?;
    let find_template = || ddl::template_of(&cx.catalog(), options).map(|found| found.map(|own| own.id));
    if let Some(template) = find_template()? {
        namespaces::wait_until_unused(cx, template, "source database", false).await?;
        cx.txn.lock_footprint(&Footprint { scope: DdlScope::Catalog, ..Footprint::default() }).await?;
    }
    // The name may have passed to another database before the lock was granted.
    let template = find_template()?;
    if let Some(template) = template {
        // Clients may have connected during the wait for the lock.
        namespaces::wait_until_unused(cx, template, "source database", false).await?;
    }
    let execution = Box::pin(namespaces::run_ddl(cx, statement, text)).await?;
    let Some(template) = template else { return Ok(execution) };
    let catalog = cx.catalog();
    let created = catalog.databases().named(name).ok_or_else(|| Error::internal("the new database is missing"))?;
    let context = format!("copying database \"{}\"", catalog.databases().name_of(template));
    let copied = Box::pin(copy_database(cx, template, created.id)).await;
    copied.map(|()| execution).map_err(|error| error.without_position().within(context))
}

/// Gives the empty database `copy` the objects, rows, sequence positions and large objects of `template`.
async fn copy_database(cx: &StatementContext, template: DatabaseId, copy: DatabaseId) -> Result<()> {
    if template == cx.identity().database {
        // Earlier statements of the query string may have deferred checks, which the copied rows would escape.
        cx.txn.set_constraints(None, false).await?;
    }
    cx.txn.apply(CatalogCommand::CopyDatabase { template, copy }).await?;
    let mut tables = create_large_object_tables(cx, template, copy).await?;
    let catalog = cx.catalog();
    let ids = CopiedIds::between(&catalog, template, copy)?;
    tables.extend(table_pairs(&catalog, &ids));
    copy_rows(cx, &tables, ids.clone()).await?;
    // Read after the rows, a position is behind none of them.
    let counters = cx.shared.cluster.sequences();
    for sequence in catalog.sequences().values() {
        if let Some(new) = ids.copy_of(sequence.id) {
            let (value, is_called) = counters.sequence_position(sequence.id).await?;
            counters.set_sequence(new, value, is_called).await?;
        }
    }
    Ok(())
}

/// Creates the tables of large objects if the template has them. They are system tables, outside its schemas.
async fn create_large_object_tables(
    cx: &StatementContext,
    template: DatabaseId,
    copy: DatabaseId,
) -> Result<Vec<TablePair>> {
    let mut pairs = vec![];
    for (old, new) in std::iter::zip(large_object_tables(template), large_object_tables(copy)) {
        let Some(source) = cx.catalog().table(&old.name).cloned() else { continue };
        let name = new.name.clone();
        cx.txn.apply(CatalogCommand::CreateTable(Box::new(new))).await?;
        let target = cx.catalog().table(&name).cloned().ok_or_else(|| ddl::undefined_table(&name))?;
        pairs.push(TablePair { source, target });
    }
    Ok(pairs)
}

/// Returns the copied tables. A co-located table follows its parent.
fn table_pairs(catalog: &Catalog, ids: &CopiedIds) -> Vec<TablePair> {
    let tables = catalog.tables();
    let roots = tables.values().filter(|table| ids.copy_of(table.id).is_some() && tables.root_of(table).id == table.id);
    let pair = |source: Arc<Table>| {
        let target = tables.get(&ids.copy_of(source.id)?)?.clone();
        Some(TablePair { source, target })
    };
    roots.flat_map(|root| catalog.placement().co_located_tables(root.id)).filter_map(pair).collect()
}

async fn copy_rows(cx: &StatementContext, tables: &[TablePair], ids: CopiedIds) -> Result<()> {
    let sources: Vec<RelationName> = tables.iter().map(|pair| pair.source.name.clone()).collect();
    data_steps::lock(cx, &sources).await?;
    cx.txn.set_reads_announced(false);
    let plan = RowPlan::empty(&cx.definitions(), cx.identity())?;
    let copier = TableCopier::new(cx.run_context(), row::authorize(&plan, Principal::Server)?, ids);
    for TablePair { source, target } in tables {
        cx.txn.set_copy_targets(vec![target.id]);
        let copied = copier.copy(source, target).await;
        cx.txn.set_copy_targets(vec![]);
        copied?;
        for index in target.valid_indexes().filter(|index| index.vector_index().is_some()) {
            cx.view.session.new_graphs.add(target.id, index.id);
        }
    }
    Ok(())
}

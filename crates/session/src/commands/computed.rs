//! Fills the hidden columns of indexes, for CREATE INDEX and REINDEX, and keeps generated columns out of COPY.
//!
//! Invariant: the expressions run with the privileges of the table's owner, as in PostgreSQL.

use super::index_progress;
use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Index, Result, Table, derived_values};
use atoll_ports::progress::Progress;
use atoll_query::row::{self, IndexBuild, Principal, RowPlan};
use atoll_sql::syntax::tree::{Name, QualifiedName};
use std::sync::Arc;

/// Builds the index that a command has just added to the catalog `before`.
pub(super) async fn backfill(
    cx: &StatementContext,
    before: &Catalog,
    command: &CatalogCommand,
    progress: &Progress,
) -> Result<()> {
    let (name, copied) = match command {
        CatalogCommand::CreateIndex { table, .. } => (table, None),
        CatalogCommand::AlterTable { table, change: atoll_model::TableChange::CopyIndex { index, .. } } => {
            (table, Some(*index))
        }
        _ => return Ok(()),
    };
    let Some(table) = cx.catalog().table(name).cloned() else { return Ok(()) };
    let is_new = |index: &&Index| before.table(name).is_none_or(|old| !old.indexes.contains(index));
    let Some(index) = copied.map_or(table.indexes.last(), |id| table.index(id)).filter(is_new) else { return Ok(()) };
    if index.vector_index().is_some() {
        cx.view.session.new_graphs.add(table.id, index.id);
    }
    if copied.is_none() && derived_values::marks_earlier_rows(&table, index) {
        // The sites have written the entries of the latest rows, which an earlier snapshot would not match.
        return cx.txn.check_sees_all_rows(&table).await;
    }
    build(cx, &table, index, progress).await
}

/// Computes the hidden columns of a valid index.
pub(super) async fn build(cx: &StatementContext, table: &Arc<Table>, index: &Index, progress: &Progress) -> Result<()> {
    if index.hidden.is_empty() || index.invalid {
        return Ok(());
    }
    index_progress::begin_pass(progress, cx, table, index);
    Box::pin(start_build(cx, table, index)?.update_all(progress)).await
}

pub(super) fn start_build<'a>(
    cx: &StatementContext,
    table: &'a Arc<Table>,
    index: &'a Index,
) -> Result<IndexBuild<'a>> {
    let cx = cx.restricted_to(cx.catalog().security().owner_of(table.id));
    let plan = RowPlan::empty(&cx.definitions(), cx.identity())?;
    Ok(IndexBuild::new(cx.run_context(), row::authorize(&plan, Principal::Server)?, table, index))
}

/// Returns the column list of COPY. An empty list stays empty, unless the table has generated columns or is a partition
/// with its own order of columns.
pub(super) fn copied_columns(cx: &StatementContext, table: &QualifiedName, listed: &[Name]) -> Result<Vec<Name>> {
    // Binding the statement reports an invalid name.
    let catalog = cx.catalog();
    let name = cx.with_binder(|binder| binder.find_relation(table)).ok().flatten();
    let Some((table, position)) = name.and_then(|name| ddl::table_or_fragment(&catalog, &name).ok()) else {
        return Ok(listed.to_vec());
    };
    let visible = table.listed_columns(position).into_iter();
    let (generated, others): (Vec<_>, Vec<_>) = visible.partition(|column| column.expression.is_some());
    if let Some(column) = generated.iter().find(|column| listed.iter().any(|name| *name == column.name)) {
        let message = format!("column \"{}\" is a generated column", column.name);
        return Err(
            Error::new(ErrorKind::InvalidColumnReference, message).detail("Generated columns cannot be used in COPY.")
        );
    }
    let needs_list =
        listed.is_empty() && (!generated.is_empty() || position.is_some_and(|own| table.has_own_order(own)));
    Ok(if needs_list { others.iter().map(|column| Name::from(&column.name)).collect() } else { listed.to_vec() })
}

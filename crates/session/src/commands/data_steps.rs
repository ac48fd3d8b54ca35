//! The steps of DDL that read or write rows and counters.
//!
//! Invariant: a step that validates or copies a table holds its exclusive lock. Triggers and policies do not apply.

use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, ObjectId, RelationName, Result, Table, TableChange};
use atoll_query::access::Identity;
use atoll_query::references;
use atoll_query::row::{BindOptions, RowPlan};
use atoll_sql::syntax::tree::Dml;
use std::sync::Arc;

fn bind(cx: &StatementContext, statement: &Dml, identity: &Identity) -> Result<Arc<RowPlan>> {
    let options = BindOptions { is_internal: true, ..BindOptions::default() };
    RowPlan::bind(statement, &cx.definitions(), identity, options).map(Arc::new).map_err(Error::without_position)
}

/// Locks tables, or those of the named fragments, against writes.
async fn lock(cx: &StatementContext, names: &[RelationName]) -> Result<Vec<Arc<Table>>> {
    let catalog = cx.catalog();
    let tables: Vec<_> =
        names.iter().filter_map(|name| catalog.tables.get(&catalog.secured_relation(name)?).cloned()).collect();
    cx.txn.lock_definitions(&tables).await?;
    Ok(tables)
}

/// Locks tables against writes, and then returns true if `query` finds a row.
pub(super) async fn finds_row(cx: &StatementContext, locked_tables: &[RelationName], query: &Dml) -> Result<bool> {
    for table in lock(cx, locked_tables).await? {
        // If a site cannot detect newer rows, the query validates the snapshot.
        let checked = cx.txn.check_sees_all_rows(&table).await;
        checked.or_else(|error| if error.kind() == ErrorKind::NotSupported { Ok(()) } else { Err(error) })?;
    }
    Ok(!cx.rows(&bind(cx, query, &ddl::stored_path(cx.identity()))?, &[]).await?.is_empty())
}

pub(super) async fn run(cx: &StatementContext, statement: &Dml) -> Result<()> {
    Box::pin(cx.execute(&bind(cx, statement, cx.identity())?, vec![])).await.map(drop)
}

/// Runs an INSERT that copies all rows of `source`.
pub(super) async fn copy(cx: &StatementContext, source: &RelationName, statement: &Dml) -> Result<()> {
    for table in lock(cx, std::slice::from_ref(source)).await? {
        cx.txn.check_sees_all_rows(&table).await?;
    }
    run(cx, statement).await.map_err(|error| describe_existing_rows(source, error))
}

/// Restates an error about a copied row as one about the rows that the table already has.
fn describe_existing_rows(table: &RelationName, error: Error) -> Error {
    let column = error.message().strip_prefix("null value in column \"").and_then(|rest| rest.split_once("\" of "));
    match (error.kind(), column, error.constraint_name().zip(error.detail_text())) {
        (ErrorKind::NotNullViolation, Some((column, _)), _) => ddl::contains_nulls(table, column),
        (ErrorKind::UniqueViolation, _, Some((index, detail))) => {
            Error::new(error.kind(), format!("could not create unique index \"{index}\""))
                .detail(detail.replace(" already exists.", " is duplicated."))
                .constraint(index)
                .table(table)
        }
        _ => error,
    }
}

/// Positions the new counter of a sequence at `value`, or where its counter in `initial_catalog` is.
pub(super) async fn restart_sequence(
    cx: &StatementContext,
    initial_catalog: &Catalog,
    name: &RelationName,
    value: Option<i64>,
) -> Result<()> {
    let sequence = cx.catalog().sequence(name).cloned().ok_or_else(|| ddl::undefined_table(name))?;
    let (counters, previous) = (cx.shared.cluster.sequences(), initial_catalog.sequence(name));
    let (value, is_called) = match (value, previous) {
        (None, Some(previous)) => counters.sequence_position(previous.id).await?,
        _ => (value.unwrap_or(sequence.start), false),
    };
    ddl::check_within_limits("RESTART", value, sequence.min, sequence.max)?;
    counters.set_sequence(sequence.id, value, is_called).await?;
    // The sequence has a new ID, but keeps its `currval`.
    if let Some(previous) = previous {
        cx.carry_over_currval(previous.id, sequence.id);
    }
    Ok(())
}

/// Rejects the new CHECK constraints of a leaderless table that merged writes could violate.
pub(super) fn check_mergeable(cx: &StatementContext, command: &CatalogCommand) -> Result<()> {
    let catalog = cx.catalog();
    let table = match command {
        CatalogCommand::CreateTable(new) => catalog.table(&new.name),
        CatalogCommand::AlterTable { table, change: TableChange::AddCheck { .. } } => catalog.table(table),
        _ => None,
    };
    let Some(table) = table.filter(|table| table.leaderless().is_some()) else { return Ok(()) };
    table.checks.iter().try_for_each(|check| {
        let read = references::dependencies(&cx.definitions(), &ObjectId::Constraint(table.id, check.name.clone()));
        let mut columns: Vec<_> = table.columns.iter().map(|column| column.id).collect();
        columns.retain(|column| read.contains(&ObjectId::Column(table.id, *column)));
        Catalog::check_mergeable(table, &check.name, &columns)
    })
}

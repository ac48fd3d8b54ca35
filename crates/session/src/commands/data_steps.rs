//! The steps of DDL that read or write rows and counters.
//!
//! Invariants:
//! - A step that validates or copies a table holds its exclusive lock, unless all writers already enforce the
//!   constraint. Triggers and policies do not apply.
//! - Names are resolved for the caller, but stored expressions run as the owner of the table or domain.

use super::read_progress;
use crate::ddl::{self, CopyRole, DdlStep};
use crate::statement::StatementContext;
use atoll_model::{
    Catalog, CatalogCommand, Column, Error, ErrorKind, RelationId, RelationName, Result, Table, TableChange,
};
use atoll_ports::site::Isolation;
use atoll_query::access::Identity;
use atoll_query::datums::visible_positions;
use atoll_query::row::{self, BindOptions, BulkInsert, Principal, RowPlan, RunContext};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Dml, Query};
use std::collections::BTreeSet;
use std::sync::Arc;

const VALIDATING: &str = "validating rows";

pub(super) fn bind(
    cx: &StatementContext,
    statement: &Dml,
    identity: &Identity,
    built_ins_only: bool,
) -> Result<Arc<RowPlan>> {
    let options = BindOptions { is_internal: true, built_ins_only, ..BindOptions::default() };
    RowPlan::bind(statement, &cx.definitions(), identity, options).map(Arc::new).map_err(Error::without_position)
}

/// Returns the named tables, and those of the named fragments.
fn tables(catalog: &Catalog, names: &[RelationName]) -> Vec<Arc<Table>> {
    names.iter().filter_map(|name| catalog.tables().get(&catalog.names().secured_relation(name)?).cloned()).collect()
}

/// Locks tables against writes, and checks that the transaction sees all their rows.
pub(super) async fn lock(cx: &StatementContext, names: &[RelationName]) -> Result<()> {
    let tables = tables(&cx.catalog(), names);
    cx.txn.lock_definitions(&tables).await?;
    for table in &tables {
        cx.txn.check_sees_all_rows(table).await?;
    }
    Ok(())
}

/// Returns the positions of the steps that validate constraints which have been enforced since the committed catalog
/// `since`. No writer can add a violation, so these steps need no lock.
pub(super) fn enforced_checks(catalog: &Catalog, since: &Catalog, steps: &[DdlStep]) -> Vec<usize> {
    let is_unchanged = |table: &Arc<Table>| {
        table.leaderless().is_none() && since.tables().get(&table.id).is_some_and(|old| Arc::ptr_eq(old, table))
    };
    let is_enforced = |pair: &&[DdlStep]| match pair {
        [DdlStep::Check { locked_tables, .. }, DdlStep::Apply(CatalogCommand::AlterTable { change, .. })] => {
            matches!(change, TableChange::SetValid { valid: true, .. })
                && tables(catalog, locked_tables).iter().all(is_unchanged)
        }
        _ => false,
    };
    (0..steps.chunks(2).take_while(is_enforced).count()).map(|pair| 2 * pair).collect()
}

/// Runs a step's validation query while writes continue.
pub(super) async fn check_enforced(cx: &StatementContext, step: &DdlStep) -> Result<()> {
    let DdlStep::Check { locked_tables, query, owner, error, .. } = step else { return Ok(()) };
    // A query can see the commits of two sites out of order, and thus a row without its parent.
    for _ in 0..2 {
        if !finds_violation(cx, locked_tables, query, owner.as_deref()).await? {
            return Ok(());
        }
        cx.txn.begin_statement().await?;
    }
    // Above READ COMMITTED, the violation may have been corrected since the snapshot.
    for table in &tables(&cx.catalog(), locked_tables) {
        cx.txn.check_sees_all_rows(table).await?;
    }
    Err(error.clone())
}

/// Runs a validation query, which reads the named tables, and reports its progress.
pub(super) async fn finds_violation(
    cx: &StatementContext,
    names: &[RelationName],
    query: &Dml,
    owner: Option<&str>,
) -> Result<bool> {
    read_progress::scan(cx, VALIDATING, names, Box::pin(finds_row(cx, query, owner))).await
}

/// Returns true if a query has a row. It can call routines only if it has an `owner` to run as.
pub(super) async fn finds_row(cx: &StatementContext, query: &Dml, owner: Option<&str>) -> Result<bool> {
    let plan = bind(cx, query, &ddl::stored_path(cx.identity()), owner.is_none())?;
    let plan = row::authorize(&plan, Principal::Server)?;
    let as_owner = owner.map(|owner| cx.restricted_to(owner));
    Ok(!as_owner.as_ref().unwrap_or(cx).rows(plan, &[]).await?.is_empty())
}

/// Runs a change that contains none of the caller's expressions.
pub(super) async fn run(cx: &StatementContext, statement: &Dml) -> Result<()> {
    let plan = bind(cx, statement, cx.identity(), true)?;
    let plan = row::authorize(&plan, Principal::Server)?;
    let target = plan.targets.first().ok_or_else(|| Error::internal("a step's statement has no target table"))?;
    let as_owner = cx.restricted_to(cx.catalog().security().owner_of(target.id));
    as_owner.execute(plan, vec![]).await.map(drop)
}

/// Returns true if the steps attach an empty table with several hash fragments, which would only become shards.
/// Restoring a dump attaches every partition that way. The table is not locked yet, so the result may only affect the cost.
pub(super) async fn attaches_empty_shards(cx: &StatementContext, steps: &[DdlStep]) -> Result<bool> {
    let catalog = cx.catalog();
    let source = steps.iter().find_map(|step| match step.command()? {
        CatalogCommand::Transfer(transfer) => catalog.table(&transfer.source),
        _ => None,
    });
    let Some(table) = source.filter(|own| own.fragments.len() > 1) else { return Ok(false) };
    // At the other levels, this read would fix the snapshot before the statement has its locks.
    if catalog.placement().has_declared_fragments(table) || cx.txn.options().isolation != Isolation::ReadCommitted {
        return Ok(false);
    }
    let rows = build::select([build::integer(1)], build::table(ddl::table_name(&catalog, &table.name)), None);
    let query = Dml::from(Query { limit: Some(build::integer(1)), ..rows });
    Ok(!finds_row(cx, &query, None).await?)
}

/// Locks a table against writes, and returns true if one of its rows is outside the bounds of a partition.
pub(super) async fn has_row_outside(
    cx: &StatementContext,
    name: &RelationName,
    bounds: &atoll_model::PartitionBounds,
) -> Result<bool> {
    lock(cx, std::slice::from_ref(name)).await?;
    let table = cx.catalog().table(name).cloned().ok_or_else(|| ddl::undefined_table(name))?;
    let search = cx.txn.has_row_outside(&table, bounds);
    read_progress::scan(cx, VALIDATING, std::slice::from_ref(name), search).await
}

/// Runs an INSERT that copies all rows of `source`. Returns the objects that it uses, such as its source and target.
pub(super) async fn copy(
    cx: &StatementContext,
    initial_catalog: &Catalog,
    source: &RelationName,
    statement: &Dml,
    staging: Option<&RelationName>,
    role: CopyRole,
) -> Result<BTreeSet<RelationId>> {
    lock(cx, std::slice::from_ref(source)).await?;
    let catalog = cx.catalog();
    let plan = bind(cx, statement, cx.identity(), false)?;
    let plan = row::authorize(&plan, Principal::Server)?;
    // A table that this statement has created takes the place of the source, and has no owner of its own yet.
    let existing = plan.targets.iter().map(|table| table.id).find(|id| initial_catalog.objects().has_relation(*id));
    let owned =
        existing.or_else(|| catalog.names().secured_relation(source)).ok_or_else(|| ddl::undefined_table(source))?;
    let as_owner = cx.restricted_to(catalog.security().owner_of(owned));
    cx.txn.set_copy_targets(plan.targets.iter().map(|table| table.id).collect());
    let copying = async {
        match catalog.table(source).zip(staging.and_then(|name| catalog.table(name))) {
            Some((from, to)) if keeps_stored_values(from, to) => {
                Box::pin(copy_stored_values(&as_owner, cx.identity(), from, to)).await
            }
            _ if role == CopyRole::Caller => {
                let run = RunContext { owner_session: Some(as_owner.run_context().session), ..cx.run_context() };
                row::run(plan, run, vec![]).await.map(drop)
            }
            _ => as_owner.execute(plan, vec![]).await.map(drop),
        }
    };
    let copied = read_progress::scan(cx, "copying rows", std::slice::from_ref(source), Box::pin(copying)).await;
    cx.txn.set_copy_targets(vec![]);
    copied.map(|()| plan.objects()).map_err(|error| describe_existing_rows(source, error))
}

/// Returns true if a copy of the rows needs no conversion and computes no visible column.
fn keeps_stored_values(from: &Table, to: &Table) -> bool {
    let is_same = |old: &Column, new: &Column| {
        old.id == new.id && old.ty == new.ty && old.declared == new.declared && new.expression.is_none()
    };
    let old = visible_positions(from);
    let new = visible_positions(to);
    from.leaderless().is_none()
        && old.len() == new.len()
        && old.into_iter().zip(new).all(|(old, new)| is_same(&from.columns[old], &to.columns[new]))
}

async fn copy_stored_values(
    cx: &StatementContext,
    caller: &Identity,
    from: &Arc<Table>,
    to: &Arc<Table>,
) -> Result<()> {
    let plan = BulkInsert::server_plan(&cx.definitions(), caller, to)?;
    let plan = row::authorize(&plan, Principal::Server)?;
    let mut insert = BulkInsert::new(cx.run_context(), plan, visible_positions(to)).await?;
    insert.copy_from(from, &visible_positions(from)).await
}

/// Restates an error about a copied row as one about the rows that the table already has.
fn describe_existing_rows(table: &RelationName, error: Error) -> Error {
    match (error.kind(), error.column_name(), error.constraint_name()) {
        (ErrorKind::NotNullViolation, Some(column), _) => ddl::contains_nulls(table, column),
        (ErrorKind::UniqueViolation, _, Some(index)) => error.clone().while_building_index(index, table),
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
    let counters = cx.shared.cluster.sequences();
    let previous = initial_catalog.sequence(name);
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

/// Positions the sequence of a new column after `last`.
pub(super) async fn continue_sequence(
    cx: &StatementContext,
    name: &RelationName,
    column: &str,
    last: i64,
) -> Result<()> {
    let catalog = cx.catalog();
    let column = catalog.table(name).and_then(|table| table.columns.iter().find(|own| own.name == column));
    let sequence = column.and_then(|column| catalog.sequences().of_column(column)).map(|sequence| sequence.id);
    let sequence = sequence.ok_or_else(|| Error::internal("a new identity column has no sequence"))?;
    cx.shared.cluster.sequences().set_sequence(sequence, last, true).await?;
    Ok(())
}

/// Rejects the new CHECK constraints of a leaderless table that merged writes could violate.
pub(super) fn check_mergeable(cx: &StatementContext, command: &CatalogCommand) -> Result<()> {
    let catalog = cx.catalog();
    let table = match command {
        CatalogCommand::CreateTable(new) => catalog.table(&new.name),
        // A constraint with a whole-row reference also reads a new column.
        CatalogCommand::AlterTable { table, change: TableChange::AddCheck { .. } | TableChange::AddColumn(_) } => {
            catalog.table(table)
        }
        _ => None,
    };
    let Some(table) = table.filter(|table| table.leaderless().is_some()) else { return Ok(()) };
    ddl::relations::layout::check_mergeable(&cx.definitions(), table)
}

//! UNDO TRANSACTION: reads a transaction from the archived change log, and reverses it in the session's transaction.
//!
//! Invariant: the role may read all columns of the changed tables, and could make the inverse changes with ordinary
//! statements. That is checked before any table or row is locked.

use crate::backups::logged::{ArchivedLog, LoggedTransaction, parse_stamp};
use crate::ddl::table_name;
use crate::statement::StatementContext;
use crate::statement::logged_changes::{TableKind, qualified_name};
use atoll_backup::log::{EarlierRow, visit_earlier_rows};
use atoll_model::{
    Catalog, Column, Error, ErrorKind, FragmentId, RelationId, Result, Row, SqlType, Table, TriggerFiring, Value, text,
};
use atoll_ports::change_log::LogPosition;
use atoll_ports::cluster::TableLock;
use atoll_ports::session::{Execution, Notice, ResultColumn};
use atoll_query::row::undo::{self, Caller, ChangedTable, NetChanges, RowCounts};
use atoll_query::row::{self, RunContext};
use atoll_query::rows::number;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{ExprKind, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const TAG: &str = "UNDO TRANSACTION";
const RESTORE_HINT: &str = "Use RESTORE TABLE with AS OF to get the earlier rows.";

/// Maximum number of times that the tables are locked again because one has changed in the meantime.
const MAX_LOCK_ATTEMPTS: u32 = 10;

pub(crate) fn columns() -> Vec<ResultColumn> {
    let count = |name: &str| ResultColumn::new(name, SqlType::Int8);
    vec![ResultColumn::new("table_name", SqlType::Text), count("inserted"), count("updated"), count("deleted")]
}

pub(super) async fn run(cx: &StatementContext, id: &str, options: &[(Name, String)]) -> Result<Execution> {
    let is_dry_run = is_dry_run(options)?;
    let stamp = parse_stamp(id)?;
    cx.txn.require_own_node()?;
    if cx.view.is_read_only() {
        return Err(Error::new(
            ErrorKind::ReadOnlyTransaction,
            format!("cannot execute {TAG} in a read-only transaction"),
        ));
    }
    let run = cx.run_context();
    let mut log = ArchivedLog::open(&cx.shared, &|end| end.stamp >= stamp).await?;
    let transaction = log.find(stamp, &run).await?;
    let logged = transaction.catalog.clone();
    let position = transaction.position;
    let mut changes = collect(cx, &run, transaction).await?;
    check_tables(cx, &logged, &changes)?;
    add_removed_values(&run, &log, position, &mut changes).await?;
    lock_tables(cx, &logged, &changes).await?;
    let replaced = tables_with_new_fragments(&cx.catalog(), &changes);
    if !replaced.is_empty() {
        Box::pin(check_not_rewritten(cx, &run, position, &replaced)).await?;
        // The tables stay locked, but the snapshot may have become old.
        lock_tables(cx, &logged, &changes).await?;
    }

    let definitions = cx.definitions();
    let caller = Caller { cx: &run, definitions: &definitions, identity: cx.identity(), role: cx };
    let counts = if is_dry_run { try_out(caller, changes).await? } else { undo::reverse(caller, changes).await? };
    let row = |(table, counts): (Arc<Table>, RowCounts)| -> Row {
        let name = Value::Text(qualified_name(definitions.catalog(), &table));
        vec![name, number(counts.inserted), number(counts.updated), number(counts.deleted)]
    };
    let rows = counts.into_iter().filter(|(_, counts)| *counts != RowCounts::default()).map(row).collect();
    Ok(Execution::Rows { columns: columns().into(), rows, tag: TAG })
}

fn is_dry_run(options: &[(Name, String)]) -> Result<bool> {
    let mut is_dry_run = false;
    for (name, value) in options {
        if name.as_str() != "dry_run" {
            return Err(Error::invalid_value(format!("unrecognized {TAG} option \"{name}\"")));
        }
        let invalid = |_| Error::invalid_value(format!("option \"{name}\" requires a Boolean value"));
        is_dry_run = text::parse_bool(value).map_err(invalid)?;
    }
    Ok(is_dry_run)
}

/// Reverses the changes and checks the deferred constraints, but then rolls all that back.
async fn try_out(caller: Caller<'_>, changes: NetChanges) -> Result<Vec<(Arc<Table>, RowCounts)>> {
    let RunContext { txn, nesting, .. } = caller.cx;
    let savepoint = nesting.trackers.savepoint(&**txn);
    let result = async {
        let counts = undo::reverse(caller, changes).await?;
        let checked = txn.set_constraints(None, false).await;
        checked.map(|()| counts).map_err(|error| row::redact_violation(error, &**txn, caller.identity, &[]))
    };
    let result = result.await;
    nesting.trackers.rollback_to(&**txn, savepoint);
    txn.release(savepoint);
    result
}

fn refusal(reason: &str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("cannot undo the transaction because {reason}"))
}

/// Returns the changes to reverse. Events stay, because their consumers may have acted on them.
async fn collect(cx: &StatementContext, run: &RunContext, transaction: LoggedTransaction) -> Result<NetChanges> {
    let LoggedTransaction { catalog, has_ddl, rows, .. } = transaction;
    if has_ddl {
        return Err(refusal("it had DDL or TRUNCATE").hint(RESTORE_HINT));
    }
    let mut changes = NetChanges::new(run)?;
    let mut kinds = BTreeMap::<RelationId, TableKind>::new();
    for entry in rows {
        let (id, rows) = entry?;
        let table = catalog.tables().get(&id).ok_or_else(|| refusal("one of its tables is unknown"))?;
        match *kinds.entry(id).or_insert_with(|| TableKind::of(&catalog, table, cx.identity().database)) {
            TableKind::Ordinary | TableKind::Blobs | TableKind::LargeObjects => {
                changes.add(table, rows.into_changes(table), run)?;
            }
            TableKind::Topic | TableKind::Internal => {}
            TableKind::OtherDatabase => return Err(refusal("it belongs to another database")),
        }
        tokio::task::coop::consume_budget().await;
    }
    if changes.tables().next().is_none() {
        return Err(refusal("it has changed only topics or internal tables"));
    }
    if kinds.values().any(|kind| *kind == TableKind::Topic) {
        cx.notice(Notice::new("WARNING", "01000", "the transaction's changes to topics are not undone"));
    }
    Ok(changes)
}

/// Checks the role's privileges, and that the changes fit the tables of the statement's catalog. Returns those tables.
fn check_tables(cx: &StatementContext, logged: &Catalog, changes: &NetChanges) -> Result<Vec<Arc<Table>>> {
    let catalog = cx.catalog();
    let denied = || {
        Error::new(ErrorKind::InsufficientPrivilege, "permission denied to undo the transaction")
            .detail("It has changed rows or columns that the role cannot read.")
    };
    let mut tables = Vec::new();
    for changed in changes.tables() {
        let Some(table) = catalog.tables().get(&changed.logged.id) else {
            return Err(refusal("one of its tables has been dropped").hint(RESTORE_HINT));
        };
        match TableKind::of(&catalog, table, cx.identity().database) {
            TableKind::LargeObjects if !cx.is_superuser() => return Err(denied()),
            // An object names its owner and grantees.
            TableKind::LargeObjects if logged.roles().keys().any(|role| !catalog.roles().contains_key(role)) => {
                return Err(refusal("it has changed large objects, and a role has been dropped or renamed since"));
            }
            // The content of a blob without a row can be removed at any time.
            TableKind::Blobs if changed.has_deletes => {
                return Err(refusal("it has deleted blobs").hint("Upload the blobs again."));
            }
            _ => {}
        }
        let query = build::select([build::star()], build::table(table_name(&catalog, &table.name)), None);
        match cx.authorize_statement(&query.into()) {
            Err(error) if error.kind() == ErrorKind::InsufficientPrivilege => return Err(denied()),
            checked => checked?,
        }
        undo::check_compatible(&changed.logged, table)?;
        check_changes(cx, &catalog, table, changed)?;
        check_may_skip_triggers(cx, &catalog, table)?;
        tables.push(table.clone());
    }
    Ok(tables)
}

/// Checks that the role could make the inverse changes to a table.
fn check_changes(cx: &StatementContext, catalog: &Catalog, table: &Table, changed: &ChangedTable) -> Result<()> {
    let name = || table_name(catalog, &table.name);
    let assignable = || table.columns.iter().filter(|column| !column.hidden && column.expression.is_none());
    if changed.has_inserts {
        cx.authorize_statement(&build::delete(name(), None).into())?;
    }
    if changed.has_deletes {
        let columns: Vec<Name> = assignable().map(|column| Name::from(column.name.as_str())).collect();
        cx.authorize_statement(&row::insert_statement(name(), &columns))?;
    }
    let assignment = |column: &Column| build::assignment(&column.name, ExprKind::Default.into());
    let assignments: Vec<_> =
        assignable().filter(|column| changed.updated.contains(&column.id)).map(assignment).collect();
    if !assignments.is_empty() {
        cx.authorize_statement(&build::update(name(), assignments, None).into())?;
    }
    cx.txn.check_writable(table)
}

/// Checks that the role could disable the table's triggers, which may guard or record its changes.
fn check_may_skip_triggers(cx: &StatementContext, catalog: &Catalog, table: &Table) -> Result<()> {
    if catalog.triggers().of(table.id).iter().all(|trigger| trigger.firing == TriggerFiring::Disabled) {
        return Ok(());
    }
    let authorization = cx.authorization();
    let latest = authorization.current();
    let owner = latest.security().owner_of(table.id);
    if latest.security().has_privileges_of_role(&cx.identity().current_user, owner) {
        return Ok(());
    }
    let message = format!("must be owner of table {}", qualified_name(catalog, table));
    Err(Error::new(ErrorKind::InsufficientPrivilege, message).detail("The table has triggers, which would not run."))
}

/// Finds the large values that the transaction has removed without logging them.
async fn add_removed_values(
    run: &RunContext,
    log: &ArchivedLog,
    position: LogPosition,
    changes: &mut NetChanges,
) -> Result<()> {
    let tables: Vec<_> = changes.tables().filter(|own| own.lacks_values()).map(|own| own.logged.clone()).collect();
    if tables.is_empty() {
        return Ok(());
    }
    let mut visit = |table: RelationId, step: EarlierRow| match step {
        EarlierRow::Written(row) => changes.add_earlier_row(table, row, run),
        EarlierRow::Reset => {
            changes.clear_earlier_rows(table);
            Ok(())
        }
    };
    visit_earlier_rows(&log.store, position, &tables, &mut visit).await
}

/// Returns the changed tables that have kept none of their fragments. Only those can have been rewritten.
fn tables_with_new_fragments(catalog: &Catalog, changes: &NetChanges) -> Vec<Arc<Table>> {
    let mut tables = Vec::new();
    for changed in changes.tables() {
        let Some(table) = catalog.tables().get(&changed.logged.id) else { continue };
        let earlier: BTreeSet<FragmentId> = changed.logged.fragments.iter().map(|fragment| fragment.id).collect();
        if !table.fragments.iter().any(|fragment| earlier.contains(&fragment.id)) {
            tables.push(table.clone());
        }
    }
    tables
}

/// Searches the log after `position` for a rewrite of one of `tables`. A rewrite can compute new values for all rows,
/// as with USING, and leave no trace of that in the definition. A restored row would lack those values.
async fn check_not_rewritten(
    cx: &StatementContext,
    run: &RunContext,
    position: LogPosition,
    tables: &[Arc<Table>],
) -> Result<()> {
    let mut log = ArchivedLog::open(&cx.shared, &|_| false).await?;
    let times = position.stamp.time..=i64::MAX;
    while let Some(later) = log.next(&times, run).await? {
        if let Some(table) = tables.iter().find(|table| later.rewritten.contains(&table.id)) {
            return Err(refusal(&format!("table \"{}\" has been rewritten since", table.name)).hint(RESTORE_HINT));
        }
    }
    Ok(())
}

/// Locks the tables, under definitions that have passed the checks.
async fn lock_tables(cx: &StatementContext, logged: &Catalog, changes: &NetChanges) -> Result<()> {
    let mut attempts = 0;
    loop {
        // Reading the log may have taken long.
        cx.txn.begin_statement().await?;
        cx.txn.fix_snapshot().await?;
        let mut locked = Ok(());
        for table in check_tables(cx, logged, changes)? {
            locked = cx.txn.lock_table(&table, TableLock::Write).await;
            if locked.is_err() {
                break;
            }
        }
        attempts += 1;
        match locked {
            Err(error) if error.is_before_any_effect() && attempts < MAX_LOCK_ATTEMPTS => {}
            result => return result,
        }
    }
}

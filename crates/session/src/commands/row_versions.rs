//! Adds the hidden column that stores `xmin` when a statement first reads it. The role need not own the table,
//! but only a role that may write to it can keep it locked.
//!
//! Invariant: once a statement has read a row's `xmin`, every change that its snapshot lacks stores another value. The
//! column is therefore added under the table's exclusive lock, before the snapshot. Each addition gives the existing
//! rows a new value, because a rollback or a copy by DDL can have removed the column.

use super::locks;
use crate::statement::{SessionView, StatementContext};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Privileges, RelationId, Result, Securable, Table, TableChange,
};
use atoll_ports::site::{BranchOptions, Isolation};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum lock wait of a separate transaction. It may be waiting for its own session, which no detector would see.
const SEPARATE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the column for a client's statement in an open transaction, whose catalog then has it. A separate transaction
/// is preferred, because it blocks writers only briefly, and no rollback undoes it.
pub(crate) async fn add_in_block(cx: &StatementContext, table: &Arc<Table>) -> Result<()> {
    let txn = &cx.txn;
    let may_lock = may_keep_lock(cx, table);
    if (may_lock && txn.has_writes()) || cx.catalog().schemas().is_temporary(table.name.schema()) {
        return add(cx, table.id).await;
    }
    if txn.has_fixed_snapshot() {
        if may_lock && txn.check_sees_all_rows(table).await.is_ok() {
            return add(cx, table.id).await;
        }
        add_separately(cx, table.id, SEPARATE_LOCK_TIMEOUT).await?;
        return Err(older_snapshot(table));
    }
    match add_separately(cx, table.id, SEPARATE_LOCK_TIMEOUT).await {
        Err(error) if error.kind() == ErrorKind::LockTimeout && may_lock => add(cx, table.id).await,
        Ok(()) => {
            txn.begin_statement().await?;
            if txn.options().isolation != Isolation::ReadCommitted {
                txn.fix_snapshot().await?;
            }
            without_versions(cx, table.id).map_or(Ok(()), |table| Err(older_snapshot(&table)))
        }
        result => result,
    }
}

/// Adds the column for a statement of a routine. Only a volatile routine can continue with a newer snapshot.
pub(crate) async fn add_in_routine(cx: &StatementContext, table: &Table, is_volatile: bool) -> Result<()> {
    cx.txn.require_own_node()?;
    if is_volatile && may_keep_lock(cx, table) {
        return add(cx, table.id).await;
    }
    add_separately(cx, table.id, SEPARATE_LOCK_TIMEOUT).await?;
    let error = older_snapshot(table);
    Err(if cx.txn.has_writes() { error } else { error.before_any_effect() })
}

/// Returns true if the statement's transaction may block the table's writers until it ends.
fn may_keep_lock(cx: &StatementContext, table: &Table) -> bool {
    let held =
        cx.txn.latest_catalog().security().privileges_of(&cx.identity().current_user, Securable::Relation(table.id));
    let writes = [Privileges::INSERT, Privileges::UPDATE, Privileges::DELETE];
    !cx.txn.options().read_only && writes.into_iter().any(|privilege| held.contains(privilege))
}

/// Adds the column in a transaction of its own.
pub(crate) async fn add_separately(cx: &StatementContext, table: RelationId, lock_timeout: Duration) -> Result<()> {
    let txn = cx.view.session.begin(BranchOptions { lock_timeout, ..BranchOptions::default() });
    cx.view.session.check_private()?;
    txn.begin_statement().await?;
    let cx = StatementContext::new(SessionView { txn: txn.clone(), ..(*cx.view).clone() });
    if without_versions(&cx, table).is_some() {
        apply(&cx, table).await?;
    }
    txn.commit().await.map(drop)
}

/// Adds the column in the statement's transaction.
async fn add(cx: &StatementContext, table: RelationId) -> Result<()> {
    let before = cx.catalog();
    apply(cx, table).await?;
    let after = cx.catalog();
    let hint = "Select xmin from the table once in an ordinary query.";
    cx.view.session.nesting.check_unused(&before, &after, "add xmin to").map_err(|error| error.hint(hint))?;
    match after.tables().get(&table) {
        Some(table) if cx.txn.has_fixed_snapshot() => cx.txn.check_sees_all_rows(table).await,
        _ => Ok(()),
    }
}

async fn apply(cx: &StatementContext, table: RelationId) -> Result<()> {
    while locks::lock_relations(cx, &[table]).await? {}
    let Some(table) = without_versions(cx, table) else { return Ok(()) };
    // The existing rows must differ from those that this transaction writes later.
    let change = TableChange::AddRowVersion(cx.shared.cluster.begin(BranchOptions::default()).row_version());
    cx.txn.apply(CatalogCommand::AlterTable { table: table.name.clone(), change }).await
}

/// Returns true if one of these objects is a table that stores `xmin`.
pub(super) fn are_stored(catalog: &Catalog, objects: &BTreeSet<RelationId>) -> bool {
    objects.iter().filter_map(|id| catalog.tables().get(id)).any(|table| table.row_version_position().is_some())
}

/// Adds the column to the tables among `objects`, between which DDL has copied rows with an `xmin`. The rows get the
/// transaction's ID, so that a client which asks for the rows since an earlier ID misses none.
pub(super) async fn add_to_copies(cx: &StatementContext, objects: &[RelationId]) -> Result<()> {
    for id in objects {
        let Some(table) = without_versions(cx, *id).filter(|table| table.leaderless().is_none()) else { continue };
        cx.txn.public_id().await?;
        let change = TableChange::AddRowVersion(cx.txn.row_version());
        cx.txn.apply(CatalogCommand::AlterTable { table: table.name.clone(), change }).await?;
    }
    Ok(())
}

fn without_versions(cx: &StatementContext, table: RelationId) -> Option<Arc<Table>> {
    cx.catalog().tables().get(&table).filter(|table| table.row_version_position().is_none()).cloned()
}

fn older_snapshot(table: &Table) -> Error {
    let message = format!("the snapshot is older than the first use of xmin in table \"{}\"", table.name);
    Error::new(ErrorKind::SerializationFailure, message).hint("Run the transaction again.")
}

//! Discards the hidden parts of schema changes that will not be committed.
//!
//! A session does that when it fails or rolls back, so that later statements do not meet them. A job handles what
//! remains after a lost connection, a crash or a long wait.

use crate::commands::{locks, phase};
use crate::statement::StatementContext;
use atoll_model::{Catalog, Footprint, RelationId, Result, Table, probes};
use atoll_ports::cluster::TableLock;
use atoll_ports::task::delay_point;
use std::time::Duration;

/// Maximum time that a rollback waits for the writers of a table.
const ROLLBACK_WAIT: Duration = Duration::from_secs(1);

/// Maximum time that the job waits for the owner of a preparation, and then for the writers of its table.
const OWNER_WAIT: Duration = Duration::from_millis(100);
const WRITERS_WAIT: Duration = Duration::from_secs(5);

/// Discards the session's preparations that the transaction still sees. The first `skipped` ones may be in progress.
pub(crate) async fn discard_leftovers(cx: &StatementContext, skipped: usize) {
    let preparations = cx.view.session.preparations.lock().get(skipped..).unwrap_or_default().to_vec();
    let timeout = cx.txn.options().lock_timeout;
    cx.txn.set_lock_timeout(ROLLBACK_WAIT);
    for (table, id) in preparations {
        let catalog = cx.txn.latest_catalog();
        if !exists(&catalog, table, id) {
            continue;
        }
        let mut footprint = Footprint::default();
        footprint.alter(&catalog, table);
        let result = if cx.txn.can_delegate(&footprint) {
            phase::run(cx, |cx: StatementContext| async move { discard(&cx, table, id).await }).await
        } else {
            probes::rare("schema change: a savepoint has undone the switch");
            discard(cx, table, id).await
        };
        if let Err(error) = result {
            tracing::debug!(%error, "left the hidden parts of a schema change to the background job");
        }
    }
    cx.txn.set_lock_timeout(timeout);
}

/// Discards the preparation of a table, unless a statement still owns it.
///
/// # Errors
/// Those of DDL. A conflict is not an error, because the caller tries again.
pub(crate) async fn discard_if_abandoned(cx: &StatementContext, table: RelationId, id: u64) -> Result<()> {
    let attempt = async {
        cx.txn.set_lock_timeout(OWNER_WAIT);
        cx.txn.lock_preparation(table, TableLock::Write).await?;
        cx.txn.set_lock_timeout(WRITERS_WAIT);
        delay_point("schema change: before abandoned parts are discarded").await;
        phase::run(cx, |cx: StatementContext| async move { discard(&cx, table, id).await }).await
    };
    match attempt.await {
        Err(error) if error.kind().is_conflict() => Ok(()),
        result => result,
    }
}

/// Returns true if a table has the preparation with this ID.
pub(super) fn exists(catalog: &Catalog, table: RelationId, id: u64) -> bool {
    catalog.tables().get(&table).is_some_and(|table| table.has_preparation(id))
}

/// Returns true if the session has begun the preparation of a table. A statement whose node has left the cluster's term
/// has lost its lock, and can find the preparation of another one.
pub(super) fn is_own(cx: &StatementContext, table: &Table) -> bool {
    cx.view.session.preparations.lock().iter().any(|(own, id)| *own == table.id && table.has_preparation(*id))
}

async fn discard(cx: &StatementContext, table: RelationId, id: u64) -> Result<()> {
    locks::lock_relations(cx, &[table]).await?;
    if exists(&cx.catalog(), table, id) { locks::discard_preparation(cx, table).await.map(drop) } else { Ok(()) }
}

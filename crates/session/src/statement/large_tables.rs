//! Decides which tables and changes are large, and applies `atoll.blocking_ddl` to statements that block such a table.

use super::StatementContext;
use crate::settings::{BLOCKING_DDL, ONLINE_DDL_THRESHOLD, Settings};
use atoll_model::{Error, ErrorKind, RelationName, Result, Table, probes};
use atoll_ports::join::join_all;
use atoll_ports::session::Notice;
use atoll_query::row::MIN_LARGE_CHANGE_ROWS;
use futures::future::BoxFuture;
use std::ops::Range;

/// A wider row counts as several, so that a table of few large values is large too.
const ROW_BYTES: u64 = 1024;

/// Maximum number of fragments whose sizes are requested together.
const CONCURRENT_REQUESTS: usize = 32;

/// Returns true if other sessions can write to a table.
pub(crate) fn is_shared(cx: &StatementContext, table: &Table) -> bool {
    let committed = cx.shared.cluster.catalog();
    committed.tables().contains_key(&table.id) && !committed.schemas().is_temporary(table.name.schema())
}

/// Returns true if the fragments at these positions have at least `atoll.online_ddl_threshold` rows.
pub(crate) async fn is_large(cx: &StatementContext, table: &Table, positions: Range<usize>) -> bool {
    let threshold = probes::threshold("schema change: rows of a large table", 0, threshold_setting(cx.settings()));
    let sites = cx.shared.cluster.sites();
    let positions: Vec<usize> = positions.collect();
    let mut rows = 0;
    for chunk in positions.chunks(CONCURRENT_REQUESTS) {
        if rows >= threshold {
            break;
        }
        // The cached sizes lag behind a load.
        let mut requests = Vec::with_capacity(chunk.len());
        for position in chunk {
            requests.push(sites.current_size(table, table.fragments[*position].id));
        }
        for size in join_all(requests).await.into_iter().flatten() {
            rows += size.rows.max(size.bytes / ROW_BYTES);
        }
    }
    rows >= threshold
}

/// Returns the number of rows from which a change is large.
pub(crate) fn large_change_rows(settings: &Settings) -> u64 {
    threshold_setting(settings).max(MIN_LARGE_CHANGE_ROWS)
}

fn threshold_setting(settings: &Settings) -> u64 {
    settings.get(ONLINE_DDL_THRESHOLD).ok().and_then(|rows| rows.parse().ok()).unwrap_or(0)
}

/// Warns that the statement blocks the writers of a table or partition.
///
/// # Errors
/// `NotInPrerequisiteState` instead of the warning, if the setting is `error`.
pub(crate) fn report_blocking(cx: &StatementContext, name: &RelationName, detail: &str, hint: &str) -> Result<()> {
    if refuses_blocking(cx.settings()) {
        let message = format!("statement would block writes to large table \"{name}\"");
        let hint = format!("{hint} To run the statement anyway, set {BLOCKING_DDL} to \"warn\".");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).detail(detail).hint(hint));
    }
    let message = format!("statement blocks writes to large table \"{name}\"");
    cx.notice(Notice::new("WARNING", "01000", message).hint(hint));
    cx.view.session.flush_notices();
    Ok(())
}

fn refuses_blocking(settings: &Settings) -> bool {
    settings.get(BLOCKING_DDL).is_ok_and(|value| value == "error")
}

/// See [`SessionAccess::check_large_change`](atoll_query::access::SessionAccess::check_large_change). It warns once in
/// a transaction.
pub(super) async fn check_large_change(cx: &StatementContext) -> Result<()> {
    let transaction = Some(cx.txn.id());
    let has_warned = cx.view.session.warned_transaction.is_used_and(|warned| *warned == transaction);
    if has_warned && !refuses_blocking(cx.settings()) {
        return Ok(());
    }
    let Some(name) = blocked_table(cx).await else { return Ok(()) };
    let detail = "An earlier schema change has locked the table until the transaction ends.";
    let hint = "Commit the schema change first, and change the rows in another transaction.";
    report_blocking(cx, &name, detail, hint)?;
    *cx.view.session.warned_transaction.lock() = transaction;
    Ok(())
}

/// Calls [`check_large_change`] if the changes since the transaction's DDL are large together. It misses fewer than
/// [`MIN_LARGE_CHANGE_ROWS`] of the earliest rows.
pub(crate) fn check_changed_rows(cx: StatementContext, last_rows: u64) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        if cx.txn.tables_locked_by_ddl().is_empty() {
            return Ok(());
        }
        let rows = cx.view.session.changed_rows.since_first_check(cx.txn.id(), last_rows);
        if rows >= large_change_rows(cx.settings()) { check_large_change(&cx).await } else { Ok(()) }
    })
}

/// Returns a large table whose writers wait for the transaction's DDL.
async fn blocked_table(cx: &StatementContext) -> Option<RelationName> {
    let own = cx.catalog();
    let committed = cx.shared.cluster.catalog();
    for id in cx.txn.tables_locked_by_ddl() {
        // After a rewrite, only the committed fragments have sizes.
        let Some(table) = committed.tables().get(&id) else { continue };
        let has_writers = own.tables().contains_key(&id)
            && is_shared(cx, table)
            && !table.is_entry_table()
            && committed.materialized_view(&table.name).is_none();
        if has_writers && is_large(cx, table, 0..table.fragments.len()).await {
            return Some(table.name.clone());
        }
    }
    None
}

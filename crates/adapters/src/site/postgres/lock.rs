//! Row locks and value locks at a PostgreSQL site.
//!
//! Row locks are the server's own, in all four of its modes. A value lock ([`locks`]) is an advisory lock on the
//! value's hash, so hash collisions only cause extra waiting.
//!
//! Invariant: two transactions that write the same value to an index that spans fragments never run concurrently.

use super::branch::{BranchInner, ReadSnapshot, decode_row};
use super::connection::SiteConnection;
use super::layout::Layout;
use super::predicate::with_pg_types;
use super::snapshot::Visibility;
use super::types;
use super::values::{ArrayParam, Param, Raw, array_param_type};
use crate::site::{index_columns, locks};
use atoll_model::{Error, IndexId, Result, Row, Value};
use atoll_ports::site::{Isolation, LockMode, LockWait, LockedRow};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_postgres::types::Type;

/// The maximum number of keys in one statement.
const MAX_KEYS_PER_STATEMENT: usize = 1000;

/// Locks rows and returns their latest versions.
pub(super) async fn lock(
    inner: &Arc<BranchInner>,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockedRow>> {
    locks::check_keys(&layout.table, keys)?;
    inner.site.rollbacks.wait_before_locking(wait).await;
    let conn = inner.transaction_for_write().await?;
    let mut locked_rows = Vec::with_capacity(keys.len());
    for keys in keys.chunks(MAX_KEYS_PER_STATEMENT) {
        let locked = lock_chunk(&conn, layout, keys, mode, wait).await;
        let locked = inner
            .record_table_failure(layout, locked.map_err(|e| locks::convert_nowait_error(e, &layout.table, wait)))?;
        locked_rows.extend(detect_changes(inner, &conn, locked).await?);
    }
    Ok(locked_rows)
}

fn locking_clause(mode: LockMode) -> &'static str {
    match mode {
        LockMode::KeyShared => "FOR KEY SHARE",
        LockMode::Shared => "FOR SHARE",
        LockMode::NoKeyExclusive => "FOR NO KEY UPDATE",
        LockMode::Exclusive => "FOR UPDATE",
    }
}

/// The result of trying to lock one row.
struct LockAttempt {
    locked: bool,
    row: Option<Row>,
    xmin: u32,
}

async fn lock_chunk(
    conn: &SiteConnection,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockAttempt>> {
    let mut attempts: Vec<LockAttempt> =
        keys.iter().map(|_| LockAttempt { locked: true, row: None, xmin: 0 }).collect();
    let clause = format!("{} OF t{}", locking_clause(mode), locks::wait_clause(wait));
    let columns: Vec<String> =
        (0..layout.table.columns.len()).map(|position| format!("t.{}", layout.column(position))).collect();
    let columns = columns.join(", ");
    let rows = match keys {
        [key] => {
            let sql = format!(
                "SELECT 1::bigint, t.xmin, {columns} FROM {} t WHERE {} {clause}",
                layout.relation, layout.key_condition
            );
            let params: Vec<Param<'_>> =
                layout.key.iter().zip(key).map(|(position, v)| Param(layout.ty(*position), v)).collect();
            conn.query(&sql, &with_pg_types(&params)).await?
        }
        _ => {
            let (from_clause, params) = join_with_keys(layout, keys);
            let sql = format!("SELECT u.n, t.xmin, {columns} {from_clause} ORDER BY u.n {clause}");
            let params: Vec<_> = params.iter().map(|p| (p as _, array_param_type(p.0))).collect();
            conn.query(&sql, &params).await?
        }
    };
    for row in &rows {
        let n = read_i64(row, 0)?;
        let xid = read_xid(row, 1)?;
        if let Some(attempt) = usize::try_from(n - 1).ok().and_then(|n| attempts.get_mut(n)) {
            *attempt = LockAttempt { locked: true, row: Some(decode_row(layout, row, 2)?), xmin: xid };
        }
    }
    if wait == LockWait::SkipLocked && rows.len() < keys.len() {
        // Distinguish missing rows from rows that another transaction has locked.
        let (from_clause, params) = join_with_keys(layout, keys);
        let params: Vec<_> = params.iter().map(|p| (p as _, array_param_type(p.0))).collect();
        for row in conn.query(&format!("SELECT u.n {from_clause}"), &params).await? {
            let key_index = usize::try_from(read_i64(&row, 0)? - 1).ok();
            if let Some(attempt) = key_index.and_then(|n| attempts.get_mut(n)).filter(|attempt| attempt.row.is_none()) {
                attempt.locked = false;
            }
        }
    }
    Ok(attempts)
}

/// Returns a `FROM` clause that joins a numbered list of keys with the table, and its array parameters.
fn join_with_keys<'a>(layout: &'a Layout, keys: &'a [Vec<Value>]) -> (String, Vec<ArrayParam<'a>>) {
    let lists: Vec<String> = (1..=layout.key.len()).map(|n| format!("${n}")).collect();
    let names: Vec<String> = (0..layout.key.len()).map(|n| format!("k{n}")).collect();
    let comparisons: Vec<String> = layout
        .key
        .iter()
        .enumerate()
        .map(|(n, position)| {
            format!("t.{} = u.k{n}{}", layout.column(*position), types::unnest_cast(layout.ty(*position)))
        })
        .collect();
    let sql = format!(
        "FROM unnest({}) WITH ORDINALITY AS u({}, n) JOIN {} t ON {}",
        lists.join(", "),
        names.join(", "),
        layout.relation,
        comparisons.join(" AND ")
    );
    let params = layout
        .key
        .iter()
        .enumerate()
        .map(|(n, position)| ArrayParam(layout.ty(*position), keys.iter().map(|k| &k[n]).collect()));
    (sql, params.collect())
}

fn read_i64(row: &tokio_postgres::Row, position: usize) -> Result<i64> {
    row.try_get(position).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))
}

/// Reads a system column of type `xid`.
fn read_xid(row: &tokio_postgres::Row, position: usize) -> Result<u32> {
    let raw = row
        .try_get::<_, Raw<'_>>(position)
        .map_err(|e| Error::internal(format!("could not decode row from site: {e}")))?;
    raw.0
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes)
        .ok_or_else(|| Error::internal("site returned a row without a transaction id"))
}

/// Determines for each locked row whether it has changed since the statement's snapshot.
async fn detect_changes(
    inner: &BranchInner,
    conn: &SiteConnection,
    attempts: Vec<LockAttempt>,
) -> Result<Vec<LockedRow>> {
    let read_snapshot =
        if inner.options.isolation == Isolation::ReadCommitted { inner.read_snapshot() } else { ReadSnapshot::NotRead };
    let newer_xid: Vec<Option<u64>> = {
        let ended = inner.ended_transactions.lock();
        let newer_xid = |attempt: &LockAttempt| match &read_snapshot {
            ReadSnapshot::Oldest(snapshot) if attempt.row.is_some() => match snapshot.visibility(attempt.xmin) {
                Visibility::Visible => None,
                Visibility::Uncertain(xid) if ended.earlier_statements.contains(&xid) => None,
                Visibility::Invisible(xid) | Visibility::Uncertain(xid) => Some(xid),
            },
            _ => None,
        };
        attempts.iter().map(newer_xid).collect()
    };
    let xids: BTreeSet<u64> = newer_xid.iter().flatten().copied().collect();
    let uncommitted = inner.record_failure(filter_uncommitted(conn, &xids).await)?;
    inner.ended_transactions.lock().current_statement.extend(xids.difference(&uncommitted));
    let changed = |attempt: &LockAttempt, newer_xid: Option<u64>| match (&read_snapshot, &attempt.row) {
        (ReadSnapshot::NotRead, _) => false,
        // A statement locks only keys that it has read, so a missing row has been deleted.
        (ReadSnapshot::Unknown, _) | (ReadSnapshot::Oldest(_), None) => true,
        (ReadSnapshot::Oldest(_), Some(_)) => newer_xid.is_some_and(|xid| !uncommitted.contains(&xid)),
    };
    let rows = attempts.into_iter().zip(newer_xid).map(|(attempt, newer_xid)| {
        let changed = attempt.locked && changed(&attempt, newer_xid);
        LockedRow { locked: attempt.locked, row: attempt.row, changed }
    });
    Ok(rows.collect())
}

/// Returns those of the given transactions that have not committed. They all wrote rows that this transaction could
/// lock, so an uncommitted one is this transaction, one of its subtransactions, or an old id that looks like a future
/// one after wraparound.
async fn filter_uncommitted(conn: &SiteConnection, transactions: &BTreeSet<u64>) -> Result<BTreeSet<u64>> {
    if transactions.is_empty() {
        return Ok(BTreeSet::new());
    }
    let texts: Vec<String> = transactions.iter().map(u64::to_string).collect();
    // `pg_xact_status` raises an error for a future transaction id.
    let sql = "SELECT x FROM unnest($1) AS x WHERE CASE WHEN x::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
               THEN pg_xact_status(x::xid8) = 'in progress' ELSE true END";
    let rows = conn.query(sql, &[(&texts, Type::TEXT_ARRAY)]).await?;
    let parse_xid = |row: &tokio_postgres::Row| row.try_get::<_, String>(0).ok()?.parse().ok();
    Ok(rows.iter().filter_map(parse_xid).collect())
}

/// Locks the given values of a unique index and returns the latest row that has them.
pub(super) async fn find_unique(
    inner: &Arc<BranchInner>,
    layout: &Layout,
    index: Option<IndexId>,
    values: &[Value],
    mode: LockMode,
) -> Result<Option<Row>> {
    let positions = layout.index_positions(index)?;
    if !locks::can_match_row(&layout.table, &positions, values)? {
        return Ok(None);
    }
    let conn = inner.transaction_for_write().await?;
    // A shared lookup locks the rows that it finds and does not rely on a value being absent, so it can skip value
    // locks beyond the limit.
    if !(mode.is_shared() && inner.value_locks.exceeds_limit_with(1)) {
        lock_values(inner, &conn, layout, index, &[values.to_vec()], mode).await?;
    }

    let sql = format!(
        "SELECT {} FROM {} t WHERE {}",
        layout.columns,
        layout.relation,
        layout.equality_condition(&positions, 1)
    );
    let params: Vec<Param<'_>> =
        positions.iter().zip(values).map(|(position, v)| Param(layout.ty(*position), v)).collect();
    let locking_sql = format!("{sql} {}", locking_clause(mode));
    let lookup_sql = if inner.options.read_only { &sql } else { &locking_sql };
    let rows = inner.record_table_failure(layout, conn.query(lookup_sql, &with_pg_types(&params)).await)?;
    if let Some(row) = rows.first() {
        return decode_row(layout, row, 0).map(Some);
    }
    if inner.options.isolation != Isolation::ReadCommitted
        && has_invisible_row(inner, &conn, layout, &positions, &params).await?
    {
        return inner.record_failure(Err(Error::concurrent_update()));
    }
    Ok(None)
}

/// Returns true if a row with these values exists but is not in the transaction's snapshot. The values are locked, so
/// another connection sees every such row, including one that this transaction has deleted.
async fn has_invisible_row(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    positions: &[usize],
    values: &[Param<'_>],
) -> Result<bool> {
    let control_conn = SiteConnection::begin(&inner.site.control, "BEGIN READ ONLY").await?;
    let sql =
        format!("SELECT t.xmin, t.xmax FROM {} t WHERE {}", layout.relation, layout.equality_condition(positions, 1));
    let Some(row) = control_conn.query(&sql, &with_pg_types(values)).await?.pop() else { return Ok(false) };
    match inner.snapshot_of(conn).await?.visibility(read_xid(&row, 0)?) {
        Visibility::Visible => Ok(false),
        Visibility::Invisible(_) => Ok(true),
        Visibility::Uncertain(_) => {
            // If this transaction deleted the row, the row was visible to it. Each subtransaction holds a lock on its
            // own id, so `pg_locks` shows whether the deleter belongs to this transaction.
            let sql = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND transactionid::text = $1";
            let deleted_by = read_xid(&row, 1)?.to_string();
            Ok(inner.record_failure(conn.query(sql, &[(&deleted_by, Type::TEXT)]).await)?.is_empty())
        }
    }
}

/// Locks the unique index values of rows that are about to be written.
pub(super) async fn lock_unique_values(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    rows: &[&Row],
) -> Result<()> {
    for (index, positions) in index_columns::unique_indexes(&layout.table)? {
        if index_columns::is_locally_unique(&layout.table, index) && inner.value_locks.exceeds_limit_with(rows.len()) {
            continue;
        }
        let values = locks::non_null_index_values(rows, &positions);
        lock_values(inner, conn, layout, index, &values, LockMode::Exclusive).await?;
    }
    Ok(())
}

async fn lock_values(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    index: Option<IndexId>,
    values: &[Vec<Value>],
    mode: LockMode,
) -> Result<()> {
    let key = |values: &[Value]| index_columns::lock_id(&layout.table, index, values).cast_signed();
    let index_lock = (!index_columns::is_locally_unique(&layout.table, index)).then(|| key(&[]));
    let value_locks = values.iter().map(|values| key(values)).collect();
    inner.value_locks.acquire(index_lock, value_locks, mode, |keys, mode| acquire_locks(inner, conn, keys, mode)).await
}

async fn acquire_locks(inner: &BranchInner, conn: &SiteConnection, keys: Vec<i64>, mode: LockMode) -> Result<()> {
    let function = if mode.is_shared() { "pg_advisory_xact_lock_shared" } else { "pg_advisory_xact_lock" };
    let sql = format!("SELECT {function}(k) FROM unnest($1) AS k");
    inner.record_failure(conn.query(&sql, &[(&keys, Type::INT8_ARRAY)]).await).map(drop)
}

//! Row locks and value locks at a PostgreSQL site.
//!
//! Row locks are the server's own (`FOR UPDATE`, `FOR SHARE`). A value lock protects an index value that may not exist
//! yet. It is an advisory lock on the value's hash, so hash collisions only cause extra waiting. A transaction takes it
//! when it looks a value up before writing it ([`find_unique`]) and when it writes the value ([`lock_unique_values`]).
//!
//! Within a replica, the server's index enforces uniqueness, and value locks only keep the result of an earlier lookup
//! valid. Across fragments, uniqueness depends on value locks.
//!
//! The number of value locks is limited ([`locks`]). Beyond the limit, a transaction takes none for shared lookups or
//! for an index that the replica enforces by itself. For any other index it takes the index lock exclusively, which all
//! holders of value locks share. A bulk load can therefore add a row to a locally enforced index after `find_unique`
//! has found none. The later insert then fails with 23505.
//!
//! Invariant: two transactions that write the same value to an index that spans fragments never run concurrently.

use super::branch::{BranchInner, ReadSnapshot, decode_row};
use super::connection::Link;
use super::layout::Layout;
use super::predicate::typed;
use super::snapshot::Visibility;
use super::types;
use super::values::{ArrayParam, Param, Raw, array_param_type};
use crate::site::{index_columns, locks};
use atoll_model::{Error, IndexId, Result, Row, Value};
use atoll_ports::site::{Isolation, LockMode, LockWait, LockedRow};
use std::collections::{BTreeSet, HashSet};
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
    let link = inner.writer().await?;
    let mut found = Vec::with_capacity(keys.len());
    for keys in keys.chunks(MAX_KEYS_PER_STATEMENT) {
        let locked = lock_chunk(&link, layout, keys, mode, wait).await;
        let locked =
            inner.record_table_failure(layout, locked.map_err(|e| locks::not_available(e, &layout.table, wait)))?;
        found.extend(detect_changes(inner, &link, locked).await?);
    }
    Ok(found)
}

/// The result of trying to lock one row.
struct LockAttempt {
    locked: bool,
    row: Option<Row>,
    version: u32,
}

async fn lock_chunk(
    link: &Link,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockAttempt>> {
    let mut found: Vec<LockAttempt> =
        keys.iter().map(|_| LockAttempt { locked: true, row: None, version: 0 }).collect();
    let clause = format!(
        "{} OF t{}",
        match mode {
            LockMode::Shared => "FOR SHARE",
            LockMode::Exclusive => "FOR UPDATE",
        },
        match wait {
            LockWait::Wait => "",
            LockWait::NoWait => " NOWAIT",
            LockWait::SkipLocked => " SKIP LOCKED",
        }
    );
    let columns: Vec<String> = (0..layout.table.columns.len()).map(|at| format!("t.{}", layout.column(at))).collect();
    let columns = columns.join(", ");
    let rows = match keys {
        [key] => {
            let sql = format!(
                "SELECT 1::bigint, t.xmin, {columns} FROM {} t WHERE {} {clause}",
                layout.relation, layout.key_condition
            );
            let params: Vec<Param<'_>> = layout.key.iter().zip(key).map(|(at, v)| Param(layout.ty(*at), v)).collect();
            link.query(&sql, &typed(&params)).await?
        }
        _ => {
            let (from_clause, params) = join_with_keys(layout, keys);
            let sql = format!("SELECT u.n, t.xmin, {columns} {from_clause} ORDER BY u.n {clause}");
            let params: Vec<_> = params.iter().map(|p| (p as _, array_param_type(p.0))).collect();
            link.query(&sql, &params).await?
        }
    };
    for row in &rows {
        let (n, version) = (number(row, 0)?, read_xid(row, 1)?);
        if let Some(attempt) = usize::try_from(n - 1).ok().and_then(|n| found.get_mut(n)) {
            *attempt = LockAttempt { locked: true, row: Some(decode_row(layout, row, 2)?), version };
        }
    }
    if wait == LockWait::SkipLocked && rows.len() < keys.len() {
        // Distinguish missing rows from rows that another transaction has locked.
        let (from_clause, params) = join_with_keys(layout, keys);
        let params: Vec<_> = params.iter().map(|p| (p as _, array_param_type(p.0))).collect();
        for row in link.query(&format!("SELECT u.n {from_clause}"), &params).await? {
            let key_index = usize::try_from(number(&row, 0)? - 1).ok();
            if let Some(attempt) = key_index.and_then(|n| found.get_mut(n)).filter(|attempt| attempt.row.is_none()) {
                attempt.locked = false;
            }
        }
    }
    Ok(found)
}

/// Returns a `FROM` clause that joins a numbered list of keys with the table, and its array parameters.
fn join_with_keys<'a>(layout: &'a Layout, keys: &'a [Vec<Value>]) -> (String, Vec<ArrayParam<'a>>) {
    let lists: Vec<String> = (1..=layout.key.len()).map(|n| format!("${n}")).collect();
    let names: Vec<String> = (0..layout.key.len()).map(|n| format!("k{n}")).collect();
    let equal: Vec<String> = layout
        .key
        .iter()
        .enumerate()
        .map(|(n, at)| format!("t.{} = u.k{n}{}", layout.column(*at), types::unnest_cast(layout.ty(*at))))
        .collect();
    let sql = format!(
        "FROM unnest({}) WITH ORDINALITY AS u({}, n) JOIN {} t ON {}",
        lists.join(", "),
        names.join(", "),
        layout.relation,
        equal.join(" AND ")
    );
    let params =
        layout.key.iter().enumerate().map(|(n, at)| ArrayParam(layout.ty(*at), keys.iter().map(|k| &k[n]).collect()));
    (sql, params.collect())
}

fn number(row: &tokio_postgres::Row, at: usize) -> Result<i64> {
    row.try_get(at).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))
}

/// Reads a system column of type `xid`.
fn read_xid(row: &tokio_postgres::Row, at: usize) -> Result<u32> {
    let raw =
        row.try_get::<_, Raw<'_>>(at).map_err(|e| Error::internal(format!("could not decode row from site: {e}")))?;
    raw.0
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes)
        .ok_or_else(|| Error::internal("site returned a row without a transaction id"))
}

/// Other transactions that are known to have ended, because this one could lock rows that they wrote. Any later
/// snapshot includes their rows. Without this, a statement could restart indefinitely because of
/// [`Visibility::Uncertain`].
#[derive(Default)]
pub(super) struct EndedTransactions {
    earlier_statements: HashSet<u64>,
    /// The transactions that the current statement found to have ended. They apply only to later statements.
    current_statement: HashSet<u64>,
}

/// The maximum size of [`EndedTransactions`]. Older entries are cleared when it is exceeded.
const MAX_ENDED_TRANSACTIONS: usize = 10_000;

impl EndedTransactions {
    /// Starts a new statement, whose snapshot will include all transactions recorded so far.
    pub(super) fn begin_statement(&mut self) {
        if self.earlier_statements.len() + self.current_statement.len() > MAX_ENDED_TRANSACTIONS {
            self.earlier_statements.clear();
        }
        self.earlier_statements.extend(self.current_statement.drain());
    }
}

/// Determines for each locked row whether it has changed since the statement's snapshot.
async fn detect_changes(inner: &BranchInner, link: &Link, attempts: Vec<LockAttempt>) -> Result<Vec<LockedRow>> {
    let seen =
        if inner.options.isolation == Isolation::ReadCommitted { inner.read_snapshot() } else { ReadSnapshot::Nothing };
    let newer: Vec<Option<u64>> = {
        let ended = inner.ended.lock();
        let newer = |found: &LockAttempt| match &seen {
            ReadSnapshot::Since(snapshot) if found.row.is_some() => match snapshot.visibility(found.version) {
                Visibility::Visible => None,
                Visibility::Uncertain(version) if ended.earlier_statements.contains(&version) => None,
                Visibility::Invisible(version) | Visibility::Uncertain(version) => Some(version),
            },
            _ => None,
        };
        attempts.iter().map(newer).collect()
    };
    let versions: BTreeSet<u64> = newer.iter().flatten().copied().collect();
    let not_committed = inner.record_failure(not_committed(link, &versions).await)?;
    inner.ended.lock().current_statement.extend(versions.difference(&not_committed));
    let changed = |found: &LockAttempt, newer: Option<u64>| match (&seen, &found.row) {
        (ReadSnapshot::Nothing, _) => false,
        // A statement locks only keys that it has read, so a missing row has been deleted.
        (ReadSnapshot::Unknown, _) | (ReadSnapshot::Since(_), None) => true,
        (ReadSnapshot::Since(_), Some(_)) => newer.is_some_and(|version| !not_committed.contains(&version)),
    };
    let rows = attempts.into_iter().zip(newer).map(|(found, newer)| {
        let changed = found.locked && changed(&found, newer);
        LockedRow { locked: found.locked, row: found.row, changed }
    });
    Ok(rows.collect())
}

/// Returns those of the given transactions that have not committed. They all wrote rows that this transaction could
/// lock, so an uncommitted one is this transaction, one of its subtransactions, or an old id that looks like a future
/// one after wraparound.
async fn not_committed(link: &Link, transactions: &BTreeSet<u64>) -> Result<BTreeSet<u64>> {
    if transactions.is_empty() {
        return Ok(BTreeSet::new());
    }
    let texts: Vec<String> = transactions.iter().map(u64::to_string).collect();
    // `pg_xact_status` raises an error for a future transaction id.
    let sql = "SELECT x FROM unnest($1) AS x WHERE CASE WHEN x::xid8 < pg_snapshot_xmax(pg_current_snapshot()) \
               THEN pg_xact_status(x::xid8) = 'in progress' ELSE true END";
    let rows = link.query(sql, &[(&texts, Type::TEXT_ARRAY)]).await?;
    let number = |row: &tokio_postgres::Row| row.try_get::<_, String>(0).ok()?.parse().ok();
    Ok(rows.iter().filter_map(number).collect())
}

/// Locks the given values of a unique index and returns the latest row that has them.
pub(super) async fn find_unique(
    inner: &Arc<BranchInner>,
    layout: &Layout,
    index: Option<IndexId>,
    values: &[Value],
    mode: LockMode,
) -> Result<Option<Row>> {
    let order = layout.index_positions(index)?;
    if !locks::can_be_found(&layout.table, &order, values)? {
        return Ok(None);
    }
    let link = inner.writer().await?;
    let wanted = ValueLockRequest {
        index,
        is_locally_unique: index_columns::is_locally_unique(&layout.table, index),
        keys: vec![advisory_key(layout, index, values)],
    };
    acquire_value_locks(inner, &link, layout, &wanted, mode).await?;

    let sql =
        format!("SELECT {} FROM {} t WHERE {}", layout.columns, layout.relation, layout.equality_condition(&order, 1));
    let strength = if mode == LockMode::Shared { "SHARE" } else { "UPDATE" };
    let params: Vec<Param<'_>> = order.iter().zip(values).map(|(at, v)| Param(layout.ty(*at), v)).collect();
    let locking = format!("{sql} FOR {strength}");
    let reading = if inner.options.read_only { &sql } else { &locking };
    let rows = inner.record_table_failure(layout, link.query(reading, &typed(&params)).await)?;
    if let Some(row) = rows.first() {
        return decode_row(layout, row, 0).map(Some);
    }
    if inner.options.isolation != Isolation::ReadCommitted
        && has_invisible_row(inner, &link, layout, &order, &params).await?
    {
        return inner.record_failure(Err(locks::concurrent_update()));
    }
    Ok(None)
}

/// Returns true if a row with these values exists but is not in the transaction's snapshot. The values are locked, so
/// another connection sees every such row, including one that this transaction has deleted.
async fn has_invisible_row(
    inner: &BranchInner,
    link: &Link,
    layout: &Layout,
    order: &[usize],
    values: &[Param<'_>],
) -> Result<bool> {
    let other = Link::begin(&inner.site.control, "BEGIN READ ONLY").await?;
    let sql = format!("SELECT t.xmin, t.xmax FROM {} t WHERE {}", layout.relation, layout.equality_condition(order, 1));
    let Some(row) = other.query(&sql, &typed(values)).await?.pop() else { return Ok(false) };
    match inner.snapshot_of(link).await?.visibility(read_xid(&row, 0)?) {
        Visibility::Visible => Ok(false),
        Visibility::Invisible(_) => Ok(true),
        Visibility::Uncertain(_) => {
            // If this transaction deleted the row, the row was visible to it. Each subtransaction holds a lock on its
            // own id, so `pg_locks` shows whether the deleter belongs to this transaction.
            let sql = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND transactionid::text = $1";
            let deleted_by = read_xid(&row, 1)?.to_string();
            Ok(inner.record_failure(link.query(sql, &[(&deleted_by, Type::TEXT)]).await)?.is_empty())
        }
    }
}

/// The value locks to take for one index.
struct ValueLockRequest {
    index: Option<IndexId>,
    /// True if the replica's own index is sufficient to enforce uniqueness.
    is_locally_unique: bool,
    keys: Vec<i64>,
}

/// Locks the unique index values of rows that are about to be written.
pub(super) async fn lock_unique_values(inner: &BranchInner, link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    for (index, order) in index_columns::unique(&layout.table)? {
        if index_columns::is_locally_unique(&layout.table, index) && inner.value_locks.exceeds_limit_with(rows.len()) {
            continue;
        }
        let keys: BTreeSet<i64> =
            locks::non_null_index_values(rows, &order).map(|v| advisory_key(layout, index, &v)).collect();
        // Lock in ascending order to avoid deadlocks.
        let wanted = ValueLockRequest {
            index,
            is_locally_unique: index_columns::is_locally_unique(&layout.table, index),
            keys: keys.into_iter().collect(),
        };
        acquire_value_locks(inner, link, layout, &wanted, LockMode::Exclusive).await?;
    }
    Ok(())
}

async fn acquire_value_locks(
    inner: &BranchInner,
    link: &Link,
    layout: &Layout,
    wanted: &ValueLockRequest,
    mode: LockMode,
) -> Result<()> {
    let order = advisory_key(layout, wanted.index, &[]);
    let many = inner.value_locks.add_and_check_limit(wanted.keys.len());
    // A shared lookup locks the rows that it finds and does not rely on a value being absent, so it can skip value
    // locks beyond the limit.
    if wanted.keys.is_empty() || (many && (wanted.is_locally_unique || mode == LockMode::Shared)) {
        return Ok(());
    }
    let function =
        |mode| if mode == LockMode::Shared { "pg_advisory_xact_lock_shared" } else { "pg_advisory_xact_lock" };
    let lock_order = |mode| async move {
        let sql = format!("SELECT {}($1)", function(mode));
        inner.record_failure(link.query(&sql, &[(&order, Type::INT8)]).await).map(drop)
    };
    if !wanted.is_locally_unique && inner.value_locks.lock_index(order.cast_unsigned(), many, lock_order).await? {
        return Ok(());
    }
    let sql = format!("SELECT {}(k) FROM unnest($1) AS k", function(mode));
    inner.record_failure(link.query(&sql, &[(&wanted.keys, Type::INT8_ARRAY)]).await)?;
    Ok(())
}

/// Returns the advisory lock key of an index value.
fn advisory_key(layout: &Layout, index: Option<IndexId>, values: &[Value]) -> i64 {
    index_columns::lock_number(&layout.table, index, values).cast_signed()
}

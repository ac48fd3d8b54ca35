//! Row locks and value locks at a MySQL site.
//!
//! Row locks are the server's own (`FOR UPDATE`, `LOCK IN SHARE MODE`). A value lock ([`locks`]) is a lock on the row
//! of `atoll_locks` that the value's hash selects ([`super::system`]).
//!
//! Invariant: two transactions that write the same value to an index that spans fragments never run concurrently. Every
//! statement here looks rows up by their full key, so it locks no other rows.

use super::branch::BranchInner;
use super::layout::Layout;
use super::read_set::{PriorRead, key_hash, row_hash};
use super::site::integer_params;
use super::site_connection::SiteConnection;
use super::system::{INDEX_LOCK_ROWS, VALUE_LOCK_ROWS};
use super::values::decode_row;
use crate::site::{index_columns, locks};
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, SqlType, Value, hash_values};
use atoll_ports::site::{Isolation, LockMode, LockWait, LockedRow};
use std::collections::HashMap;
use std::sync::Arc;

/// The maximum number of keys in one statement.
const MAX_KEYS_PER_STATEMENT: usize = 500;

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
    let has_snapshot = inner.has_transaction_snapshot();
    let conn = inner.transaction_for_write().await?;
    inner.mark_table_used(layout);
    let mut locked_rows = Vec::with_capacity(keys.len());
    for keys in keys.chunks(layout.max_keys_per_statement(MAX_KEYS_PER_STATEMENT)) {
        let locked = lock_chunk(&conn, layout, keys, mode, wait).await;
        let locked = inner.record_failure(locked.map_err(|e| locks::convert_nowait_error(e, &layout.table, wait)))?;
        let changed = inner.record_failure(match inner.options.isolation {
            Isolation::ReadCommitted => changed_since_read(inner, layout, keys, &locked).await,
            Isolation::RepeatableRead | Isolation::Serializable if has_snapshot => {
                check_unchanged(&conn, layout, keys, &locked).await
            }
            // The transaction has no earlier snapshot to conflict with.
            Isolation::RepeatableRead | Isolation::Serializable => Ok(vec![false; keys.len()]),
        })?;
        let rows = locked.into_iter().zip(changed);
        locked_rows.extend(rows.map(|(LockAttempt { locked, row }, changed)| LockedRow { locked, row, changed }));
    }
    Ok(locked_rows)
}

/// The result of trying to lock one row.
struct LockAttempt {
    locked: bool,
    row: Option<Row>,
}

/// InnoDB has only shared and exclusive row locks.
fn locking_clause(conn: &SiteConnection, mode: LockMode) -> &'static str {
    if mode.is_shared() { conn.flavor.share_lock_clause() } else { "FOR UPDATE" }
}

fn hash_key(key: &[Value]) -> u64 {
    hash_values(&key.iter().collect::<Vec<_>>())
}

async fn lock_chunk(
    conn: &SiteConnection,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockAttempt>> {
    let clause = format!("{}{}", locking_clause(conn, mode), locks::wait_clause(wait));
    let rows = fetch_rows(conn, layout, keys, &clause).await?;
    let mut attempts: Vec<LockAttempt> =
        keys.iter().map(|key| LockAttempt { locked: true, row: rows.get(&hash_key(key)).cloned() }).collect();
    if wait == LockWait::SkipLocked && attempts.iter().any(|f| f.row.is_none()) {
        // Distinguish missing rows from rows that another transaction has locked.
        let existing = fetch_rows(conn, layout, keys, "").await?;
        for (key, attempt) in keys.iter().zip(&mut attempts).filter(|(_, attempt)| attempt.row.is_none()) {
            attempt.locked = !existing.contains_key(&hash_key(key));
        }
    }
    Ok(attempts)
}

/// Fetches the rows with the given keys, indexed by key hash.
async fn fetch_rows(
    conn: &SiteConnection,
    layout: &Layout,
    keys: &[Vec<Value>],
    clause: &str,
) -> Result<HashMap<u64, Row>> {
    let condition = match keys {
        [_] => layout.equality_condition(&layout.key),
        _ => layout.key_list_condition(keys.len()),
    };
    let sql = format!(
        "SELECT {} FROM {}{} WHERE {condition} {clause}",
        layout.columns,
        layout.relation,
        layout.key_index_hint()
    );
    let types: Vec<&SqlType> = layout.key.iter().map(|position| layout.ty(*position)).collect();
    let params = layout.operands(keys.iter().flat_map(|key| types.iter().copied().zip(key)))?;
    let mut rows = HashMap::with_capacity(keys.len());
    for row in conn.query(&sql, params).await? {
        let row = decode_row(row, layout.types())?;
        rows.insert(hash_key(&layout.table.key_of(&row)), row);
    }
    Ok(rows)
}

/// Returns, for each row, whether it differs from what the statement has read.
async fn changed_since_read(
    inner: &BranchInner,
    layout: &Layout,
    keys: &[Vec<Value>],
    attempts: &[LockAttempt],
) -> Result<Vec<bool>> {
    let key_hashes: Vec<u64> = keys.iter().map(|key| key_hash(layout.fragment, key)).collect();
    let current_hashes: Vec<Option<u64>> = attempts.iter().map(|attempt| attempt.row.as_ref().map(row_hash)).collect();
    let (before, snapshot_conn) = {
        let read_set = inner.read_set.lock();
        (key_hashes.iter().map(|key| read_set.prior_read(*key)).collect::<Vec<_>>(), read_set.snapshot())
    };
    let keys_to_fetch: Vec<Vec<Value>> = keys
        .iter()
        .zip(&before)
        .filter(|(_, b)| matches!(b, PriorRead::InSnapshot))
        .map(|(key, _)| key.clone())
        .collect();
    let snapshot_rows = match snapshot_conn {
        Some(snapshot_conn) if !keys_to_fetch.is_empty() => {
            fetch_rows(&snapshot_conn, layout, &keys_to_fetch, "").await?
        }
        _ => HashMap::new(),
    };
    let changed: Vec<bool> = before
        .iter()
        .enumerate()
        .map(|(i, before)| {
            attempts[i].locked
                && match before {
                    PriorRead::Row(row) => *row != current_hashes[i],
                    PriorRead::InSnapshot => snapshot_rows.get(&hash_key(&keys[i])).map(row_hash) != current_hashes[i],
                    PriorRead::NotRead => false,
                    PriorRead::Unknown => true,
                }
        })
        .collect();
    let mut read_set = inner.read_set.lock();
    for (i, key) in key_hashes.iter().enumerate().filter(|(i, _)| attempts[*i].locked && !changed[*i]) {
        // The row is locked, so only this transaction can change it now.
        read_set.record_current(*key, current_hashes[i]);
    }
    Ok(changed)
}

/// Fails if a locked row has changed since the transaction's snapshot.
async fn check_unchanged(
    conn: &SiteConnection,
    layout: &Layout,
    keys: &[Vec<Value>],
    attempts: &[LockAttempt],
) -> Result<Vec<bool>> {
    let snapshot_rows = fetch_rows(conn, layout, keys, "").await?;
    let is_unchanged = |(key, attempt): (&Vec<Value>, &LockAttempt)| {
        !attempt.locked || snapshot_rows.get(&hash_key(key)) == attempt.row.as_ref()
    };
    if keys.iter().zip(attempts).all(is_unchanged) {
        return Ok(vec![false; keys.len()]);
    }
    Err(Error::concurrent_update())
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
    inner.mark_table_used(layout);
    if !inner.options.read_only {
        lock_values(inner, &conn, layout, index, &[values.to_vec()], mode).await?;
    }
    // A locking read sees the latest rows at every isolation level.
    let sql = format!(
        "SELECT {} FROM {} WHERE {} {}",
        layout.columns,
        layout.relation,
        layout.equality_condition(&positions),
        if inner.options.read_only { "" } else { locking_clause(&conn, mode) }
    );
    let params = layout.operands(positions.iter().map(|position| layout.ty(*position)).zip(values))?;
    let rows = inner.record_failure(conn.query(&sql, params).await)?;
    rows.into_iter().next().map(|row| decode_row(row, layout.types())).transpose()
}

/// Locks the unique index values of rows that are about to be written.
pub(super) async fn lock_unique_values(
    inner: &BranchInner,
    conn: &SiteConnection,
    layout: &Layout,
    rows: &[&Row],
) -> Result<()> {
    for (index, positions) in index_columns::unique_indexes(&layout.table)? {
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
    let hash = |values: &[Value]| index_columns::lock_id(&layout.table, index, values);
    let spans_fragments = !index_columns::is_locally_unique(&layout.table, index);
    let index_lock = spans_fragments.then(|| VALUE_LOCK_ROWS + hash(&[]) % INDEX_LOCK_ROWS);
    let value_locks = values.iter().map(|values| hash(values) % VALUE_LOCK_ROWS).collect();
    inner.value_locks.acquire(index_lock, value_locks, mode, |ids, mode| acquire_locks(inner, conn, ids, mode)).await
}

/// Acquires the locks with the given IDs in ascending order, to avoid deadlocks.
async fn acquire_locks(inner: &BranchInner, conn: &SiteConnection, lock_ids: Vec<u64>, mode: LockMode) -> Result<()> {
    let sql = format!(
        "SELECT k FROM {} FORCE INDEX (PRIMARY) WHERE k IN ({}) ORDER BY k {}",
        inner.site.system.locks,
        vec!["?"; lock_ids.len()].join(", "),
        locking_clause(conn, mode)
    );
    let rows = inner.record_failure(conn.query(&sql, integer_params(lock_ids.iter().copied())).await)?;
    if rows.len() == lock_ids.len() {
        return Ok(());
    }
    let table = &inner.site.system.locks;
    inner.record_failure(Err(Error::new(
        ErrorKind::NotInPrerequisiteState,
        format!("rows are missing from lock table {table} at a MySQL site"),
    )))
}

//! Row locks and value locks at a MySQL site.
//!
//! Row locks are the server's own (`FOR UPDATE`, `LOCK IN SHARE MODE`). A value lock protects an index value that may
//! not exist yet. It is a lock on the row of `atoll_locks` that the value's hash selects ([`super::system`]). A
//! transaction takes it when it looks a value up before writing it ([`find_unique`]) and when it writes the value
//! ([`lock_unique_values`]).
//!
//! Within a replica, the server's index enforces uniqueness, and value locks only keep the result of an earlier lookup
//! valid. Across fragments, uniqueness depends on value locks.
//!
//! The number of value locks is limited ([`locks`]). Beyond the limit, a transaction takes none for an index that the
//! replica enforces by itself. For any other index it takes the index lock exclusively, which all holders of value
//! locks share. A bulk load can therefore add a row to a locally enforced index after `find_unique` has found none. The
//! later insert then fails with 23505.
//!
//! Invariant: two transactions that write the same value to an index that spans fragments never run concurrently. Every
//! statement here looks rows up by their full key, so it locks no other rows.

use super::branch::BranchInner;
use super::layout::Layout;
use super::link::Link;
use super::read_set::{PriorRead, key_hash, row_hash};
use super::site::integer_params;
use super::system::{INDEX_LOCK_ROWS, VALUE_LOCK_ROWS};
use super::values::{Params, decode_row};
use crate::site::{index_columns, locks};
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, SqlType, Value, hash_values};
use atoll_ports::site::{Isolation, LockMode, LockWait, LockedRow};
use std::collections::{BTreeSet, HashMap};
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
    let link = inner.writer().await?;
    inner.touch(layout);
    let mut found = Vec::with_capacity(keys.len());
    for keys in keys.chunks(layout.max_keys_per_statement(MAX_KEYS_PER_STATEMENT)) {
        let locked = lock_chunk(&link, layout, keys, mode, wait).await;
        let locked = inner.record_failure(locked.map_err(|e| locks::not_available(e, &layout.table, wait)))?;
        let changed = inner.record_failure(match inner.options.isolation {
            Isolation::ReadCommitted => changed_since(inner, layout, keys, &locked).await,
            Isolation::RepeatableRead | Isolation::Serializable if has_snapshot => {
                check_unchanged(&link, layout, keys, &locked).await
            }
            // The transaction has no earlier snapshot to conflict with.
            Isolation::RepeatableRead | Isolation::Serializable => Ok(vec![false; keys.len()]),
        })?;
        let rows = locked.into_iter().zip(changed);
        found.extend(rows.map(|(LockAttempt { locked, row }, changed)| LockedRow { locked, row, changed }));
    }
    Ok(found)
}

/// The result of trying to lock one row.
struct LockAttempt {
    locked: bool,
    row: Option<Row>,
}

fn hash(key: &[Value]) -> u64 {
    hash_values(&key.iter().collect::<Vec<_>>())
}

async fn lock_chunk(
    link: &Link,
    layout: &Layout,
    keys: &[Vec<Value>],
    mode: LockMode,
    wait: LockWait,
) -> Result<Vec<LockAttempt>> {
    let clause = match mode {
        LockMode::Shared => link.flavor.share_lock_clause(),
        LockMode::Exclusive => "FOR UPDATE",
    };
    let clause = match wait {
        LockWait::Wait => clause.to_owned(),
        LockWait::NoWait => format!("{clause} NOWAIT"),
        LockWait::SkipLocked => format!("{clause} SKIP LOCKED"),
    };
    let rows = fetch_rows(link, layout, keys, &clause).await?;
    let mut attempts: Vec<LockAttempt> =
        keys.iter().map(|key| LockAttempt { locked: true, row: rows.get(&hash(key)).cloned() }).collect();
    if wait == LockWait::SkipLocked && attempts.iter().any(|f| f.row.is_none()) {
        // Distinguish missing rows from rows that another transaction has locked.
        let existing = fetch_rows(link, layout, keys, "").await?;
        for (key, found) in keys.iter().zip(&mut attempts).filter(|(_, found)| found.row.is_none()) {
            found.locked = !existing.contains_key(&hash(key));
        }
    }
    Ok(attempts)
}

/// Fetches the rows with the given keys, indexed by key hash.
async fn fetch_rows(link: &Link, layout: &Layout, keys: &[Vec<Value>], clause: &str) -> Result<HashMap<u64, Row>> {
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
    let types: Vec<&SqlType> = layout.key.iter().map(|at| layout.ty(*at)).collect();
    let params = Params::of(keys.iter().flat_map(|key| types.iter().copied().zip(key)))?;
    let mut rows = HashMap::with_capacity(keys.len());
    for row in link.query(&sql, params).await? {
        let row = decode_row(row, layout.types())?;
        rows.insert(hash(&layout.table.key_of(&row)), row);
    }
    Ok(rows)
}

/// Returns, for each row, whether it differs from what the statement has read.
async fn changed_since(
    inner: &BranchInner,
    layout: &Layout,
    keys: &[Vec<Value>],
    found: &[LockAttempt],
) -> Result<Vec<bool>> {
    let numbers: Vec<u64> = keys.iter().map(|key| key_hash(layout.fragment, key)).collect();
    let now: Vec<Option<u64>> = found.iter().map(|attempt| attempt.row.as_ref().map(row_hash)).collect();
    let (before, view) = {
        let seen = inner.seen.lock();
        (numbers.iter().map(|key| seen.prior_read(*key)).collect::<Vec<_>>(), seen.view())
    };
    let keys_to_fetch: Vec<Vec<Value>> = keys
        .iter()
        .zip(&before)
        .filter(|(_, b)| matches!(b, PriorRead::InSnapshot))
        .map(|(key, _)| key.clone())
        .collect();
    let snapshot_rows = match view {
        Some(view) if !keys_to_fetch.is_empty() => fetch_rows(&view, layout, &keys_to_fetch, "").await?,
        _ => HashMap::new(),
    };
    let changed: Vec<bool> = before
        .iter()
        .enumerate()
        .map(|(at, before)| {
            found[at].locked
                && match before {
                    PriorRead::Row(row) => *row != now[at],
                    PriorRead::InSnapshot => snapshot_rows.get(&hash(&keys[at])).map(row_hash) != now[at],
                    PriorRead::NotRead => false,
                    PriorRead::Unknown => true,
                }
        })
        .collect();
    let mut seen = inner.seen.lock();
    for (at, key) in numbers.iter().enumerate().filter(|(at, _)| found[*at].locked && !changed[*at]) {
        // The row is locked, so only this transaction can change it now.
        seen.record_current(*key, now[at]);
    }
    Ok(changed)
}

/// Fails if a locked row has changed since the transaction's snapshot.
async fn check_unchanged(
    link: &Link,
    layout: &Layout,
    keys: &[Vec<Value>],
    attempts: &[LockAttempt],
) -> Result<Vec<bool>> {
    let seen = fetch_rows(link, layout, keys, "").await?;
    let same = |(key, found): (&Vec<Value>, &LockAttempt)| !found.locked || seen.get(&hash(key)) == found.row.as_ref();
    if keys.iter().zip(attempts).all(same) {
        return Ok(vec![false; keys.len()]);
    }
    Err(locks::concurrent_update())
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
    inner.touch(layout);
    if !inner.options.read_only {
        acquire_value_locks(inner, &link, &ValueLockRequest::new(layout, index, &[values.to_vec()]), mode).await?;
    }
    // A locking read sees the latest rows at every isolation level.
    let strength = if mode == LockMode::Shared { link.flavor.share_lock_clause() } else { "FOR UPDATE" };
    let sql = format!(
        "SELECT {} FROM {} WHERE {} {}",
        layout.columns,
        layout.relation,
        layout.equality_condition(&order),
        if inner.options.read_only { "" } else { strength }
    );
    let params = Params::of(order.iter().map(|at| layout.ty(*at)).zip(values))?;
    let rows = inner.record_failure(link.query(&sql, params).await)?;
    rows.into_iter().next().map(|row| decode_row(row, layout.types())).transpose()
}

/// The value locks to take for one index.
struct ValueLockRequest {
    /// The lock ID of the index itself.
    index_lock: u64,
    /// True if the replica's own index is sufficient to enforce uniqueness.
    is_locally_unique: bool,
    numbers: BTreeSet<u64>,
}

impl ValueLockRequest {
    fn new(layout: &Layout, index: Option<IndexId>, values: &[Vec<Value>]) -> Self {
        let number = |values: &[Value]| index_columns::lock_number(&layout.table, index, values);
        ValueLockRequest {
            index_lock: VALUE_LOCK_ROWS + number(&[]) % INDEX_LOCK_ROWS,
            is_locally_unique: index_columns::is_locally_unique(&layout.table, index),
            numbers: values.iter().map(|values| number(values) % VALUE_LOCK_ROWS).collect(),
        }
    }
}

/// Locks the unique index values of rows that are about to be written.
pub(super) async fn lock_unique_values(inner: &BranchInner, link: &Link, layout: &Layout, rows: &[&Row]) -> Result<()> {
    for (index, order) in index_columns::unique(&layout.table)? {
        let values: Vec<_> = locks::non_null_index_values(rows, &order).collect();
        acquire_value_locks(inner, link, &ValueLockRequest::new(layout, index, &values), LockMode::Exclusive).await?;
    }
    Ok(())
}

async fn acquire_value_locks(
    inner: &BranchInner,
    link: &Link,
    wanted: &ValueLockRequest,
    mode: LockMode,
) -> Result<()> {
    let many = inner.value_locks.add_and_check_limit(wanted.numbers.len());
    if wanted.numbers.is_empty() || (many && wanted.is_locally_unique) {
        return Ok(());
    }
    let lock_order = |mode| async move { lock_numbers(inner, link, &BTreeSet::from([wanted.index_lock]), mode).await };
    if !wanted.is_locally_unique && inner.value_locks.lock_index(wanted.index_lock, many, lock_order).await? {
        return Ok(());
    }
    lock_numbers(inner, link, &wanted.numbers, mode).await
}

/// Acquires the locks with the given IDs in ascending order, to avoid deadlocks.
async fn lock_numbers(inner: &BranchInner, link: &Link, wanted: &BTreeSet<u64>, mode: LockMode) -> Result<()> {
    let sql = format!(
        "SELECT k FROM {} FORCE INDEX (PRIMARY) WHERE k IN ({}) ORDER BY k {}",
        inner.site.system.locks,
        vec!["?"; wanted.len()].join(", "),
        if mode == LockMode::Shared { link.flavor.share_lock_clause() } else { "FOR UPDATE" }
    );
    let rows = inner.record_failure(link.query(&sql, integer_params(wanted.iter().copied())).await)?;
    if rows.len() == wanted.len() {
        return Ok(());
    }
    let table = &inner.site.system.locks;
    inner.record_failure(Err(Error::new(
        ErrorKind::NotInPrerequisiteState,
        format!("rows are missing from lock table {table} at a MySQL site"),
    )))
}

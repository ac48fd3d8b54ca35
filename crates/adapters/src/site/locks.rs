//! Engine-independent locking code for external databases: the protocol of value locks, and lock errors.
//!
//! A *value lock* protects a value of a unique index that may not exist yet. A transaction takes it when it looks the
//! value up before writing it, and when it writes the value. The *index lock* covers all values of an index.
//!
//! Within a replica, the server's index enforces uniqueness, and value locks only keep the result of an earlier lookup
//! valid. Across fragments, uniqueness depends on value locks.
//!
//! Beyond [`MAX_VALUE_LOCKS`], a transaction takes none for an index that the replica enforces by itself. A bulk load
//! can therefore add a row after another transaction's lookup has found none. That transaction's insert then fails with
//! 23505.
//!
//! Invariant: a transaction that holds value locks on an index that spans fragments also holds the index lock in shared
//! mode. Beyond the limit, it holds the index lock exclusively.

use atoll_model::{Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::site::{LockMode, LockWait};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum number of value locks in one transaction. PostgreSQL's lock table has room for a few dozen locks per
/// connection.
const MAX_VALUE_LOCKS: usize = 256;

/// Tracks the value locks and index locks of a transaction. `K` identifies a lock at the server.
#[derive(Default)]
pub(super) struct ValueLocks<K> {
    value_count: AtomicUsize,
    /// The index locks held. The value is true if the lock is exclusive.
    index_locks: Mutex<BTreeMap<K, bool>>,
}

impl<K: Copy + Ord> ValueLocks<K> {
    /// Adds `count` value locks to the total. Returns true if the total exceeds the limit.
    fn add_and_check_limit(&self, count: usize) -> bool {
        self.value_count.fetch_add(count, Ordering::Relaxed) + count > MAX_VALUE_LOCKS
    }

    /// Returns true if `count` more value locks would exceed the limit. They are added to the total only in that case.
    pub(super) fn exceeds_limit_with(&self, count: usize) -> bool {
        self.value_count.load(Ordering::Relaxed) + count > MAX_VALUE_LOCKS && self.add_and_check_limit(count)
    }

    /// Locks values of an index, or the whole index beyond the limit. `index_lock` is `None` if the replica enforces
    /// the index by itself. `lock` must take the server's locks in the given order, which avoids deadlocks.
    pub(super) async fn acquire<F: Future<Output = Result<()>>>(
        &self,
        index_lock: Option<K>,
        value_locks: BTreeSet<K>,
        mode: LockMode,
        lock: impl Fn(Vec<K>, LockMode) -> F,
    ) -> Result<()> {
        let is_over_limit = self.add_and_check_limit(value_locks.len());
        if value_locks.is_empty() {
            return Ok(());
        }
        if let Some(index_lock) = index_lock {
            let is_exclusive = self.index_locks.lock().get(&index_lock).copied();
            if is_exclusive.is_none_or(|is_exclusive| is_over_limit && !is_exclusive) {
                lock(vec![index_lock], if is_over_limit { LockMode::Exclusive } else { LockMode::Shared }).await?;
                *self.index_locks.lock().entry(index_lock).or_default() |= is_over_limit;
            }
        }
        if is_over_limit { Ok(()) } else { lock(Vec::from_iter(value_locks), mode).await }
    }

    /// Clears the record of index locks after a rollback to a savepoint, because the server may have released any of
    /// them.
    pub(super) fn clear_index_locks(&self) {
        self.index_locks.lock().clear();
    }
}

/// Returns each row's values for the columns of an index. Skips rows with a NULL, which cannot conflict.
pub(super) fn non_null_index_values(rows: &[&Row], positions: &[usize]) -> Vec<Vec<Value>> {
    let values = rows.iter().map(|row| positions.iter().map(|position| row[*position].clone()).collect::<Vec<_>>());
    values.filter(|values| !values.iter().any(Value::is_null)).collect()
}

/// Checks that each key has as many columns as the table's key.
pub(super) fn check_keys(table: &Table, keys: &[Vec<Value>]) -> Result<()> {
    match keys.iter().find(|key| key.len() != table.key.len()) {
        Some(invalid_key) => Err(Error::internal(format!("invalid key {invalid_key:?} for table \"{}\"", table.name))),
        None => Ok(()),
    }
}

/// Returns true if a lookup of these index values can match a row, that is, if none is NULL.
pub(super) fn can_match_row(table: &Table, positions: &[usize], values: &[Value]) -> Result<bool> {
    if positions.len() != values.len() {
        return Err(Error::internal(format!(
            "values {values:?} do not match the columns of an index on table \"{}\"",
            table.name
        )));
    }
    Ok(!values.iter().any(Value::is_null))
}

/// Returns the end of a locking clause.
pub(super) fn wait_clause(wait: LockWait) -> &'static str {
    match wait {
        LockWait::Wait => "",
        LockWait::NoWait => " NOWAIT",
        LockWait::SkipLocked => " SKIP LOCKED",
    }
}

/// Rewrites a `NOWAIT` failure to name the Atoll table. PostgreSQL names the site's table, and MySQL reports a lock
/// wait timeout.
pub(super) fn convert_nowait_error(error: Error, table: &Table, wait: LockWait) -> Error {
    if wait != LockWait::NoWait || error.kind() != ErrorKind::LockTimeout {
        return error;
    }
    error.reworded(format!("could not obtain lock on row in relation \"{}\"", table.name))
}

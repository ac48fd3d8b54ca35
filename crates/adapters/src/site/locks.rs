//! Engine-independent locking code for external databases: value lock accounting and lock errors.
//!
//! A *value lock* locks one value of a unique index that spans fragments. The *index lock* covers all values of that
//! index.
//!
//! Invariant: a transaction that holds value locks on an index also holds the index lock in shared mode. Beyond
//! [`MAX_VALUE_LOCKS`] values, it holds the index lock exclusively.

use atoll_model::{Error, ErrorKind, Result, Row, Table, Value};
use atoll_ports::site::{LockMode, LockWait};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum number of value locks in one transaction. PostgreSQL's lock table has room for a few dozen locks per
/// connection.
const MAX_VALUE_LOCKS: usize = 256;

/// Tracks the value locks and index locks of a transaction.
#[derive(Default)]
pub(super) struct ValueLocks {
    value_count: AtomicUsize,
    index_locks: Mutex<IndexLocks>,
}

/// The indexes that a transaction has locked, by lock mode.
#[derive(Default)]
struct IndexLocks {
    shared: HashSet<u64>,
    exclusive: HashSet<u64>,
}

impl ValueLocks {
    /// Adds `count` value locks to the total. Returns true if the total exceeds the limit.
    pub(super) fn add_and_check_limit(&self, count: usize) -> bool {
        self.value_count.fetch_add(count, Ordering::Relaxed) + count > MAX_VALUE_LOCKS
    }

    /// Returns true if `count` more value locks would exceed the limit. They are added to the total only in that case.
    pub(super) fn exceeds_limit_with(&self, count: usize) -> bool {
        self.value_count.load(Ordering::Relaxed) + count > MAX_VALUE_LOCKS && self.add_and_check_limit(count)
    }

    /// Calls `lock` to lock an index, unless a sufficient lock is already held. The lock is exclusive if `is_exclusive`
    /// is true, and shared otherwise.
    ///
    /// Returns true if the index is locked exclusively, in which case no value locks are needed.
    pub(super) async fn lock_index<F: Future<Output = Result<()>>>(
        &self,
        index_lock_id: u64,
        is_exclusive: bool,
        lock: impl FnOnce(LockMode) -> F,
    ) -> Result<bool> {
        let is_held = {
            let index_locks = self.index_locks.lock();
            index_locks.exclusive.contains(&index_lock_id)
                || (!is_exclusive && index_locks.shared.contains(&index_lock_id))
        };
        if !is_held {
            lock(if is_exclusive { LockMode::Exclusive } else { LockMode::Shared }).await?;
            let IndexLocks { shared, exclusive } = &mut *self.index_locks.lock();
            if is_exclusive { exclusive } else { shared }.insert(index_lock_id);
        }
        Ok(self.index_locks.lock().exclusive.contains(&index_lock_id))
    }

    /// Clears the record of index locks after a rollback to a savepoint, because the server may have released any of
    /// them.
    pub(super) fn clear_index_locks(&self) {
        *self.index_locks.lock() = IndexLocks::default();
    }
}

/// Returns each row's values for the columns of an index. Skips rows with a NULL, which cannot conflict.
pub(super) fn non_null_index_values(rows: &[&Row], positions: &[usize]) -> impl Iterator<Item = Vec<Value>> {
    let values = rows.iter().map(|row| positions.iter().map(|position| row[*position].clone()).collect::<Vec<_>>());
    values.filter(|values| !values.iter().any(Value::is_null))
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

/// Rewrites a `NOWAIT` failure to name the Atoll table. PostgreSQL names the site's table, and MySQL reports a lock
/// wait timeout.
pub(super) fn convert_nowait_error(error: Error, table: &Table, wait: LockWait) -> Error {
    if wait != LockWait::NoWait || error.kind() != ErrorKind::LockTimeout {
        return error;
    }
    Error::new(error.kind(), format!("could not obtain lock on row in relation \"{}\"", table.name))
}

/// Returns the error for a row that has changed since the transaction's snapshot.
pub(super) fn concurrent_update() -> Error {
    Error::new(ErrorKind::SerializationFailure, "could not serialize access due to concurrent update")
}

//! The operations of `pg_advisory_lock(…)` and related functions.

use atoll_ports::advisory::AdvisoryKey;

/// The lifetime of an advisory lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum AdvisoryScope {
    /// Held until it is released or the session ends.
    Session,
    /// Held until the transaction ends.
    Transaction,
}

/// An advisory lock operation for the session to perform.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdvisoryCall {
    /// Acquires a lock.
    Lock {
        /// The lock key.
        key: AdvisoryKey,
        /// True for a shared lock, false for an exclusive one.
        shared: bool,
        /// The lifetime of the lock.
        scope: AdvisoryScope,
        /// Whether to wait if the lock is not available.
        waits: bool,
    },
    /// Releases one acquisition of a session-level lock.
    Unlock {
        /// The lock key.
        key: AdvisoryKey,
        /// True for a shared lock, false for an exclusive one.
        shared: bool,
    },
    /// Releases all session-level locks.
    UnlockAll,
}

/// Converts a key of a database to its cluster-wide form, or back.
pub(crate) fn toggle_database(key: AdvisoryKey, database: atoll_model::DatabaseId) -> AdvisoryKey {
    let mask = (database.0 ^ atoll_model::DatabaseId::DEFAULT.0).wrapping_mul(0x9e37_79b1).cast_signed();
    match key {
        AdvisoryKey::One(key) => AdvisoryKey::One(key ^ (i64::from(mask) << 32)),
        AdvisoryKey::Two(first, second) => AdvisoryKey::Two(first ^ mask, second ^ mask),
    }
}

impl AdvisoryCall {
    /// Scrambles the key differently for each database, so that equal keys of two databases do not conflict.
    #[must_use]
    pub fn in_database(mut self, database: atoll_model::DatabaseId) -> AdvisoryCall {
        if let AdvisoryCall::Lock { key, .. } | AdvisoryCall::Unlock { key, .. } = &mut self {
            *key = toggle_database(*key, database);
        }
        self
    }

    /// Returns the operation that the function `name` performs on a key.
    pub(crate) fn of_function(name: &str, key: AdvisoryKey) -> AdvisoryCall {
        let shared = name.ends_with("_shared");
        if name.contains("_unlock") {
            return AdvisoryCall::Unlock { key, shared };
        }
        let scope = if name.contains("_xact_") { AdvisoryScope::Transaction } else { AdvisoryScope::Session };
        AdvisoryCall::Lock { key, shared, scope, waits: !name.contains("_try_") }
    }
}

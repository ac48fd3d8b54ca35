//! The modes and results of row locks.

use atoll_model::Row;
use serde::{Deserialize, Serialize};

/// Strength of a row lock, with PostgreSQL's conflict table. A site may take a stronger lock than requested.
///
/// The order of the variants is part of the wire and log formats. It is not the order of strength.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockMode {
    /// Used by `FOR SHARE`. Conflicts with `NoKeyExclusive` and `Exclusive`.
    Shared,
    /// Used by `FOR UPDATE`, and to delete a row or change one of its unique keys. Conflicts with every mode.
    Exclusive,
    /// Used by `FOR KEY SHARE` and for the parent row of a foreign key. Conflicts only with `Exclusive`.
    KeyShared,
    /// Used by `FOR NO KEY UPDATE` and by updates. Conflicts with every mode except `KeyShared`.
    NoKeyExclusive,
}

impl LockMode {
    /// Returns true if several transactions can hold this mode on one row.
    pub fn is_shared(self) -> bool {
        matches!(self, LockMode::KeyShared | LockMode::Shared)
    }

    /// Returns the weakest of `Shared` and `Exclusive` that covers this mode, for sites that have only those two.
    pub fn to_shared_or_exclusive(self) -> LockMode {
        if self.is_shared() { LockMode::Shared } else { LockMode::Exclusive }
    }
}

/// The behavior when another transaction holds a conflicting lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockWait {
    /// Wait up to `lock_timeout`.
    Wait,
    /// Fail immediately with 55P03.
    NoWait,
    /// Skip the row.
    SkipLocked,
}

/// The result of locking a row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockedRow {
    /// False if `SkipLocked` skipped the row, in which case the other fields are meaningless.
    pub locked: bool,
    /// The latest committed row or the branch's own version, which no other transaction can now change. `None` if the
    /// row does not exist. [`LockMode::KeyShared`] protects only the columns of unique keys.
    pub row: Option<Row>,
    /// True if the row differs from the statement's snapshot. In `ReadCommitted` the caller must then re-evaluate the
    /// statement. At stricter levels `lock` fails with 40001 instead.
    pub changed: bool,
}

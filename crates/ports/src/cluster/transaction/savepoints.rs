//! Partial rollback.

/// The savepoints of a transaction.
pub trait Savepoints: Send + Sync {
    /// Creates a savepoint.
    fn savepoint(&self) -> u64;

    /// Undoes all writes, row locks and DDL since `savepoint`. Table locks are retained.
    fn rollback_to(&self, savepoint: u64);

    /// Forgets `savepoint` and all later ones, and keeps the changes since.
    fn release(&self, savepoint: u64);
}

//! Locks on whole relations.

use atoll_macros::dyn_async;
use atoll_model::{RelationId, Result, Table};
use std::sync::Arc;

/// The mode of a table lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableLock {
    /// Allows the transaction to write rows.
    Write,
    /// Allows the transaction to change the table's definition, and blocks all other writers.
    Exclusive,
}

/// The modes of `LOCK` that conflict with [`TableLock::Exclusive`], and otherwise differ from [`TableLock::Write`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SharedLock {
    /// Conflicts with nothing else.
    RowShare,
    /// Conflicts with itself and with `Share`.
    ShareUpdateExclusive,
    /// Conflicts with writers, but not with itself.
    Share,
}

/// Locks tables, views and sequences until the transaction ends.
#[dyn_async]
pub trait TableLocks: Send + Sync {
    /// Acquires a table lock. While a request for an exclusive one waits for a long transaction, new writers pass it.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`. `SerializationFailure`, marked as before any effect, if the table's definition has
    /// changed since the statement began. In that case the lock is held, so the definition is stable after another
    /// `begin_statement`.
    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()>;

    /// Like [`Self::lock_table`] with [`TableLock::Exclusive`], but new writers wait behind the request.
    ///
    /// # Errors
    /// As [`Self::lock_table`].
    async fn queue_for_table(&self, table: &Arc<Table>) -> Result<()>;

    /// Like [`Self::lock_table`], in a mode that only `LOCK` uses. With `no_wait`, it waits for no writer.
    ///
    /// # Errors
    /// As [`Self::lock_table`].
    async fn lock_table_shared(&self, table: &Arc<Table>, lock: SharedLock, no_wait: bool) -> Result<()>;

    /// Returns the relations that the transaction has locked exclusively, or none if it has run no DDL.
    fn tables_locked_by_ddl(&self) -> Vec<RelationId>;

    /// Keeps ALTER SEQUENCE from moving the sequence to a new counter until the transaction ends.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn lock_sequence(&self, sequence: RelationId) -> Result<()>;

    /// Like [`Self::lock_for_reading`], but returns false instead of waiting. It sends no request.
    fn try_lock_for_reading(&self, relation: RelationId) -> bool;

    /// Acquires a lock on a table or view that conflicts only with [`Self::exclude_readers`].
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn lock_for_reading(&self, relation: RelationId) -> Result<()>;

    /// Waits for the other readers of a table or view on all nodes, and blocks new ones until the transaction ends.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn exclude_readers(&self, relation: RelationId, no_wait: bool) -> Result<()>;
}

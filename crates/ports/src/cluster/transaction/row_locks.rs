//! Locks on rows and on unique values.

use super::reads::FragmentRef;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Exclusion, IndexId, Result, Row, Table, Value};
use std::sync::Arc;

/// The position of a fragment, and the keys of some of its rows.
pub type FragmentKeys = (usize, Vec<Vec<Value>>);

/// A unique index, or `None` for the primary key, and the values to find in it.
pub type UniqueLookup = (Option<IndexId>, Vec<Value>);

/// The row that a [`UniqueLookup`] has found, if any, with the position of its fragment.
pub type FoundRow = Option<(usize, Row)>;

/// What the caller of a [`UniqueLookup`] does with a row that it finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnConflict {
    /// It ignores the row, which need not stay locked.
    Skip,
    /// It may update the row, which stays locked.
    Update,
}

/// The modes of the lock with which a large statement keeps the rows of a table at their keys and in their fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyLock {
    /// Allows a transaction to move rows. [`RowWrites::write`](super::RowWrites::write) takes it for such updates.
    Change,
    /// Conflicts with both modes. A row that a later snapshot has, and that is then missing, has been deleted.
    Freeze,
}

/// Locks rows or unique values, and returns the latest rows.
#[dyn_async]
pub trait RowLocks: Send + Sync {
    /// Locks rows of a fragment by key on all of its replicas. Large values outside `needed` may be left unread.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, `SerializationFailure`.
    async fn lock(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>>;

    /// Locks the only row that a statement reads, and returns its latest version. Returns `None` if the row is missing
    /// or skipped. Unlike [`Self::lock`], this neither locks nor waits for a key that the snapshot lacks.
    ///
    /// # Errors
    /// As `get` and `lock`.
    async fn lock_single_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Option<Row>>;

    /// Like [`Self::lock`], for the rows of several fragments. Their nodes are asked concurrently. If that would
    /// wait, the rows are locked in the given order instead, which is also that of the result.
    ///
    /// # Errors
    /// As `lock`.
    async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>>;

    /// Locks the keys of a table. Returns false if its sites lack this lock, or if [`KeyLock::Freeze`] would wait.
    ///
    /// # Errors
    /// As `lock`.
    async fn lock_keys(&self, table: &Arc<Table>, lock: KeyLock) -> Result<bool>;

    /// Finds the latest row with `values` in a unique index (`None` for the primary key). Searches the whole table, and
    /// returns the fragment's position and the row. The values stay locked until the transaction ends, unless a row has
    /// them and they are not its primary key.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>>;

    /// Like [`Self::find_unique`], for ON CONFLICT. Above `ReadCommitted`, it rejects a row that has changed
    /// since the snapshot.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_conflict(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<FoundRow>;

    /// Like [`Self::find_conflict`] for each lookup, with one concurrent request to each node. Returns `None` if
    /// that saves no round trips, or would wait.
    ///
    /// # Errors
    /// As `lock`.
    async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>>;

    /// Like [`Self::find_unique`], for a row that would conflict with `row` under an exclusion constraint.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_excluding(
        &self,
        table: &Arc<Table>,
        exclusion: &Exclusion<'_>,
        row: &[Value],
    ) -> Result<Option<(usize, Row)>>;
}

//! Changes of rows.

use super::reads::FragmentRef;
use crate::cluster::{ParentChanges, RowRules};
use crate::query::SiteExpr;
use crate::site::RowChange;
use atoll_macros::dyn_async;
use atoll_model::{Result, Row, Table, Value};
use std::sync::Arc;

/// Writes rows to all replicas, and enforces unique and foreign keys across fragments.
#[dyn_async]
pub trait RowWrites: Send + Sync {
    /// Returns the position of the fragment that a row belongs to. Looks up the parent row for derived fragmentation.
    ///
    /// # Errors
    /// `CheckViolation` if no fragment accepts the row, and `ForeignKeyViolation` if the parent row does not exist.
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize>;

    /// Writes each row to all replicas of its fragment, checks table-wide uniqueness and foreign keys, and applies
    /// cascades. The caller handles NOT NULL, CHECK, defaults and types, and must have locked the rows to update or
    /// delete. `NoKeyExclusive` is sufficient, because the write upgrades the lock if necessary.
    ///
    /// An old row may have unread values, which its new row can repeat at the same positions.
    ///
    /// # Errors
    /// `UniqueViolation`, `ForeignKeyViolation`, `CheckViolation` (no fragment), `ReadOnlyTransaction`, `OutOfMemory`.
    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()>;

    /// Like [`Self::write`], with rules for the rows that foreign key actions change.
    ///
    /// # Errors
    /// As `write`, and those of the rules.
    async fn write_with(&self, table: &Arc<Table>, changes: Vec<RowChange>, rules: Option<&dyn RowRules>)
    -> Result<()>;

    /// Like [`Self::write`], for updates of only the hidden columns of an index. The rows keep their `xmin`.
    ///
    /// # Errors
    /// As `write`.
    async fn write_index_values(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()>;

    /// Inserts stored rows into all replicas of a fragment, for RESTORE and the copy of a database. It maintains global
    /// indexes and the change log, but checks no foreign key, and no key in another fragment.
    ///
    /// # Errors
    /// As `write`.
    async fn load(&self, fragment: &FragmentRef, rows: Vec<Row>) -> Result<()>;

    /// Updates the row with `key` in a single request to its site. `set` pairs column positions with expressions over
    /// the current row.
    ///
    /// Returns whether the row exists. Returns `None` without doing anything if this is not possible, in which case the
    /// caller must lock the row and use [`Self::write`].
    ///
    /// # Errors
    /// As `lock` and `write`, or any error from evaluating the expressions.
    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>>;

    /// Lets new rows of a table refer to its later rows, until [`Self::check_self_references`].
    fn postpone_self_references(&self, table: &Table);

    /// Runs the checks that [`Self::postpone_self_references`] has postponed.
    ///
    /// # Errors
    /// `ForeignKeyViolation`, and those of locking the referenced rows.
    async fn check_self_references(&self, table: &Table) -> Result<()>;

    /// Runs the foreign key actions and checks that [partial](RowRules::is_partial) writes have postponed.
    ///
    /// # Errors
    /// As `write_with`.
    async fn complete_writes(&self, postponed: Vec<ParentChanges>, rules: &dyn RowRules) -> Result<()>;
}

//! The evaluator's access to stored rows.

use crate::algebra::{LockStrength, LockWait, Table, UniqueKey};
use crate::types::Datum;
use atoll_model::Result;
use std::sync::Arc;

/// Identifies a row within its table. An update keeps the ID.
pub type RowId = i64;

/// A row of a table.
#[derive(Clone, Debug)]
pub struct StoredRow {
    /// The identity.
    pub id: RowId,
    /// One value for each column.
    pub values: Arc<[Datum]>,
}

/// The tables as one statement sees them.
///
/// The evaluator checks NOT NULL and CHECK constraints. The storage checks unique and foreign keys.
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Storage {
    /// Returns the rows that the table had at the start of the statement.
    fn scan(&self, table: &Table) -> Result<Box<dyn Iterator<Item = Result<StoredRow>> + '_>>;
    /// Returns the current row that equals `values` in the columns of `key`, including rows that this statement wrote.
    fn find_conflict(&self, table: &Table, key: &UniqueKey, values: &[Datum]) -> Result<Option<StoredRow>>;
    /// Adds a row.
    fn insert(&self, table: &Table, values: Vec<Datum>) -> Result<RowId>;
    /// Replaces a row.
    fn update(&self, table: &Table, id: RowId, values: Vec<Datum>) -> Result<()>;
    /// Removes a row.
    fn delete(&self, table: &Table, id: RowId) -> Result<()>;
    /// Locks a row. Returns false if the row is to be skipped.
    fn lock(&self, table: &Table, id: RowId, strength: LockStrength, wait: LockWait) -> Result<bool>;
}

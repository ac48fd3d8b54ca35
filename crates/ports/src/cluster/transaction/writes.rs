//! Changes of rows.

use super::reads::FragmentRef;
use crate::cluster::{PostponedChanges, RowRules};
use crate::query::SiteExpr;
use crate::site::RowChange;
use atoll_macros::dyn_async;
use atoll_model::{FragmentId, Result, Row, Table, Value};
use std::sync::Arc;

/// How [`RowWrites::write`] treats its changes.
#[derive(Clone, Copy)]
pub enum WriteMode<'a> {
    /// No row that a foreign key action changes needs a trigger or an expression.
    Plain,
    /// The rules complete the rows that foreign key actions change.
    WithRules(&'a dyn RowRules),
    /// The changes update only shadow columns, or the hidden columns of an index. The rows keep their `xmin`.
    IndexValues,
    /// The changes insert stored rows into the fragment at this position, for RESTORE and the copy of a database. No
    /// foreign key is checked, and no key in another fragment.
    Load(usize),
    /// The changes come from a change log, which also has their effects. No constraint is checked across fragments, no
    /// foreign key action runs, and no event is queued. The rows keep their `xmin`, and have no unread values.
    ///
    /// A deleted row leaves its co-located rows behind. They follow when it is inserted again, if that write names the
    /// fragment from which it was deleted.
    Replay(Option<FragmentId>),
}

impl<'a> WriteMode<'a> {
    /// Returns the rules for foreign key actions, if there are any.
    pub fn rules(self) -> Option<&'a dyn RowRules> {
        if let WriteMode::WithRules(rules) = self { Some(rules) } else { None }
    }
}

/// The result of [`RowWrites::update_row`].
#[derive(Debug)]
pub enum SiteUpdate {
    /// Nothing was done. The caller must lock the row and use [`RowWrites::write`].
    Declined,
    /// No row has the key.
    NotFound,
    /// The row was updated. Its new values are always present if the table has CHECK constraints.
    Updated(Option<Row>),
}

/// Writes rows to all replicas, and enforces unique and foreign keys across fragments.
#[dyn_async]
pub trait RowWrites: Send + Sync {
    /// Returns the position of the fragment that a row belongs to. Looks up the parent row for derived fragmentation.
    ///
    /// # Errors
    /// `CheckViolation` if no fragment accepts the row, and `ForeignKeyViolation` if the parent row does not exist.
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize>;

    /// Applies the rules of [`Self::write`] that need no rows. A statement thus fails before it locks a row or fires a
    /// trigger, and even if no row matches.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`, and those of the other rules.
    fn check_writable(&self, table: &Table) -> Result<()>;

    /// Writes each row to all replicas of its fragment, checks table-wide uniqueness and foreign keys, and applies
    /// cascades. The caller handles NOT NULL, CHECK, defaults and types, and must have locked the rows to update or
    /// delete. `NoKeyExclusive` is sufficient, because the write upgrades the lock if necessary.
    ///
    /// An old row may have unread values, which its new row can repeat at the same positions.
    ///
    /// # Errors
    /// `UniqueViolation`, `ForeignKeyViolation`, `CheckViolation` (no fragment), `ReadOnlyTransaction`, `OutOfMemory`.
    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>, mode: WriteMode<'_>) -> Result<()>;

    /// Updates the row with `key` in a single request to its site. `set` pairs column positions with expressions over
    /// the current row.
    ///
    /// If the table has CHECK constraints, the caller must validate the returned row, and fail if it violates them.
    ///
    /// # Errors
    /// As `lock` and `write`, or any error from evaluating the expressions.
    async fn update_row(&self, fragment: &FragmentRef, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<SiteUpdate>;

    /// Lets new rows of a table refer to its later rows, until [`Self::check_self_references`].
    fn postpone_self_references(&self, table: &Table);

    /// Runs the checks that [`Self::postpone_self_references`] has postponed.
    ///
    /// # Errors
    /// `ForeignKeyViolation`, and those of locking the referenced rows.
    async fn check_self_references(&self, table: &Table) -> Result<()>;

    /// Runs the foreign key actions and checks that [partial](RowRules::is_partial) writes have postponed. If
    /// `rules` are partial too, the checks wait further.
    ///
    /// # Errors
    /// As `write`, and those of the rules.
    async fn complete_writes(&self, postponed: PostponedChanges, rules: &dyn RowRules) -> Result<()>;
}

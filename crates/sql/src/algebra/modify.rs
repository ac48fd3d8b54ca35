//! Changes to a table. INSERT, UPDATE, DELETE and MERGE share one operator.
//!
//! Invariant: scans read the table as it was at the start of the statement, and a statement changes each row at most
//! once.

use super::column_id::ColumnId;
use super::{Expr, ExprKind, Relation, Table};
use crate::syntax::tree::Name;
use crate::types::Type;
use atoll_model::Error;
use std::sync::Arc;

/// Applies at most one action for each input row. The output has the rows for which the table was changed.
#[derive(Clone, Debug)]
pub struct Modify {
    /// The table, or a view whose INSTEAD OF triggers make the changes.
    pub table: Arc<Table>,
    /// The input columns with the row that is updated or deleted.
    pub old_row: Option<ExistingRow>,
    /// The output columns with the row as it was stored, or as it was before a delete.
    pub new_row: Vec<ColumnId>,
    /// The output column `xmax` of INSERT … ON CONFLICT: 0 for an inserted row, and 1 for an updated one.
    pub xmax: Option<ColumnId>,
    /// The output column that tells what MERGE or an upsert has done: `INSERT`, `UPDATE` or `DELETE`. If it is present,
    /// the [conflicting row](Modify::conflicting_row) is also part of the output.
    pub applied: Option<ColumnId>,
    /// The actions with their conditions. The first one whose condition is true applies.
    pub actions: Vec<(Option<Expr>, Action)>,
    /// True if a second change to the same row is an error, as in MERGE. Otherwise it is skipped.
    pub rejects_second_change: bool,
    /// The expressions of the generated columns, over `new_row`.
    pub generated: Vec<(usize, Expr)>,
    /// The CHECK constraints, over `new_row`.
    pub checks: Vec<(Name, Expr)>,
    /// The conditions of policies and of views WITH CHECK OPTION.
    pub row_checks: Vec<RowCheck>,
}

impl Modify {
    /// Returns the columns that receive the stored row in ON CONFLICT DO UPDATE. They are stale after an insert.
    pub fn conflicting_row(&self) -> Option<&[ColumnId]> {
        let [(_, Action::Insert(_, Some(on_conflict)))] = self.actions.as_slice() else { return None };
        on_conflict.update.as_ref().map(|update| update.existing.as_slice())
    }

    /// Removes the checks of domains, which have no name, except for those of the columns with these indexes.
    pub fn check_domains_of(&mut self, indexes: &[usize]) {
        let is_listed = |column| indexes.iter().any(|index| self.new_row[*index] == column);
        self.checks.retain(|(name, check)| !name.is_empty() || check.reads(is_listed));
    }

    /// Returns the indexes of the columns that are assigned, and of the generated columns that depend on them.
    pub fn updated_columns(&self, assignments: &Assignments) -> Vec<usize> {
        let is_assigned = |column| assignments.values.iter().any(|(index, _)| self.new_row[*index] == column);
        let dependent = self.generated.iter().filter(|(_, expr)| expr.reads(is_assigned));
        assignments.values.iter().chain(dependent).map(|(index, _)| *index).collect()
    }

    /// Returns the [updated columns](Modify::updated_columns) of all actions.
    pub fn all_updated_columns(&self) -> Vec<usize> {
        let updates = self.actions.iter().filter_map(|(_, action)| match action {
            Action::Update(assignments) => Some(assignments),
            Action::Insert(_, on_conflict) => Some(&on_conflict.as_ref()?.update.as_ref()?.assignments),
            Action::Delete | Action::Nothing => None,
        });
        updates.flat_map(|assignments| self.updated_columns(assignments)).collect()
    }

    /// Returns the columns with the stored row that is updated or deleted. There are none for a plain insert.
    pub fn stored_row(&self) -> &[ColumnId] {
        self.old_row.as_ref().map(|old| old.columns.as_slice()).or(self.conflicting_row()).unwrap_or_default()
    }
}

/// A condition that must be true for a row.
#[derive(Clone, Debug)]
pub struct RowCheck {
    /// The rows that are checked.
    pub row: CheckedRow,
    /// The condition.
    pub condition: Expr,
    /// The error for a violation.
    pub error: Error,
}

/// The rows to which a [`RowCheck`] applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckedRow {
    /// The new row of an insert, before its constraints are checked.
    Inserted,
    /// The new row of an update, before its constraints are checked.
    Updated,
    /// The existing row that MERGE or ON CONFLICT is about to update.
    ToUpdate,
    /// The existing row that MERGE is about to delete.
    ToDelete,
    /// Each new row that is stored.
    Written,
}

/// The columns that hold a stored row.
#[derive(Clone, Debug)]
pub struct ExistingRow {
    /// The column that identifies the row.
    pub row_id: ColumnId,
    /// One column for each column of the table.
    pub columns: Vec<ColumnId>,
}

/// A change to one row.
#[derive(Clone, Debug)]
pub enum Action {
    /// Inserts a row with one value for each column of the table.
    Insert(Vec<Expr>, Option<Box<OnConflict>>),
    /// Updates the old row.
    Update(Assignments),
    /// Deletes the old row.
    Delete,
    /// Changes nothing.
    Nothing,
}

/// The SET clause of an update.
#[derive(Clone, Debug, Default)]
pub struct Assignments {
    /// Values that are computed first, because several assignments use them.
    pub shared: Vec<(ColumnId, Expr)>,
    /// The new values by column index. The other columns keep theirs.
    pub values: Vec<(usize, Expr)>,
}

/// What an insert does if its row conflicts with a stored one.
#[derive(Clone, Debug)]
pub struct OnConflict {
    /// The unique keys to check, as indexes into [`Table::unique_keys`].
    pub keys: Vec<usize>,
    /// The update of the stored row, or `None` to skip the insert.
    pub update: Option<ConflictUpdate>,
}

/// ON CONFLICT DO UPDATE
#[derive(Clone, Debug)]
pub struct ConflictUpdate {
    /// The columns that receive the stored row.
    pub existing: Vec<ColumnId>,
    /// The columns that receive the row that was to be inserted.
    pub excluded: Vec<ColumnId>,
    /// The condition for the update.
    pub filter: Option<Expr>,
    /// The update.
    pub assignments: Assignments,
}

/// Makes the input of an UPDATE compute the new values that have a correlated subquery. An executor can then turn the
/// subqueries into joins.
pub(super) fn move_subqueries_to_input(mut relation: &mut Relation, column_types: &mut Vec<Type>) {
    while let Relation::With(input, _) | Relation::Project(input, _) | Relation::Map(input, _) = relation {
        relation = input;
    }
    let Relation::Modify(input, modify) = relation else { return };
    let [(None, Action::Update(Assignments { shared, values }))] = modify.actions.as_mut_slice() else { return };
    let mut columns = Vec::new();
    for (_, value) in values.iter_mut().filter(|(_, value)| shared.is_empty() && !value.is_volatile()) {
        if value.any(&mut |part| matches!(&part.kind, ExprKind::Subquery(subquery) if subquery.correlated)) {
            let column = ColumnId(column_types.len() as u32);
            let ty = value.ty.clone();
            column_types.push(ty.clone());
            columns.push((column, std::mem::replace(value, Expr::column(column, ty))));
        }
    }
    **input = std::mem::take(&mut **input).map(columns);
}

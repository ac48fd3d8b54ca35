//! Decides whether logged rows still fit their table.
//!
//! Invariant: a row that fits gets no value that it would lack if it had stayed in the table, and loses none.

use atoll_model::{Column, Error, ErrorKind, Result, SqlType, Table};
use atoll_ports::change_log::LoggedRows;
use atoll_ports::site::RowChange;

/// Checks that the rows of an earlier definition can be converted to the current one.
///
/// # Errors
/// `NotInPrerequisiteState`, with the difference as its detail.
pub fn check_compatible(logged: &Table, current: &Table) -> Result<()> {
    let Some(difference) = find_difference(logged, current) else { return Ok(()) };
    let message = format!("the definition of table \"{}\" has changed since the transaction", current.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail(difference)
        .hint("Use RESTORE TABLE with AS OF to get the earlier rows."))
}

fn find_difference(logged: &Table, current: &Table) -> Option<String> {
    if logged.key != current.key {
        return Some("It has another primary key.".to_owned());
    }
    if current.leaderless().is_some() {
        return Some("It has become leaderless.".to_owned());
    }
    for old in logged.columns.iter().filter(|column| !column.hidden) {
        match current.position(old.id).map(|position| &current.columns[position]) {
            // A change of the type can replace a column.
            None => return Some(format!("Column \"{}\" has been dropped or has another type.", old.name)),
            Some(new) if !keeps_values(old, new) => return Some(format!("Column \"{}\" has another type.", new.name)),
            Some(_) => {}
        }
    }
    let is_added = |column: &&Column| logged.position(column.id).is_none_or(|at| logged.columns[at].hidden);
    let mut added = current.columns.iter().filter(|column| is_assignable(column)).filter(is_added);
    let unknown = added.find(|column| {
        column.is_backfilled || column.generated.is_some() || (column.default.is_some() && column.missing.is_null())
    })?;
    Some(format!("Column \"{}\" has been added, and its earlier values are unknown.", unknown.name))
}

fn keeps_values(old: &Column, new: &Column) -> bool {
    use SqlType::{Int2, Int4, Int8};
    let is_widened = matches!((&old.ty, &new.ty), (Int2, Int4 | Int8) | (Int4, Int8));
    old.declared == new.declared && (old.ty == new.ty || is_widened)
}

/// Returns true unless a column's values are computed or internal.
pub(super) fn is_assignable(column: &Column) -> bool {
    !column.hidden && column.expression.is_none()
}

/// Gives changes the columns of a later definition of their table.
pub(super) fn convert(changes: Vec<RowChange>, logged: &Table, current: &Table) -> Vec<RowChange> {
    if logged.columns == current.columns {
        return changes;
    }
    let columns = logged.columns.iter().map(|column| column.id).collect();
    let mut changes = LoggedRows { columns, is_copy: false, changes }.into_changes(current);
    // A rewrite widens a column without leaving a mark in its definition.
    for change in &mut changes {
        match change {
            RowChange::Insert(row) | RowChange::Delete(row) => current.widen_row(row),
            RowChange::Update { old, new } => {
                current.widen_row(old);
                current.widen_row(new);
            }
        }
    }
    changes
}

//! The errors and preconditions that several commands share.

use crate::{Catalog, Error, ErrorKind, ObjectId, Result, Table};

pub(super) fn duplicate_constraint_error(table: &Table, name: &str) -> Error {
    Error::new(
        ErrorKind::DuplicateObject,
        format!("constraint \"{name}\" for relation \"{}\" already exists", table.name),
    )
}

pub(super) fn missing_key_column_error(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in key does not exist"))
}

pub(super) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message.into())
}

/// Checks that no table co-located with `table` has a repartition or layout change in progress.
pub(super) fn check_idle(catalog: &Catalog, table: &Table) -> Result<()> {
    match catalog.placement().changing_tables(table.id).first() {
        None => Ok(()),
        Some(busy) if busy.target_layout().is_some() => {
            Err(prerequisite_error(format!("the layout of table \"{}\" is being changed", busy.name))
                .hint("Check the progress in atoll.layout_changes and wait, or use CANCEL LAYOUT CHANGE."))
        }
        Some(busy) if busy.rekey().is_some() => {
            Err(prerequisite_error(format!("table \"{}\" is being rewritten", busy.name))
                .hint("Check the progress in atoll.progress and wait for the statement to finish."))
        }
        Some(busy) if busy.is_moving_by_repartition() => {
            Err(prerequisite_error(format!("a fragment of table \"{}\" is being moved", busy.name))
                .hint("Check the progress in atoll.moves and wait for it to finish, or use CANCEL MOVE."))
        }
        Some(busy) => {
            Err(prerequisite_error(format!("fragments of table \"{}\" are already being split or merged", busy.name))
                .hint("Check the progress in atoll.moves and wait for it to finish, or use CANCEL MOVE."))
        }
    }
}

/// Checks that a table has no joining or stale replicas.
pub(super) fn check_all_serve(table: &Table) -> Result<()> {
    if table.fragments.iter().all(|fragment| fragment.joining.is_empty() && fragment.stale_replicas.is_empty()) {
        return Ok(());
    }
    Err(prerequisite_error(format!("table \"{}\" has replicas that are being backfilled or are stale", table.name))
        .hint("Retry when all of its replicas are serving. Their progress is shown in atoll.moves."))
}

pub(super) fn unexpected_object(object: &ObjectId) -> Error {
    Error::internal(format!("the command does not apply to {object:?}"))
}

pub(super) fn prerequisite_error(message: String) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}

/// Returns a table's next column or index number and advances it, unless they are used up.
pub(super) fn take_number(next: &mut u16, kind: &str) -> Result<u16> {
    let exhausted = || Error::new(ErrorKind::ProgramLimit, format!("all {kind} numbers of this table have been used"));
    let following = next.checked_add(1).ok_or_else(exhausted)?;
    Ok(std::mem::replace(next, following))
}

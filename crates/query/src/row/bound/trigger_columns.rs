//! Finds the columns that triggers use, so that the large values of the others can stay unread.
//!
//! Invariant: a trigger function never gets an [unread](Datum::Unread) value. It gets NULL in a field that it does not
//! use, and the row that it returns has the unread value again.

use atoll_model::{Catalog, RoutineBody, Trigger, TriggerFunction};
use atoll_sql::algebra::Table;
use atoll_sql::eval::RowEvent;
use atoll_sql::syntax::trigger_fields;
use atoll_sql::types::Datum;

/// Returns false if the trigger may use a value that a change has left unread.
pub(crate) fn accepts_unread(catalog: &Catalog, trigger: &Trigger, row: RowEvent<'_>) -> bool {
    let is_read = |index: &usize| row.old.iter().chain(&row.new).all(|values| !values[*index].is_unread());
    used_columns(catalog, trigger, row.table).is_some_and(|columns| columns.iter().all(is_read))
}

/// Returns a row with NULL for each unread value.
pub(crate) fn without_unread(row: &[Datum]) -> Vec<Datum> {
    row.iter().map(|value| if value.is_unread() { Datum::Null } else { value.clone() }).collect()
}

/// Copies the unread values of the row that a trigger has got to the row that it has returned.
pub(crate) fn restore_unread(mut returned: Vec<Datum>, row: RowEvent<'_>) -> Vec<Datum> {
    for (value, given) in returned.iter_mut().zip(row.new.or(row.old).unwrap_or_default()) {
        if given.is_unread() {
            value.clone_from(given);
        }
    }
    returned
}

/// Returns the indexes of the columns that a trigger may read or change, or `None` for all.
pub(crate) fn used_columns(catalog: &Catalog, trigger: &Trigger, table: &Table) -> Option<Vec<usize>> {
    // The function of a constraint trigger can be replaced before it is called.
    if trigger.old_table.is_some() || trigger.new_table.is_some() || trigger.constraint.is_some() {
        return None;
    }
    if !trigger.for_each_row {
        return Some(Vec::new());
    }
    let TriggerFunction::Routine(function) = &trigger.function else { return None };
    let RoutineBody::PlPgSql(block) = &catalog.routines().get(function)?.body else { return None };
    let mut fields = trigger_fields(block)?;
    if let Some(condition) = &trigger.condition {
        fields.extend(trigger_fields(condition)?);
    }
    // Any other name may be that of a function of the whole row.
    fields.iter().map(|name| table.column_index(name)).collect()
}

//! The conditions of the documented differences in the checks of foreign keys.

use super::case::Case;
use crate::history::{Event, Outcome};
use crate::schedule::statement::{Isolation, Statement};

/// The start of PostgreSQL's message for a row without a parent.
const MISSING_PARENT: &str = "insert or update";
/// The start of its message for a removed row that has children.
const STILL_REFERENCED: &str = "update or delete";

/// A statement has locked rows for a check that PostgreSQL leaves to the commit.
pub(super) fn locks_before_deferred_check(case: &Case<'_>) -> bool {
    let tables = &case.schedule.schema.tables;
    let needs_deferred_check = |event: &Event| {
        let used = event.footprint.locked.iter().filter_map(|id| tables.get(id.0));
        let mut keys = used.flat_map(|table| &table.foreign_key);
        keys.any(|key| key.is_deferred) && (sets_reference(event) || removes_key(event))
    };
    case.meets_extra_lock() && case.involves(needs_deferred_check)
}

pub(super) fn waits_for_new_parent(case: &Case<'_>) -> bool {
    fails_on_reference(case, MISSING_PARENT) && case.event.has_waited() && case.rivals().any(adds_key)
}

pub(super) fn waits_for_child(case: &Case<'_>) -> bool {
    fails_on_reference(case, STILL_REFERENCED)
        && case.event.has_waited()
        && case.rivals().any(|other| !matches!(other.statement.command(), "INSERT" | "DELETE"))
}

pub(super) fn accepts_later_parent(case: &Case<'_>) -> bool {
    fails_on_reference(case, MISSING_PARENT) && has_committed_since_snapshot(case, adds_key)
}

pub(super) fn misses_former_child(case: &Case<'_>) -> bool {
    let event = case.event;
    let removes_child = |other: &Event| {
        case.target_of(other).is_some_and(|table| table.foreign_key.is_some())
            && (other.statement.assigns("p") || removes_key(other))
    };
    removes_key(event) && event.subject_error() == Some("40001") && has_committed_since_snapshot(case, removes_child)
}

fn fails_on_reference(case: &Case<'_>, start: &str) -> bool {
    matches!(&case.event.reference, Some(Outcome::Error { sqlstate, message })
        if sqlstate == "23503" && message.starts_with(start))
}

/// Returns true above `READ COMMITTED`, if a concurrent transaction has committed such a change of related tables.
fn has_committed_since_snapshot(case: &Case<'_>, is_such: impl Fn(&Event) -> bool) -> bool {
    let Event { transaction, isolation, footprint, .. } = case.event;
    let is_committed = |other: &Event| {
        case.history.has_committed(other.transaction) && !other.footprint.locked.is_disjoint(&footprint.locked)
    };
    *isolation != Isolation::ReadCommitted
        && case.history.others_since(*transaction, *transaction).any(|other| is_committed(other) && is_such(other))
}

fn sets_reference(event: &Event) -> bool {
    matches!(event.statement, Statement::Insert(_)) || event.statement.assigns("p")
}

fn changes_key(event: &Event) -> bool {
    event.statement.assigns("id") || event.statement.assigns("u")
}

fn adds_key(event: &Event) -> bool {
    matches!(event.statement, Statement::Insert(_) | Statement::Merge(_)) || changes_key(event)
}

fn removes_key(event: &Event) -> bool {
    event.statement.may_delete() || changes_key(event)
}

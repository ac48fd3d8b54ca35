//! The conditions of the documented differences in the locks and checks of keys and exclusion constraints.

use super::case::Case;
use crate::history::{Event, Outcome};
use crate::schedule::schema::{COUNTING_TRIGGER, EXCLUSION, Table, TableId};
use crate::schedule::statement::{Insert, Isolation, NewRows, Statement, Wait};

/// The start of PostgreSQL's message for a row without a parent.
const MISSING_PARENT: &str = "insert or update";
/// The start of its message for a removed row that has children.
const STILL_REFERENCED: &str = "update or delete";

/// A statement has locked rows for a check that PostgreSQL leaves to the commit.
pub(super) fn locks_before_deferred_check(case: &Case<'_>) -> bool {
    let defers_check = |event: &Event| {
        case.locked_tables(event).any(|table| table.foreign_key.as_ref().is_some_and(|key| key.is_deferred))
    };
    case.meets_extra_lock()
        && case.involves(|event| defers_check(event) && (sets_reference(event) || removes_key(event)))
}

pub(super) fn precedes_deferred_check(case: &Case<'_>) -> bool {
    case.event.reference_error() == Some("55006") && locks_in(case, Table::defers_checks)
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

/// Only the reference has locked a parent, for an update of a child that its transaction had already written.
pub(super) fn skips_unchanged_reference(case: &Case<'_>) -> bool {
    let event = case.event;
    let is_repeated_update = |update: &Event| {
        let has_written = |table: TableId| {
            let mut earlier = case.history.transaction(update.transaction).filter(|own| own.time < update.time);
            earlier.any(|own| own.statement.target().is_some() && own.footprint.locked.contains(&table))
        };
        let schema = &case.schedule.schema;
        let Some(target) = update.statement.target() else { return false };
        let may_update = !matches!(update.statement.command(), "INSERT" | "DELETE");
        // The trigger can update a row of the first table several times in one statement.
        let mut tables = update.footprint.locked.iter().filter_map(|id| schema.tables.get(id.0));
        let may_count = tables.any(|table| table.triggers.contains(&&COUNTING_TRIGGER));
        (may_update && case.target_of(update).is_some_and(|table| table.foreign_key.is_some()) && has_written(target))
            || (may_count && schema.table(TableId(0)).foreign_key.is_some())
    };
    let has_deferred_it = matches!(event.statement, Statement::Commit)
        && case.history.transaction(event.transaction).any(is_repeated_update);
    let meets_lock_on_reference = case.skips_wait()
        || event.reference_error() == Some("55P03")
        || event.statement.lock().is_some_and(|lock| lock.wait == Wait::SkipLocked);
    meets_lock_on_reference && (has_deferred_it || case.involves(is_repeated_update))
}

pub(super) fn waits_for_duplicate(case: &Case<'_>) -> bool {
    let Some(Outcome::Error { sqlstate, message }) = &case.event.reference else { return false };
    let locks_row = message.contains("_pkey")
        || locks_in(case, is_checked_as_exclusion)
        || case.rivals().any(|other| other.statement.on_conflict().is_some())
        || (message.contains("_id_key") && case.rivals().any(|other| case.locks_for_key_share(other)));
    ["23505", "23P01"].contains(&sqlstate.as_str()) && locks_row && case.meets_extra_lock()
}

/// A later row of an upsert can give another key to the row that an earlier one duplicates.
pub(super) fn frees_duplicate(case: &Case<'_>) -> bool {
    let event = case.event;
    let Statement::Insert(Insert { rows, .. }) = &event.statement else { return false };
    let has_one_row = matches!(rows, NewRows::Values(rows) if rows.len() == 1);
    !has_one_row && changes_key(event) && matches!(event.reference_error(), Some("23505" | "23P01"))
}

pub(super) fn ignores_uncommitted_duplicate(case: &Case<'_>) -> bool {
    let event = case.event;
    let commits = matches!(event.statement, Statement::Commit) || !case.history.is_block(event.transaction);
    commits
        && case.skips_wait()
        && locks_in(case, |table| table.unique.is_some_and(|key| key.is_deferred))
        && case.rivals().any(adds_key)
}

pub(super) fn misses_former_conflict(case: &Case<'_>) -> bool {
    case.event.subject_error() == Some("40001")
        && locks_in(case, is_checked_as_exclusion)
        && case.history.transaction(case.event.transaction).any(adds_key)
        && has_committed_since_snapshot(case, removes_key)
}

pub(super) fn takes_freed_key(case: &Case<'_>) -> bool {
    adds_key(case.event)
        && case.event.subject_error() == Some("40001")
        && has_committed_since_snapshot(case, removes_key)
}

/// While the statement waited, committed changes have freed a primary key and given it to another row.
pub(super) fn meets_reused_key(case: &Case<'_>) -> bool {
    let event = case.event;
    let changes = || {
        case.rivals().filter(|other| {
            case.target_of(other).is_some_and(|table| !table.lacks_primary_key)
                && case.history.has_committed(other.transaction)
        })
    };
    let frees_key = |other: &Event| other.statement.may_delete() || other.statement.assigns("id");
    let takes_key = |other: &Event| {
        matches!(other.statement, Statement::Insert(_) | Statement::Merge(_)) || other.statement.assigns("id")
    };
    let reuses_key_of = |first: &Event| {
        changes().any(|second| {
            let is_another_row = first.time != second.time || second.reference_count().is_some_and(|rows| rows > 1);
            is_another_row && takes_key(second) && second.statement.target() == first.statement.target()
        })
    };
    event.isolation == Isolation::ReadCommitted
        && event.has_waited()
        && changes().any(|first| frees_key(first) && reuses_key_of(first))
}

/// An update holds its first lock while it waits for the stronger one.
pub(super) fn locks_key_in_two_steps(case: &Case<'_>) -> bool {
    let upgrades = |event: &Event| changes_key(event) || matches!(event.statement, Statement::Merge(_));
    case.meets_extra_lock()
        && case.rivals().any(|other| other.has_waited() && upgrades(other))
        && case.history.events.iter().any(|event| case.locks_for_key_share(event))
}

pub(super) fn assigns_same_key(case: &Case<'_>) -> bool {
    let has_early_trigger = |table: &Table| table.triggers.iter().any(|own| own.definition.contains("BEFORE"));
    let locks_by_columns = |event: &Event| {
        (changes_key(event) || event.statement.assigns("p"))
            && (event.statement.on_conflict().is_some() || case.target_of(event).is_some_and(has_early_trigger))
    };
    let never_waits = case.event.statement.lock().is_some_and(|lock| lock.wait != Wait::Block);
    (case.skips_wait() || never_waits)
        && case.involves_pair(|first, second| locks_by_columns(first) && case.locks_for_key_share(second))
}

/// Returns true if the statement may lock rows in such a table.
fn locks_in(case: &Case<'_>, is_such: impl Fn(&Table) -> bool) -> bool {
    case.locked_tables(case.event).any(is_such)
}

fn is_checked_as_exclusion(table: &Table) -> bool {
    table.unique.is_some_and(|key| key == &EXCLUSION || key.is_deferred)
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

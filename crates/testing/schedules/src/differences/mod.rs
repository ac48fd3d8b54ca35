//! The documented differences from PostgreSQL that schedules meet. Any other difference is a failure.
//!
//! Each entry quotes the manual, and has a predicate that is as narrow as the history allows. Most excuse only a wait
//! or an error.

mod case;
mod constraints;

pub use case::Case;

use crate::history::{Event, Layout, Outcome};
use crate::schedule::Protocol;
use crate::schedule::schema::{COUNTING_TRIGGER, PLAIN_UNIQUE, TableId};
use crate::schedule::statement::{
    Change, Condition, Ddl, Input, Insert, Isolation, Join, NewRows, Statement, Targets, Wait,
};

const MANUAL: &str = "docs/reference/differences.md";
const RARE_DIFFERENCES: &str = "tests/slt/README.md";

#[derive(Debug)]
pub struct Difference {
    /// The page that documents it, relative to the repository.
    pub page: &'static str,
    /// Words from that page.
    pub quote: &'static str,
    /// True if the servers have the same state afterward, so that the comparison can continue.
    pub is_harmless: bool,
    applies: fn(&Case<'_>) -> bool,
}

impl Difference {
    /// Returns true if the subject is Atoll, and the statement meets the difference's conditions.
    pub fn applies_to(&self, case: &Case<'_>) -> bool {
        case.layout != Layout::Postgres && (self.applies)(case)
    }
}

const fn harmless(page: &'static str, quote: &'static str, applies: fn(&Case<'_>) -> bool) -> Difference {
    Difference { page, quote, is_harmless: true, applies }
}

const fn diverging(page: &'static str, quote: &'static str, applies: fn(&Case<'_>) -> bool) -> Difference {
    Difference { page, quote, is_harmless: false, applies }
}

/// This difference excuses no mismatch. The subject must instead agree with a reference that restarts the statement.
pub static RESTART: Difference = harmless(MANUAL, "these changes instead start again on a new snapshot", restarts);

/// This difference excuses no mismatch either. The subject must agree when the statement runs after a pause.
pub static LATE_RELEASE: Difference =
    harmless(MANUAL, "After a rollback, `NOWAIT` and `SKIP LOCKED` on another node can briefly", follows_rollback);

/// PostgreSQL differs in this way even from itself, because the first error depends on the plan.
static SEVERAL_ERRORS: Difference =
    harmless(RARE_DIFFERENCES, "A statement with several errors can report another one", reports_another_error);

static DIFFERENCES: &[Difference] = &[
    diverging(MANUAL, "`ON CONFLICT DO UPDATE` checks the existing row against the policies before", |case| {
        let has_filter = case.event.statement.on_conflict().is_some_and(|conflict| !conflict.filter.is_empty());
        has_filter && case.event.subject_error() == Some("42501")
    }),
    diverging(RARE_DIFFERENCES, "A change can lock a row before it computes the new one", |case| {
        let is_invalid_row = |sqlstate: &str| ["22003", "23502", "23514", "42501", "44000"].contains(&sqlstate);
        let Event { time, subject, has_waited_on_reference, .. } = case.event;
        let has_waited_on_subject = subject.is_none() || time + 1 < case.history.events.len();
        let has_updating_trigger =
            case.target_of(case.event).is_some_and(|table| table.triggers.contains(&&COUNTING_TRIGGER));
        let changes_old_row =
            has_updating_trigger || matches!(case.event.statement, Statement::Change(_) | Statement::Merge(_));
        changes_old_row
            && has_waited_on_subject
            && (!has_waited_on_reference || locks_several_rows_ahead(case) || locks_in_subquery(case.event))
            && case.event.reference_error().is_some_and(is_invalid_row)
    }),
    harmless(RARE_DIFFERENCES, "violates a view's check option fails without waiting", |case| {
        let event = case.event;
        case.skips_wait() && matches!(event.statement, Statement::Insert(_)) && event.subject_error() == Some("44000")
    }),
    // DDL and table locks.
    diverging(MANUAL, "conflicts only with an explicit `ACCESS EXCLUSIVE` lock, not with DDL", |case| {
        case.skips_wait() && reads_during_ddl(case)
    }),
    diverging(MANUAL, "Table locks have more conflicts than in PostgreSQL", |case| {
        let conflicts = |first: &Event, second: &Event| match first.statement {
            Statement::Ddl(_, Ddl::Lock("SHARE")) => {
                second.statement.lock().is_some() || case.locks_for_key_share(second)
            }
            _ => ddl_table(first).is_some(),
        };
        case.meets_extra_lock() && case.involves_pair(conflicts)
    }),
    diverging(MANUAL, "In the extended protocol, Parse does not wait for DDL", |case| {
        let alters_table = |other: &Event| {
            matches!(other.statement, Statement::Ddl(_, Ddl::Alter(_))) && case.history.has_committed(other.transaction)
        };
        case.schedule.sessions[case.event.session].protocol != Protocol::Simple
            && case.event.subject_error() == Some("0A000")
            && case.concurrent().any(alters_table)
    }),
    diverging(MANUAL, "`ROLLBACK TO` keeps table locks", |case| {
        let keeps_table_lock = |holder: &Event| {
            let has_savepoint = case
                .history
                .transaction(holder.transaction)
                .any(|event| matches!(event.statement, Statement::Savepoint));
            (holder.footprint.locks_whole_table || case.event.footprint.locks_whole_table)
                && has_savepoint
                && !case.history.holds_locks(holder)
        };
        case.meets_extra_lock() && case.concurrent().any(keeps_table_lock)
    }),
    diverging(
        "docs/develop/indexes.md",
        "it fails with 40001 if another transaction has written to the table",
        |case| {
            matches!(case.event.statement, Statement::Ddl(_, Ddl::CreateIndex(..)))
                && fails_after_concurrent_write(case)
        },
    ),
    diverging("docs/develop/schemas.md", "both fail with 40001 if another transaction wrote to the table", |case| {
        matches!(case.event.statement, Statement::Ddl(_, Ddl::Alter(_))) && fails_after_concurrent_write(case)
    }),
    diverging("docs/develop/transactions.md", "a table's definition or layout changes", |case| {
        let Event { transaction, isolation, footprint, .. } = case.event;
        let redefines_table = |other: &Event| {
            ddl_table(other).is_some_and(|table| footprint.used.contains(&table))
                && case.history.has_committed(other.transaction)
        };
        // In `READ COMMITTED`, the statements of a schedule should instead start again.
        *isolation != Isolation::ReadCommitted
            && case.event.subject_error() == Some("40001")
            && case.history.others_since(*transaction, *transaction).any(redefines_table)
    }),
    diverging("docs/develop/transactions.md", "the cleanup after an online schema change", |case| {
        let Event { time, isolation, footprint, subject, .. } = case.event;
        // If other DDL holds the table, a rollback leaves its hidden parts to a background job.
        let has_delayed_cleanup = |other: &Event| {
            ddl_table(other).is_some_and(|table| footprint.used.contains(&table))
                && other.time < *time
                && other.has_waited()
        };
        let is_about_definition = |message: &str| message.starts_with("the definition of table");
        *isolation != Isolation::ReadCommitted
            && case.event.subject_error() == Some("40001")
            && matches!(subject, Some(Outcome::Error { message, .. }) if is_about_definition(message))
            && case.history.events.iter().any(has_delayed_cleanup)
    }),
    diverging(MANUAL, "a query reads a table with the columns and rows that it had in the snapshot", |case| {
        let Event { transaction, isolation, footprint, statement, subject, .. } = case.event;
        let replaces_input = |other: &Event| {
            let table = match other.statement {
                Statement::Ddl(table, Ddl::Truncate) => table,
                Statement::Ddl(table, Ddl::Alter(change)) if changes_columns(change) => table,
                _ => return false,
            };
            footprint.used.contains(&table)
                && statement.target() != Some(table)
                && case.history.has_committed(other.transaction)
        };
        *isolation != Isolation::ReadCommitted
            && subject.is_some()
            && case.history.others_since(*transaction, *transaction).any(replaces_input)
    }),
    diverging(RARE_DIFFERENCES, "its snapshot can include the commits during that wait", |case| {
        earlier_snapshot_taker(case).is_some_and(|ddl| ddl.footprint.locks_whole_table && ddl.has_waited())
    }),
    diverging(RARE_DIFFERENCES, "nor does a statement that fails before it reads", |case| {
        let is_rejected = |sqlstate: &str| ["0A", "2B", "42"].contains(&&sqlstate[..2]);
        earlier_snapshot_taker(case).is_some_and(|first| first.subject_error().is_some_and(is_rejected))
    }),
    diverging(RARE_DIFFERENCES, "widens an integer column keeps its snapshot of that table", |case| {
        let Event { time, transaction, isolation, footprint, .. } = case.event;
        let has_later_write = |table: TableId| {
            let mut others = case.history.others_since(*transaction, *transaction);
            others.any(|other| {
                other.writes_or_locks()
                    && other.footprint.locked.contains(&table)
                    && case.history.has_committed(other.transaction)
            })
        };
        let widens_changed_table = |own: &Event| match own.statement {
            Statement::Ddl(table, Ddl::Alter(change)) if change.ends_with("TYPE bigint") => {
                own.time < *time && footprint.used.contains(&table) && has_later_write(table)
            }
            _ => false,
        };
        *isolation != Isolation::ReadCommitted && case.history.transaction(*transaction).any(widens_changed_table)
    }),
    // Row locks.
    diverging(MANUAL, "`ON CONFLICT DO NOTHING` | Locks the conflicting row", |case| {
        case.meets_extra_lock() && case.involves(may_skip_conflicting_row)
    }),
    diverging(MANUAL, "Need not wait for an update that keeps that key", |case| {
        let has_other_key = case.target_of(case.event).is_some_and(|t| t.unique.is_some() || t.lacks_primary_key);
        let finds_duplicate =
            does_nothing_on_conflict(case.event) || matches!(case.event.subject_error(), Some("23505" | "23P01"));
        let updates = |other: &Event| {
            other.statement.target().is_some() && !matches!(other.statement.command(), "INSERT" | "DELETE")
        };
        case.skips_wait() && has_other_key && finds_duplicate && case.rivals().any(updates)
    }),
    diverging(MANUAL, "Waits behind earlier requests that it conflicts with", |case| {
        let shares = |event: &Event| {
            event.statement.lock().is_some_and(|lock| lock.strength == "SHARE") || case.locks_for_key_share(event)
        };
        let is_queued = |other: &Event| other.time < case.event.time && other.subject.is_none();
        case.meets_extra_lock() && case.rivals().any(is_queued) && case.involves(shares)
    }),
    diverging(RARE_DIFFERENCES, "`FOR KEY SHARE` with `NOWAIT` or `SKIP LOCKED` never waits for a row", |case| {
        let lock = case.event.statement.lock();
        case.skips_wait() && lock.is_some_and(|lock| lock.strength == "KEY SHARE" && lock.wait != Wait::Block)
    }),
    diverging(RARE_DIFFERENCES, "After a wait, `FOR KEY SHARE` returns the latest version", |case| {
        let event = case.event;
        let has_updated = |other: &Event| {
            let may_update = other.statement.target().is_some() && other.statement.command() != "INSERT";
            may_update && case.history.has_committed(other.transaction)
        };
        event.statement.lock().is_some_and(|lock| lock.strength == "KEY SHARE")
            && event.isolation == Isolation::ReadCommitted
            && event.has_waited_on_reference
            && event.reference.is_some()
            && case.rivals().any(has_updated)
    }),
    diverging(MANUAL, "in a unique index that no foreign key could refer to | Locks like `FOR UPDATE` too", |case| {
        let changes_unique_value = |event: &Event| {
            let key = case.target_of(event).and_then(|table| table.unique);
            event.statement.assigns("u") && key.is_some_and(|key| key != &PLAIN_UNIQUE)
        };
        case.meets_extra_lock()
            && case.involves_pair(|first, second| changes_unique_value(first) && case.locks_for_key_share(second))
    }),
    harmless(MANUAL, "A statement waits for the row's lock before it fails with 40001", |case| {
        case.event.subject.is_none() && case.event.reference_error() == Some("40001")
    }),
    diverging(MANUAL, "`SKIP LOCKED` skips it while it is locked", |case| {
        case.event.statement.lock().is_some_and(|lock| lock.wait == Wait::SkipLocked)
            && case.event.reference_error() == Some("40001")
            && case.event.subject_error().is_none()
            && case.rivals().any(|other| case.history.holds_locks(other))
    }),
    diverging(MANUAL, "which is then deleted or gets another key | Keeps the old key locked", |case| {
        let has_lost_row = |waiter: &Event| {
            let mut others = case.history.others_since(waiter.transaction, waiter.time);
            waiter.has_waited() && others.any(|other| may_remove_row(other, waiter))
        };
        case.meets_extra_lock() && case.rivals().any(has_lost_row)
    }),
    diverging(MANUAL, "`SERIALIZABLE` on embedded sites | `KEY SHARE` locks like `SHARE`", |case| {
        case.meets_extra_lock()
            && case.involves(|event| event.isolation == Isolation::Serializable && case.locks_for_key_share(event))
    }),
    diverging(MANUAL, "Fails with 40001 if any column has changed since the snapshot", |case| {
        let is_key_share = case.event.statement.lock().is_some_and(|lock| lock.strength == "KEY SHARE");
        is_key_share && case.event.isolation == Isolation::RepeatableRead && case.event.subject_error() == Some("40001")
    }),
    diverging(MANUAL, "Locks the key even if its snapshot has no such row", |case| {
        case.meets_extra_lock() && case.involves(misses_row_by_key)
    }),
    diverging(MANUAL, "Locks the referenced rows `FOR KEY SHARE`, even if the references stay the same", |case| {
        let moves_child = |event: &Event| {
            event.statement.assigns("id") && case.target_of(event).is_some_and(|table| table.foreign_key.is_some())
        };
        case.meets_extra_lock() && case.involves(moves_child)
    }),
    // Unique keys and exclusion constraints.
    diverging(
        "docs/develop/indexes.md",
        "Constraints are checked at the end of each statement",
        constraints::frees_duplicate,
    ),
    diverging(MANUAL, "Waits for the locks on that row before it fails", constraints::waits_for_duplicate),
    diverging(MANUAL, "First locks like `NO KEY UPDATE`", constraints::locks_key_in_two_steps),
    diverging(MANUAL, "Does not wait for an uncommitted duplicate", constraints::ignores_uncommitted_duplicate),
    diverging(RARE_DIFFERENCES, "only if it changes the value of a key", constraints::assigns_same_key),
    diverging(
        RARE_DIFFERENCES,
        "if a conflicting row of the snapshot has changed",
        constraints::misses_former_conflict,
    ),
    diverging(MANUAL, "Taking it fails with 40001", constraints::takes_freed_key),
    diverging(MANUAL, "takes that row for the new version", constraints::meets_reused_key),
    diverging(RARE_DIFFERENCES, "whose keys have deferred checks pending", constraints::precedes_deferred_check),
    // Foreign keys.
    diverging(MANUAL, "A deferred key locks its rows at once", constraints::locks_before_deferred_check),
    diverging(MANUAL, "can fail with 40001 if DDL changes the referencing table meanwhile", |case| {
        let has_foreign_key = |id: TableId| case.schedule.schema.tables[id.0].foreign_key.is_some();
        let redefines_child = |other: &Event| {
            ddl_table(other).is_some_and(|table| has_foreign_key(table) && case.event.statement.target() != Some(table))
                && case.history.has_committed(other.transaction)
        };
        let event = case.event;
        (event.statement.may_delete() || event.statement.assigns("id"))
            && event.subject_error() == Some("40001")
            && case.concurrent().any(redefines_child)
    }),
    diverging(MANUAL, "A check waits for a referenced row that is being inserted", constraints::waits_for_new_parent),
    diverging(MANUAL, "`NO ACTION` and `RESTRICT` lock the referencing rows `FOR SHARE`", constraints::waits_for_child),
    diverging(MANUAL, "accepts a referenced row that is newer than the snapshot", constraints::accepts_later_parent),
    diverging(MANUAL, "if a row that references it in the snapshot has changed", constraints::misses_former_child),
    diverging(RARE_DIFFERENCES, "An update that keeps a row's foreign key", constraints::skips_unchanged_reference),
];

/// Returns the difference that explains a mismatch.
pub fn find(case: &Case<'_>) -> Option<&'static Difference> {
    if (SEVERAL_ERRORS.applies)(case) {
        return Some(&SEVERAL_ERRORS);
    }
    DIFFERENCES.iter().find(|difference| difference.applies_to(case))
}

/// Returns the earlier statement at which PostgreSQL has taken the snapshot of the whole transaction, if any.
fn earlier_snapshot_taker<'a>(case: &'a Case<'_>) -> Option<&'a Event> {
    let takes_snapshot = |event: &&Event| {
        !event.footprint.used.is_empty() && !matches!(event.statement, Statement::Ddl(_, Ddl::Lock(_)))
    };
    let first = case.history.transaction(case.event.transaction).find(takes_snapshot)?;
    (case.event.isolation != Isolation::ReadCommitted && first.time < case.event.time).then_some(first)
}

fn follows_rollback(case: &Case<'_>) -> bool {
    let event = case.event;
    let releases_locks = |rollback: &Event| {
        let mut undone = case.history.transaction(rollback.transaction);
        rollback.rolls_back()
            && rollback.transaction != event.transaction
            && undone.any(|other| !other.footprint.locked.is_disjoint(&event.footprint.locked))
    };
    case.layout != Layout::Standalone
        && event.statement.lock().is_some_and(|lock| lock.wait != Wait::Block)
        && case.history.events[..event.time].iter().any(releases_locks)
}

fn restarts(case: &Case<'_>) -> bool {
    let event = case.event;
    if event.isolation != Isolation::ReadCommitted || !event.has_waited() {
        return false;
    }
    let is_table = |join: &Join| join.form == Input::Table && !case.is_view(join.table);
    let restarts_after_any_change = match &event.statement {
        Statement::Select(select) => {
            select.joins.iter().any(|join| join.form == Input::Lateral || (join.is_outer && !is_table(join)))
        }
        _ => false,
    };
    // Such a query waits for the table, and so takes its snapshot late. PostgreSQL may wait for one of the rows instead.
    let follows_ddl = event.statement.lock().is_some() && case.rivals().any(|other| ddl_table(other).is_some());
    restarts_after_any_change || follows_ddl || case.concurrent().any(|other| may_remove_row(other, event))
}

/// Returns true if a statement may delete a row that `waiter` locks, or give it another key.
fn may_remove_row(event: &Event, waiter: &Event) -> bool {
    (event.statement.may_delete() || event.statement.assigns("id"))
        && !event.footprint.locked.is_disjoint(&waiter.footprint.locked)
}

fn reports_another_error(case: &Case<'_>) -> bool {
    let is_about_row = |sqlstate: &str| match sqlstate {
        "40001" => case.event.isolation != Isolation::ReadCommitted,
        "55P03" => case.event.statement.lock().is_some(),
        "42501" | "44000" | "P0001" => true,
        _ => ["21", "22", "23"].contains(&&sqlstate[..2]),
    };
    match (case.event.reference_error(), case.event.subject_error()) {
        // PostgreSQL looks for pending trigger events before it examines the DDL.
        (Some("55006"), Some(subject)) => ["0A", "23", "2B", "42"].contains(&&subject[..2]),
        (Some(reference), Some(subject)) => is_about_row(reference) && is_about_row(subject),
        _ => false,
    }
}

/// Returns the table whose definition a statement changes.
fn ddl_table(event: &Event) -> Option<TableId> {
    match event.statement {
        Statement::Ddl(_, Ddl::Lock(_)) => None,
        Statement::Ddl(table, _) => Some(table),
        _ => None,
    }
}

/// Returns true if a subcommand of `ALTER TABLE` adds or drops a column, or changes its type.
fn changes_columns(subcommand: &str) -> bool {
    ["ADD COLUMN", "DROP COLUMN", " TYPE "].iter().any(|words| subcommand.contains(words))
}

/// Returns true if the only conflict on a table with DDL is with statements that read it.
fn reads_during_ddl(case: &Case<'_>) -> bool {
    let writes = |event: &Event, table| event.statement.target() == Some(table) && event.subject_error().is_none();
    match ddl_table(case.event) {
        Some(table) => !case.concurrent().any(|other| writes(other, table) && case.history.holds_locks(other)),
        None => case.concurrent().filter_map(ddl_table).any(|table| !writes(case.event, table)),
    }
}

fn fails_after_concurrent_write(case: &Case<'_>) -> bool {
    let Event { transaction, isolation, footprint, .. } = case.event;
    let writes = |other: &Event| other.writes_or_locks() && !other.footprint.locked.is_disjoint(&footprint.locked);
    *isolation != Isolation::ReadCommitted
        && case.event.subject_error() == Some("40001")
        && case.history.others_since(*transaction, *transaction).any(writes)
}

fn does_nothing_on_conflict(event: &Event) -> bool {
    event.statement.on_conflict().is_some_and(|conflict| conflict.assignments.is_empty())
}

/// Returns true for `ON CONFLICT DO NOTHING`, unless it has inserted all its rows on the reference.
fn may_skip_conflicting_row(event: &Event) -> bool {
    let has_inserted_all = match &event.statement {
        Statement::Insert(Insert { rows: NewRows::Values(rows), .. }) => event.reference_count() == Some(rows.len()),
        _ => false,
    };
    does_nothing_on_conflict(event) && !has_inserted_all
}

/// Returns true if the subject locks several rows before it computes the first. The reference can wait for one of them,
/// and then fail on the old version of the next.
fn locks_several_rows_ahead(case: &Case<'_>) -> bool {
    let event = case.event;
    let may_have_several_rows = match &event.statement {
        Statement::Change(Change { targets: Targets::Matching(_, filter), .. }) => {
            !filter.iter().any(|condition| matches!(condition, Condition::Key(_)))
        }
        statement => matches!(statement, Statement::Merge(_)),
    };
    let locks_ahead = case.target_of(event).is_some_and(|table| !table.triggers.is_empty())
        || event.statement.target().is_some_and(|table| case.is_view(table));
    may_have_several_rows && locks_ahead && event.isolation == Isolation::ReadCommitted
}

/// Returns true if a subquery locks the rows of a change. The reference waits there, and still computes from the old row.
fn locks_in_subquery(event: &Event) -> bool {
    let Statement::Change(Change { targets, .. }) = &event.statement else { return false };
    matches!(targets, Targets::LockedBySubquery(_) | Targets::LockedByWith(_))
        && event.isolation == Isolation::ReadCommitted
}

/// Returns true for a change by key that finds no row on the reference.
fn misses_row_by_key(event: &Event) -> bool {
    let Statement::Change(Change { targets: Targets::Matching(None, filter), .. }) = &event.statement else {
        return false;
    };
    matches!(filter.as_slice(), [Condition::Key(_)]) && event.reference_count() == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_documents_each_difference() {
        for Difference { page, quote, .. } in DIFFERENCES.iter().chain([&RESTART, &LATE_RELEASE, &SEVERAL_ERRORS]) {
            let text = std::fs::read_to_string(atoll_e2e::repository().join(page)).expect("the page should exist");
            let words: Vec<&str> = text.split_whitespace().collect();
            assert!(words.join(" ").contains(quote), "{page} does not say \"{quote}\"");
        }
    }
}

//! Finds the counters of an object, for the statistics views and functions.
//!
//! Invariant: a sum is unknown unless every node has contributed to it.

use super::members::IndexEntry;
use atoll_ports::counters::{CounterEntry, CounterReport, Counts, Event, Subject};
use atoll_ports::monitor::NodeReports;

/// Returns the sum of the nodes' entries.
pub(crate) fn total(reports: &NodeReports<CounterReport>, subject: Subject) -> Option<CounterEntry> {
    let mut sum = CounterEntry::default();
    for report in reports.values() {
        match report.as_ref().ok()?.get(&subject) {
            Some(entry) => sum.merge(entry),
            None if subject.is_counted_on_demand() => {}
            None => return None,
        }
    }
    Some(sum)
}

/// Returns true if any node has an entry for an object.
pub(crate) fn has_entry(reports: &NodeReports<CounterReport>, subject: Subject) -> bool {
    reports.values().flatten().any(|report| report.contains_key(&subject))
}

/// Returns `None` for a partition's copy of an index, whose scans count for the table's index.
pub(crate) fn index_subject(entry: &IndexEntry<'_>) -> Option<Subject> {
    let table = entry.owner.table;
    let index = table.indexes.iter().find(|index| index.name == entry.stored_name).map(|index| index.id);
    entry.parent.is_none().then_some(Subject::Index(table.id, index))
}

/// Returns a duration in the unit of the views.
pub(crate) fn milliseconds(counts: &Counts, event: Event) -> f64 {
    counts.get(event) as f64 / 1000.0
}

/// Returns the event that a column shows. A function's name ends in the same way.
pub(crate) fn event_named(name: &str) -> Option<Event> {
    Some(match name {
        "xact_commit" => Event::Commit,
        "xact_rollback" => Event::Rollback,
        "deadlocks" => Event::Deadlock,
        "sessions" => Event::Session,
        "sessions_abandoned" => Event::AbandonedSession,
        "sessions_fatal" => Event::FatalSession,
        "sessions_killed" => Event::KilledSession,
        "session_time" => Event::SessionTime,
        "active_time" => Event::ActiveTime,
        "idle_in_transaction_time" => Event::IdleInTransactionTime,
        "temp_files" => Event::TempFile,
        "temp_bytes" => Event::TempByte,
        "tup_inserted" | "n_tup_ins" | "tuples_inserted" => Event::Insert,
        "tup_updated" | "n_tup_upd" | "tuples_updated" => Event::Update,
        "tup_deleted" | "n_tup_del" | "tuples_deleted" => Event::Delete,
        "analyze_count" => Event::Analyze,
        "autoanalyze_count" => Event::AutoAnalyze,
        "seq_scan" | "idx_scan" | "numscans" => Event::Scan,
        "tup_returned" | "seq_tup_read" | "tuples_returned" => Event::Read,
        "tup_fetched" | "idx_tup_fetch" | "tuples_fetched" => Event::Fetch,
        "calls" => Event::Call,
        "total_time" => Event::TotalTime,
        "self_time" => Event::SelfTime,
        _ => return None,
    })
}

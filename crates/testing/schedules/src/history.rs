//! The record of one run of a schedule, and the ways in which the servers can disagree.

use crate::schedule::footprint::Footprint;
use crate::schedule::statement::{Isolation, Nesting, Statement};
use atoll_e2e::sql_helpers::format_row;
use atoll_e2e::wire::{Error, Reply};
use std::fmt;

/// The kind of mismatch for an internal error or a panic of the subject.
pub const INTERNAL_ERROR: &str = "an internal error";

/// The kind of server that is compared with the reference.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    /// A standalone server.
    Standalone,
    /// Default tables on three nodes.
    DefaultTables,
    /// Tables with fragments in all default groups of three nodes.
    SpreadTables,
    /// Another PostgreSQL server, with other plans and another order of the rows. This tests the search itself.
    Postgres,
}

/// The response to a statement.
#[derive(Clone, Debug)]
pub enum Outcome {
    Success { tag: String, rows: Vec<String> },
    Error { sqlstate: String, message: String },
}

impl Outcome {
    /// Converts a response. A lost connection gets SQLSTATE XX000, as it is always a defect.
    pub fn new(response: Result<Reply, Error>, is_ordered: bool) -> Outcome {
        match response {
            Ok(reply) => {
                let mut rows: Vec<String> = reply.rows.iter().map(|row| format_row(row)).collect();
                if !is_ordered {
                    rows.sort();
                }
                Outcome::Success { tag: reply.tag, rows }
            }
            // If a name's first use was uncommitted, PostgreSQL finds the duplicate only in the index of its catalog.
            Err(Error::Sql { message, .. }) if message.contains("pg_class_relname_nsp_index") => {
                Outcome::error("42P07", &message)
            }
            // PostgreSQL 18 has given `RESTRICT` its own SQLSTATE.
            Err(Error::Sql { sqlstate, message }) => Outcome::error(&sqlstate.replace("23001", "23503"), &message),
            Err(error) => Outcome::error("XX000", &error.to_string()),
        }
    }

    pub fn error(sqlstate: &str, message: &str) -> Outcome {
        Outcome::Error { sqlstate: sqlstate.to_owned(), message: message.to_owned() }
    }

    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Outcome::Success { .. } => None,
            Outcome::Error { sqlstate, .. } => Some(sqlstate),
        }
    }

    /// Returns true if the outcomes are equal, apart from the wording of an error.
    pub fn agrees_with(&self, other: &Outcome) -> bool {
        match (self, other) {
            (Outcome::Success { tag, rows }, Outcome::Success { tag: other_tag, rows: other_rows }) => {
                tag == other_tag && rows == other_rows
            }
            _ => self.sqlstate() == other.sqlstate(),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Success { tag, rows } => {
                f.write_str(tag)?;
                rows.iter().try_for_each(|row| match row.len() {
                    ..=100 => write!(f, " ({row})"),
                    length => write!(f, " ({row:.60}… {length} bytes)"),
                })
            }
            Outcome::Error { sqlstate, message } => write!(f, "{sqlstate} {message}"),
        }
    }
}

/// A step that has been sent to the servers.
#[derive(Clone, Debug)]
pub struct Event {
    /// The position in the history.
    pub time: usize,
    /// The position in the schedule.
    pub step: usize,
    pub session: usize,
    pub statement: Statement,
    pub footprint: Footprint,
    /// The time of its transaction's first event.
    pub transaction: usize,
    pub isolation: Isolation,
    /// `None` while the statement waits.
    pub reference: Option<Outcome>,
    /// `None` while the statement waits.
    pub subject: Option<Outcome>,
    pub has_waited_on_reference: bool,
    /// The time at which both servers had responded.
    pub finished_at: Option<usize>,
}

impl Event {
    /// Returns true if the statement has waited on either server.
    pub fn has_waited(&self) -> bool {
        self.finished_at != Some(self.time)
    }

    /// Returns true if the statement has finished on one server only.
    pub fn is_half_finished(&self) -> bool {
        self.reference.is_some() != self.subject.is_some()
    }

    pub fn reference_error(&self) -> Option<&str> {
        self.reference.as_ref()?.sqlstate()
    }

    pub fn subject_error(&self) -> Option<&str> {
        self.subject.as_ref()?.sqlstate()
    }

    /// Returns true if the statement has undone a part of its transaction, or all of it.
    pub fn rolls_back(&self) -> bool {
        matches!(self.statement, Statement::Rollback | Statement::RollbackToSavepoint) || self.subject_error().is_some()
    }

    /// Returns the number of rows that the statement has returned or changed on the reference.
    pub fn reference_count(&self) -> Option<usize> {
        let Outcome::Success { tag, .. } = self.reference.as_ref()? else { return None };
        tag.rsplit(' ').next()?.parse().ok()
    }

    /// Returns true if the statement may write or lock rows.
    pub fn writes_or_locks(&self) -> bool {
        match &self.statement {
            Statement::Select(select) => select.lock.is_some() || select.nesting == Nesting::Logged,
            statement => statement.target().is_some() || self.footprint.locks_whole_table,
        }
    }
}

/// The rows of a table after the last event.
#[derive(Clone, Debug)]
pub struct FinalRows {
    pub sql: String,
    pub reference: Outcome,
    pub subject: Outcome,
}

/// The events of a run, in the order in which they were sent.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub events: Vec<Event>,
    /// Empty if the comparison has ended early.
    pub final_rows: Vec<FinalRows>,
}

impl History {
    /// Returns true if the subject has done again what it did in an earlier run, as far as both have the same steps.
    pub fn repeats(&self, earlier: &History) -> bool {
        let pairs = || self.events.iter().zip(&earlier.events);
        if pairs().any(|(event, other)| event.step != other.step) {
            return true;
        }
        let is_alike = |(event, other): (&Event, &Event)| match (&event.subject, &other.subject) {
            // A statement with several errors can report any of them.
            (Some(Outcome::Error { .. }), Some(Outcome::Error { .. })) => true,
            (Some(outcome), Some(other)) => outcome.agrees_with(other),
            (None, _) => other.has_waited(),
            (_, None) => event.has_waited(),
        };
        self.events.len() >= earlier.events.len()
            && pairs().all(is_alike)
            && self
                .final_rows
                .iter()
                .zip(&earlier.final_rows)
                .all(|(rows, other)| rows.subject.agrees_with(&other.subject))
    }

    /// Returns true if the reference has done all that the subject did in an earlier run.
    pub fn explains(&self, earlier: &History) -> bool {
        let is_alike = |(event, other): (&Event, &Event)| {
            let is_in_time = event.finished_at.is_none_or(|time| time < earlier.events.len());
            match (event.reference.as_ref().filter(|_| is_in_time), &other.subject) {
                // The earlier run has already accepted this error.
                (Some(Outcome::Error { .. }), Some(Outcome::Error { .. })) if other.finished_at.is_some() => true,
                (Some(reference), Some(subject)) => reference.agrees_with(subject),
                (reference, subject) => reference.is_none() && subject.is_none(),
            }
        };
        let events = || self.events.iter().zip(&earlier.events);
        let mut tables = self.final_rows.iter().zip(&earlier.final_rows);
        self.events.len() >= earlier.events.len()
            && self.final_rows.len() >= earlier.final_rows.len()
            && events().all(|(event, other)| event.step == other.step)
            && events().all(is_alike)
            && tables.all(|(rows, other)| rows.reference.agrees_with(&other.subject))
    }

    /// Returns the events of a transaction.
    pub fn transaction(&self, transaction: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.transaction == transaction)
    }

    /// Returns true if a transaction has started with `BEGIN`.
    pub fn is_block(&self, transaction: usize) -> bool {
        matches!(self.events[transaction].statement, Statement::Begin(_))
    }

    /// Returns the time at which a transaction ended.
    pub fn end_of(&self, transaction: usize) -> Option<usize> {
        let last = self.transaction(transaction).last()?;
        let is_end = !self.is_block(transaction) || matches!(last.statement, Statement::Commit | Statement::Rollback);
        last.finished_at.filter(|_| is_end)
    }

    /// Returns true if a transaction has committed on the subject.
    pub fn has_committed(&self, transaction: usize) -> bool {
        match self.transaction(transaction).last().and_then(|last| last.subject.as_ref()) {
            Some(Outcome::Success { tag, .. }) => tag == "COMMIT" || !self.is_block(transaction),
            _ => false,
        }
    }

    /// Returns the events of the other transactions that had not ended before `time`.
    pub fn others_since(&self, transaction: usize, time: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| {
            event.transaction != transaction && self.end_of(event.transaction).is_none_or(|end| end >= time)
        })
    }

    /// Returns true if the transaction of a statement is open, and can have undone nothing since.
    pub fn holds_locks(&self, event: &Event) -> bool {
        self.end_of(event.transaction).is_none()
            && !self.transaction(event.transaction).any(|later| later.time >= event.time && later.rolls_back())
    }
}

/// A disagreement between the servers, or another defect of the subject.
#[derive(Clone, Debug)]
pub struct Mismatch {
    /// A description without values. Reduction preserves it.
    pub kind: String,
    pub detail: String,
}

impl Mismatch {
    pub fn new(kind: &str, detail: String) -> Mismatch {
        Mismatch { kind: kind.to_owned(), detail }
    }

    pub fn is_internal_error(&self) -> bool {
        self.kind == INTERNAL_ERROR
    }

    /// Describes the responses to a statement. `None` means that it waits.
    pub fn between(context: &str, sql: &str, reference: Option<&Outcome>, subject: Option<&Outcome>) -> Mismatch {
        let summarize = |outcome: Option<&Outcome>| match outcome {
            None => "a wait".to_owned(),
            Some(outcome) => outcome.sqlstate().unwrap_or("a result").to_owned(),
        };
        let describe = |outcome: Option<&Outcome>| outcome.map_or("waits".to_owned(), ToString::to_string);
        Mismatch {
            kind: format!("{context}: {} where the reference has {}", summarize(subject), summarize(reference)),
            detail: format!("{sql}\n  reference: {}\n  subject:   {}", describe(reference), describe(subject)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history from the tags on the reference and on the subject. An empty tag stands for a wait.
    fn history(tags: &[(&str, &str)]) -> History {
        let outcome = |tag: &str| (!tag.is_empty()).then(|| Outcome::Success { tag: tag.to_owned(), rows: Vec::new() });
        let events = tags.iter().enumerate().map(|(time, &(reference, subject))| Event {
            time,
            step: time,
            session: 0,
            statement: Statement::Commit,
            footprint: Footprint::default(),
            transaction: time,
            isolation: Isolation::ReadCommitted,
            reference: outcome(reference),
            subject: outcome(subject),
            has_waited_on_reference: reference.is_empty(),
            finished_at: (reference == subject).then_some(time),
        });
        History { events: events.collect(), final_rows: Vec::new() }
    }

    #[test]
    fn a_run_explains_a_mismatch_only_if_its_reference_has_the_earlier_results() {
        let earlier = history(&[("UPDATE 1", "UPDATE 2")]);
        assert!(history(&[("UPDATE 2", "UPDATE 2"), ("DELETE 0", "DELETE 1")]).explains(&earlier));
        assert!(history(&[("UPDATE 2", "UPDATE 1")]).explains(&earlier));
        assert!(!history(&[("UPDATE 1", "UPDATE 1")]).explains(&earlier));
        assert!(!history(&[("", "UPDATE 2")]).explains(&earlier));
        assert!(!history(&[]).explains(&earlier));
    }
}

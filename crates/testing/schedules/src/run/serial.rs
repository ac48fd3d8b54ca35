//! Checks that the `SERIALIZABLE` transactions which the subject has committed are equivalent to a serial order.
//!
//! The reference tries the orders in one transaction, and backtracks with savepoints. An order must reproduce the
//! result of each statement, and the final rows. A transaction must follow those that had ended when it began.

use super::sessions::Sessions;
use crate::history::{Event, History, Mismatch};
use crate::schedule::statement::{Isolation, Statement, Wait};
use crate::schedule::{RESET_SESSION, Schedule};
use std::collections::BTreeSet;

/// Returns true if the history must have a serial order.
pub fn applies(history: &History) -> bool {
    history.events.iter().all(|event| {
        // The result of `SKIP LOCKED` is not that of any serial order.
        let skips_rows = event.statement.lock().is_some_and(|lock| lock.wait == Wait::SkipLocked);
        event.isolation == Isolation::Serializable && !skips_rows && !event.footprint.locks_whole_table
    })
}

/// Fails unless a serial order reproduces the history.
pub fn check(reference: &mut Sessions, schedule: &Schedule, history: &History) -> Result<(), Mismatch> {
    let is_committed = |time: &usize| history.is_block(*time) && history.has_committed(*time);
    let mut committed: Vec<usize> = (0..history.events.len()).filter(is_committed).collect();
    // The order of the commits is the most likely one.
    committed.sort_by_key(|transaction| history.end_of(*transaction));

    reference.execute(&["BEGIN".to_owned()])?;
    reference.execute(&schedule.schema.load(&schedule.rows))?;
    let is_serializable = Replay { reference, schedule, history, visited: BTreeSet::new() }.finds_order(&committed);
    reference.execute(&["ROLLBACK".to_owned()])?;
    if is_serializable? {
        return Ok(());
    }
    Err(Mismatch::new("no serial order", format!("of the {} committed transactions", committed.len())))
}

struct Replay<'a> {
    reference: &'a mut Sessions,
    schedule: &'a Schedule,
    history: &'a History,
    /// The states that have been tried: the remaining transactions, and the rows. Many orders lead to the same one.
    visited: BTreeSet<(Vec<usize>, String)>,
}

impl Replay<'_> {
    /// Returns true if the remaining transactions can follow those that have run.
    fn finds_order(&mut self, remaining: &[usize]) -> Result<bool, Mismatch> {
        if remaining.is_empty() {
            let mut tables = self.history.final_rows.iter();
            return Ok(tables.all(|rows| self.reference.observe(&rows.sql).agrees_with(&rows.subject)));
        }
        let tables = self.history.final_rows.iter().map(|rows| format!("{:?}", self.reference.observe(&rows.sql)));
        let rows: String = tables.collect();
        if !self.visited.insert((remaining.to_vec(), rows)) {
            return Ok(false);
        }
        let savepoint = format!("before_{}", remaining.len());
        self.reference.execute(&[format!("SAVEPOINT {savepoint}")])?;
        for &next in remaining {
            if remaining.iter().any(|other| self.history.end_of(*other).is_some_and(|end| end < next)) {
                continue;
            }
            let others: Vec<usize> = remaining.iter().copied().filter(|other| *other != next).collect();
            if self.reproduces(next)? && self.finds_order(&others)? {
                return Ok(true);
            }
            self.reference.execute(&[format!("ROLLBACK TO {savepoint}")])?;
        }
        Ok(false)
    }

    /// Runs a transaction. Returns true if it has the same results as on the subject.
    fn reproduces(&mut self, transaction: usize) -> Result<bool, Mismatch> {
        let session = &self.schedule.sessions[self.history.events[transaction].session];
        self.reference.execute(&[session.context_sql()])?;
        // A failed statement was rolled back to a savepoint, and its error may have come from a concurrent transaction.
        let is_repeated = |event: &&Event| {
            event.subject_error().is_none() && !matches!(event.statement, Statement::Begin(_) | Statement::Commit)
        };
        for event in self.history.transaction(transaction).filter(is_repeated) {
            let sql = event.statement.to_string();
            let is_ordered = event.statement.is_ordered();
            let outcome = if is_ordered { self.reference.observe_in_order(&sql) } else { self.reference.observe(&sql) };
            if !event.subject.as_ref().is_some_and(|subject| subject.agrees_with(&outcome)) {
                return Ok(false);
            }
        }
        self.reference.execute(&[RESET_SESSION.to_owned()])?;
        Ok(true)
    }
}

//! Replays transactions of the writer, to check that a state or an order is one that its history has had.
//!
//! Invariant under test: a transaction takes effect once and wholly, unless it has aborted. It follows those that have
//! written its rows before, and those that were acknowledged before it began to commit.

use std::collections::BTreeSet;
use std::time::Duration;

use super::history::History;
use super::tables::{self, Tables};
use super::writes::{Number, Write, trail_of};
use crate::cluster::simulation::search::workload::{Failure, Verdict, ensure};

/// The state after some transactions.
pub struct Replay<'a> {
    history: &'a History,
    pub tables: Tables,
    pub included: BTreeSet<Number>,
    /// The number of acknowledged transactions before the first one that is not included.
    complete: usize,
}

impl<'a> Replay<'a> {
    /// Finds the transactions that have led to a state, and checks that they lead to exactly that.
    pub fn explain(history: &'a History, state: &Tables) -> Verdict<Replay<'a>> {
        let own_rows = history.initial.keys().filter_map(|name| state.get(name)).flat_map(|rows| rows.values());
        let numbers = own_rows.flat_map(trail_of).filter(|number| *number != 0).collect();
        let replay = Replay::of(history, numbers, state)?;
        tables::compare(&replay.tables, state, "the state does not follow from its transactions")?;
        Ok(replay)
    }

    /// Replays transactions in the order that the rows of a `later` state show.
    pub fn of(history: &'a History, mut numbers: BTreeSet<Number>, later: &Tables) -> Verdict<Replay<'a>> {
        let mut replay = Replay { history, tables: history.initial.clone(), included: BTreeSet::new(), complete: 0 };
        while let Some(&first) = numbers.first() {
            let Some(next) = numbers.iter().copied().find(|number| replay.can_commit(*number, later)) else {
                replay.commit(first)?;
                let record = history.visible(first)?;
                return Err(Failure::Violation(format!("transaction {first} is incomplete or misplaced: {record:?}")));
            };
            numbers.remove(&next);
            replay.commit(next)?;
        }
        Ok(replay)
    }

    fn can_commit(&self, number: Number, later: &Tables) -> bool {
        let is_next_writer = |write: &Write, key: &i64| {
            let row_in = |tables: &'_ Tables| -> Vec<Number> {
                tables.get(&write.table).and_then(|rows| rows.get(key)).into_iter().flat_map(trail_of).collect()
            };
            row_in(later).get(row_in(&self.tables).len()) == Some(&number)
        };
        let is_next_in_all = |write: &Write| write.contended_keys().iter().all(|key| is_next_writer(write, key));
        let record = self.history.visible(number);
        record.is_ok_and(|record| record.predecessors <= self.complete && record.writes.iter().all(is_next_in_all))
    }

    pub fn commit(&mut self, number: Number) -> Verdict {
        let record = self.history.visible(number)?;
        self.require_acknowledged(record.predecessors, &format!("before transaction {number}"))?;
        ensure(self.included.insert(number), || format!("transaction {number} appears twice"))?;
        for write in &record.writes {
            write.apply(number, self.tables.entry(write.table.clone()).or_default());
        }
        while self.history.acknowledged.get(self.complete).is_some_and(|(next, _)| self.included.contains(next)) {
            self.complete += 1;
        }
        Ok(())
    }

    /// Checks that the first `count` acknowledged transactions are included.
    pub fn require_acknowledged(&self, count: usize, place: &str) -> Verdict {
        ensure(count <= self.complete, || {
            let (number, time) = self.history.acknowledged[self.complete];
            let record = self.history.visible(number).ok();
            format!("transaction {number}, acknowledged at {time:.3?}, is missing {place}: {record:?}")
        })
    }

    /// Checks that no included transaction began to commit after a time.
    pub fn require_sent_by(&self, time: Duration, problem: &str) -> Verdict {
        for number in &self.included {
            let record = self.history.visible(*number)?;
            ensure(record.sent_at <= time, || {
                format!("transaction {number} began to commit after {time:.3?}, but {problem}: {record:?}")
            })?;
        }
        Ok(())
    }

    /// Like [`Replay::explain`], for the tables at the end of a run.
    pub fn explain_final(history: &'a History, state: &Tables) -> Verdict<Replay<'a>> {
        let replay = Replay::explain(history, state)?;
        replay.require_acknowledged(history.acknowledged.len(), "in the final tables")?;
        Ok(replay)
    }

    /// Checks that the final tables have all included transactions, which matters for those with unknown outcomes.
    pub fn require_within(&self, last: &Replay<'_>) -> Verdict {
        let phantom = self.included.difference(&last.included).next();
        ensure(phantom.is_none(), || format!("transaction {phantom:?} was visible, but the final tables lack it"))
    }
}

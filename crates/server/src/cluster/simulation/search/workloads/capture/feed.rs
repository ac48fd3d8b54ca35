//! Checks what a slot or a changefeed has delivered, by applying it to a copy of the tables.
//!
//! Invariant under test: after each delivery, the copy of the writer's tables is a state of their history. After the
//! last one, the copy of every table equals the original.

use std::collections::BTreeSet;
use std::time::Duration;

use super::history::History;
use super::replay::Replay;
use super::tables::{self, Change, Tables};
use super::writes::{Number, writer_of};
use crate::cluster::simulation::search::workload::{Failure, SharedTable, Verdict, ensure};

/// The state from which a consumer starts.
pub enum Start {
    /// A snapshot, which was requested when this number of transactions had been acknowledged.
    Snapshot { tables: Tables, acknowledged: usize },
    /// The consumer has no snapshot. It must get every transaction that begins to commit after this time.
    After(Duration),
}

/// The changes of one transaction.
pub struct Delivery {
    /// Its LSN or its stamp.
    pub position: String,
    pub changes: Vec<Change>,
    /// The number of acknowledged transactions that the consumer was promised to have already.
    pub follows: usize,
}

impl Delivery {
    /// Returns the writer's transaction, unless this is another one.
    fn number(&self, history: &History) -> Verdict<Option<Number>> {
        let own = self.changes.iter().filter(|change| !change.is_copy && history.initial.contains_key(&change.table));
        let numbers: BTreeSet<_> = own.filter_map(|change| change.action.new_row()).filter_map(writer_of).collect();
        ensure(numbers.len() <= 1, || format!("the commit at {} mixes the writes of {numbers:?}", self.position))?;
        Ok(numbers.first().copied())
    }
}

pub struct Feed<'a> {
    pub history: &'a History,
    /// The tables to copy. Without a snapshot, they must be those of the writer.
    pub tables: &'a [SharedTable],
    pub start: &'a Start,
    pub deliveries: Vec<&'a Delivery>,
    /// The number of acknowledged transactions that the consumer must have in the end.
    pub acknowledged: usize,
    /// False if the consumer has stopped early, which needs a snapshot.
    pub is_complete: bool,
}

impl<'a> Feed<'a> {
    /// `last` has the tables at the end of the run.
    pub fn check(&self, last: &Tables) -> Verdict {
        let last_replay = Replay::explain_final(self.history, last)?;
        let (mut replay, mut copy) = self.initial_state(&last_replay)?;
        for delivery in &self.deliveries {
            self.apply(delivery, &mut replay, &mut copy)
                .map_err(|failure| Failure::Violation(format!("in the commit at {}: {failure}", delivery.position)))?;
        }
        replay.require_within(&last_replay)?;
        replay.require_acknowledged(self.acknowledged, "at the end")?;
        if !self.is_complete {
            return Ok(());
        }
        let mut originals = last.clone();
        originals.retain(|name, _| self.tables.iter().any(|table| table.name == *name));
        tables::compare(&originals, &copy, "the copy differs from the final tables")
    }

    fn initial_state(&self, last: &Replay<'_>) -> Verdict<(Replay<'a>, Tables)> {
        match self.start {
            Start::Snapshot { tables, acknowledged } => {
                let replay = Replay::explain(self.history, tables)?;
                replay.require_acknowledged(*acknowledged, "in the snapshot")?;
                Ok((replay, tables.clone()))
            }
            Start::After(time) => {
                let mut undelivered = last.included.clone();
                for delivery in &self.deliveries {
                    if let Some(number) = delivery.number(self.history)? {
                        undelivered.remove(&number);
                    }
                }
                let replay = Replay::of(self.history, undelivered, &last.tables)?;
                replay.require_sent_by(*time, "was not delivered")?;
                let tables = replay.tables.clone();
                Ok((replay, tables))
            }
        }
    }

    fn apply(&self, delivery: &Delivery, replay: &mut Replay<'_>, copy: &mut Tables) -> Verdict {
        replay.require_acknowledged(delivery.follows, "although an earlier read has reached the end")?;
        if let Some(number) = delivery.number(self.history)? {
            replay.commit(number)?;
        }
        for change in &delivery.changes {
            if let Some(table) = self.tables.iter().find(|table| table.name == change.table) {
                change.action.apply(table, copy.entry(table.name.clone()).or_default())?;
            }
        }
        tables::compare(&replay.tables, copy, "the changes differ from the transaction's")
    }
}

//! The transactions of a writer, and what their clients were told.

use std::collections::BTreeMap;
use std::time::Duration;

use super::tables::Tables;
use super::writes::{Number, Write};
use crate::cluster::simulation::search::workload::{Failure, Outcome, Verdict};
use crate::cluster::simulation::world;

#[derive(Clone, Debug)]
pub struct Record {
    pub(super) writes: Vec<Write>,
    pub outcome: Outcome,
    /// The time at which its client asked to commit.
    pub sent_at: Duration,
    /// The number of transactions that were acknowledged by then.
    pub predecessors: usize,
}

/// It has only the transactions whose clients have asked to commit.
#[derive(Default)]
pub struct History {
    pub initial: Tables,
    records: BTreeMap<Number, Record>,
    /// The committed transactions, in the order and with the times of their acknowledgements.
    pub acknowledged: Vec<(Number, Duration)>,
}

impl History {
    /// Records a transaction that is about to commit.
    pub(super) fn begin_commit(&mut self, number: Number, writes: Vec<Write>) {
        let predecessors = self.acknowledged.len();
        self.records.insert(number, Record { writes, outcome: Outcome::Unknown, sent_at: world::now(), predecessors });
    }

    pub(super) fn end_commit(&mut self, number: Number, outcome: Outcome) {
        self.records.entry(number).and_modify(|record| record.outcome = outcome);
        if outcome == Outcome::Committed {
            self.acknowledged.push((number, world::now()));
        }
    }

    /// Returns the record of a transaction that a consumer has seen.
    pub fn visible(&self, number: Number) -> Verdict<&Record> {
        match self.records.get(&number) {
            Some(record) if record.outcome != Outcome::Aborted => Ok(record),
            record => Err(Failure::Violation(format!("transaction {number} is visible without a commit: {record:?}"))),
        }
    }
}

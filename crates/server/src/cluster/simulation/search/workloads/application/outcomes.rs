//! What the clients know about each transaction, and what a snapshot therefore must and may contain.
//!
//! Invariant: a transaction counts as aborted until its client is about to request the commit. The records are thus
//! correct wherever a kill stops that client, and a read of uncommitted data is found even if its writer commits later.

use std::fmt::Debug;
use std::time::Duration;

use atoll_model::probes;
use parking_lot::Mutex;

use crate::cluster::simulation::search::workload::{Failure, Outcome, Verdict, ensure};

/// Numbers the transactions of a workload from 0.
pub type TransactionId = usize;

/// The instants between which a snapshot was taken. An instant is a position in the true order of all clients' events.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub after: usize,
    pub before: usize,
}

/// One transaction. `W` is the workload's description of what it writes.
#[derive(Clone, Debug)]
pub struct Record<W> {
    pub write: W,
    pub outcome: Outcome,
    pub acknowledged_at: Option<usize>,
    /// False if a crash may undo the commit.
    is_durable: bool,
    submitted_at: Option<usize>,
    /// The instant of the acknowledgement, or of the first read that has returned the write.
    visible_at: Option<usize>,
    log: Vec<String>,
}

impl<W> Record<W> {
    pub fn may_be_in(&self, window: Window) -> bool {
        self.outcome != Outcome::Aborted && self.submitted_at.is_some_and(|at| at < window.before)
    }

    pub fn must_be_in(&self, window: Window) -> bool {
        self.is_durable && self.visible_at.is_some_and(|at| at < window.after)
    }

    /// Returns true if the client had not requested the commit at an instant.
    pub fn was_open_at(&self, instant: usize) -> bool {
        self.submitted_at.is_none_or(|at| instant < at)
    }

    /// Returns true if this transaction was visible before another one requested its commit.
    pub fn precedes(&self, other: &Record<W>) -> bool {
        self.visible_at.is_some_and(|at| other.was_open_at(at))
    }
}

/// The transactions of a workload.
pub(super) struct Outcomes<W> {
    records: Mutex<Vec<Record<W>>>,
    /// The true time of each instant.
    instants: Mutex<Vec<Duration>>,
    clock: fn() -> Duration,
}

impl<W: Debug> Outcomes<W> {
    pub fn new(clock: fn() -> Duration) -> Self {
        Outcomes { records: Mutex::default(), instants: Mutex::new(vec![Duration::ZERO]), clock }
    }

    pub fn now(&self) -> usize {
        let time = (self.clock)();
        let mut instants = self.instants.lock();
        instants.push(time);
        instants.len() - 1
    }

    /// Returns the first instant that is not older than `age`. It may be the next one.
    pub fn first_within(&self, age: Duration) -> usize {
        let time = (self.clock)().saturating_sub(age);
        self.instants.lock().partition_point(|own| *own < time)
    }

    pub fn open(&self, write: W, is_durable: bool) -> TransactionId {
        let outcome = Outcome::Aborted;
        let mut records = self.records.lock();
        records.push(Record {
            write,
            outcome,
            acknowledged_at: None,
            is_durable,
            submitted_at: None,
            visible_at: None,
            log: vec![],
        });
        records.len() - 1
    }

    pub fn with_records<T>(&self, read: impl FnOnce(&[Record<W>]) -> T) -> T {
        read(&self.records.lock())
    }

    pub fn change_write(&self, id: TransactionId, change: impl FnOnce(&mut W)) {
        change(&mut self.records.lock()[id].write);
    }

    /// Adds a line to the evidence about a transaction.
    pub fn note(&self, id: TransactionId, event: &str) {
        self.records.lock()[id].log.push(format!("{:.6?} {event}", (self.clock)()));
    }

    /// Records that a client is about to request the commit.
    pub fn submit(&self, id: TransactionId) {
        let record = &mut self.records.lock()[id];
        if record.submitted_at.is_none() {
            record.submitted_at = Some(self.now());
            record.outcome = Outcome::Unknown;
        }
    }

    /// Records the response to the request for the commit.
    pub fn end(&self, id: TransactionId, outcome: Outcome) -> Verdict {
        let was_seen = {
            let record = &mut self.records.lock()[id];
            record.outcome = outcome;
            if outcome == Outcome::Committed {
                let now = self.now();
                record.acknowledged_at.get_or_insert(now);
                record.visible_at.get_or_insert(now);
            }
            record.visible_at.is_some()
        };
        ensure(outcome != Outcome::Aborted || !was_seen, || {
            self.evidence("a transaction that was seen has failed", &[id])
        })
    }

    /// Checks that a snapshot may contain a transaction. All later snapshots must then contain it too.
    pub fn confirm_seen(&self, reader: TransactionId, window: Window, id: TransactionId) -> Verdict {
        let is_possible = self.with_records(|records| records.get(id).is_some_and(|record| record.may_be_in(window)));
        ensure(is_possible, || {
            self.evidence(&format!("transaction {reader} has seen {id}, which had not committed"), &[reader, id])
        })?;
        let is_first_sign = {
            let record = &mut self.records.lock()[id];
            let now = self.now();
            *record.visible_at.get_or_insert(now) == now
        };
        if is_first_sign {
            probes::rare("workload: a read finds a commit that is not acknowledged");
            self.note(id, &format!("first seen by transaction {reader}"));
        }
        Ok(())
    }

    /// Checks that a snapshot may lack the transactions for which `is_missing` returns true.
    pub fn confirm_missed(
        &self,
        reader: TransactionId,
        window: Window,
        is_missing: impl Fn(TransactionId, &W) -> bool,
    ) -> Verdict {
        let is_lost =
            |id: TransactionId, record: &Record<W>| record.must_be_in(window) && is_missing(id, &record.write);
        let lost = self.with_records(|records| (0..records.len()).find(|id| is_lost(*id, &records[*id])));
        let Some(id) = lost else { return Ok(()) };
        let message = format!("transaction {reader} has missed {id}, which had committed before");
        Err(Failure::Violation(self.evidence(&message, &[reader, id])))
    }

    /// Returns a message, followed by all that is known about some transactions.
    pub fn evidence(&self, message: &str, ids: &[TransactionId]) -> String {
        let records = self.records.lock();
        let mut lines = vec![message.to_owned()];
        for id in ids {
            let Some(Record { write, outcome, log, .. }) = records.get(*id) else { continue };
            lines.push(format!("transaction {id} ({outcome:?}): {write:?}"));
            lines.extend(log.iter().map(|line| format!("    {line}")));
        }
        lines.join("\n")
    }
}

#[test]
fn reads_are_checked_against_what_clients_knew() {
    let outcomes = Outcomes::new(Duration::default);
    let [writer, reader] = [(); 2].map(|()| outcomes.open((), true));
    let window = || Window { after: outcomes.now(), before: outcomes.now() };
    let is_writer = |id: TransactionId, (): &()| id == writer;
    let early = window();
    assert!(outcomes.confirm_seen(reader, window(), writer).is_err(), "the write is uncommitted");
    outcomes.submit(writer);
    assert!(outcomes.confirm_seen(reader, early, writer).is_err(), "the snapshot precedes the commit");
    assert!(outcomes.confirm_missed(reader, window(), is_writer).is_ok(), "the commit may be in progress");
    outcomes.records.lock()[writer].visible_at = Some(outcomes.now());
    assert!(outcomes.confirm_seen(reader, window(), writer).is_ok());
    assert!(outcomes.confirm_missed(reader, early, is_writer).is_ok());
    assert!(outcomes.confirm_missed(reader, window(), is_writer).is_err(), "the commit has been seen");
    assert!(outcomes.end(writer, Outcome::Aborted).is_err());
}

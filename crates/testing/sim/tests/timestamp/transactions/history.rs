//! Records what transactions have done, and compares it with the serial execution in timestamp order.
//!
//! Invariant: the checks use no state of the protocol other than verdicts and timestamps.

use super::{CHILD, GROUPS, KEYS, PARENT, RIVALS};
use atoll_model::CommitTime;
use atoll_protocol::parallel::Verdict;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Invariant {
    /// The client and all participants reach the same verdict, and a commit survives.
    OneOutcome,
    /// A read at a timestamp returns exactly the commits up to it, on any member.
    ExactSnapshot,
    /// No transaction commits at or below a timestamp at which its keys were already read.
    NoCommitBelowRead,
    /// A transaction follows and sees those that were acknowledged before it began.
    RealTimeOrder,
    /// No write to a written key falls between a snapshot and its commit. Among serializable transactions, neither
    /// does one to a key that was read.
    SerialOrder,
    /// Members that have applied the same entries have the same rows and undo records.
    IdenticalMembers,
    /// Every prepare is resolved, every lock released and every outcome forgotten.
    NothingRemains,
    /// A read with the external database sees all of a commit or none.
    AtomicExternalRead,
    /// A snapshot contains no commit that began after it was taken.
    NoLaterCommit,
    /// The foreign key and the unique constraint hold at every timestamp.
    Constraints,
}

/// The value of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Version {
    pub writer: Option<usize>,
    pub exists: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Read {
    pub key: usize,
    /// `None` for a read of the latest version.
    pub at: Option<CommitTime>,
    pub version: Version,
    pub instant: u64,
}

/// One transaction. Instants are the numbers of events.
#[derive(Default, Debug)]
pub struct Record {
    pub began: u64,
    pub snapshot: Option<CommitTime>,
    pub snapshot_taken: u64,
    pub is_serializable: bool,
    pub is_historical: bool,
    pub reads: Vec<Read>,
    pub writes: BTreeMap<usize, Version>,
    pub writes_externally: bool,
    /// The transactions that it has seen in the external database.
    pub external_read: Option<BTreeSet<usize>>,
    pub commit_began: u64,
    pub proposed: [u64; GROUPS],
    pub verdict: Option<Verdict>,
    pub acknowledged: Option<u64>,
}

#[derive(Default)]
pub struct History {
    pub instant: u64,
    pub records: Vec<Record>,
    /// The first example of each violation.
    pub violations: BTreeMap<Invariant, String>,
}

impl History {
    pub fn require(&mut self, invariant: Invariant, holds: bool, example: impl Debug) {
        if !holds {
            self.violations.entry(invariant).or_insert_with(|| format!("{example:?}"));
        }
    }

    /// Records that a client or a group acts on a verdict.
    pub fn decide(&mut self, txn: usize, verdict: Verdict) {
        let first = *self.records[txn].verdict.get_or_insert(verdict);
        self.require(Invariant::OneOutcome, first == verdict, (txn, first, verdict));
    }

    /// Returns the committed transactions in timestamp order.
    pub fn commits(&self) -> BTreeSet<(CommitTime, usize)> {
        let commit = |(txn, record): (usize, &Record)| match record.verdict {
            Some(Verdict::Commit(at)) => Some((at, txn)),
            _ => None,
        };
        self.records.iter().enumerate().filter_map(commit).collect()
    }

    /// Checks all transactions, and returns the rows that they must have left.
    pub fn check(&mut self) -> [Version; KEYS] {
        let commits = self.commits();
        let records = std::mem::take(&mut self.records);
        let mut rows = [Version::default(); KEYS];
        for &(at, txn) in &commits {
            records[txn].writes.iter().for_each(|(key, version)| rows[*key] = *version);
            let has_parent = rows[PARENT].exists || !rows[CHILD].exists;
            self.require(Invariant::Constraints, has_parent && RIVALS.iter().any(|key| !rows[*key].exists), (at, rows));
            for (_, other) in records.iter().enumerate().filter(|(other, _)| *other != txn) {
                self.check_pair(txn, &records[txn], at, other);
            }
        }
        let commits: Vec<_> = commits.into_iter().map(|(at, txn)| (at, &records[txn])).collect();
        for reader in &records {
            reader.reads.iter().for_each(|read| self.check_read(reader, read, &commits));
        }
        self.records = records;
        rows
    }

    /// Checks another transaction against a writer that has committed at `at`.
    fn check_pair(&mut self, txn: usize, writer: &Record, at: CommitTime, other: &Record) {
        let pair = (writer, other);
        let is_visible = other.snapshot.is_some_and(|snapshot| at <= snapshot);
        self.require(Invariant::NoLaterCommit, !is_visible || writer.commit_began < other.snapshot_taken, pair);
        if let Some(seen) = other.external_read.as_ref().filter(|_| writer.writes_externally) {
            self.require(Invariant::AtomicExternalRead, seen.contains(&txn) == is_visible, pair);
        }
        if matches!(other.verdict, Some(Verdict::Commit(other_at)) if other_at <= at) {
            self.require(Invariant::RealTimeOrder, !precedes(writer, other), pair);
        }
        if matches!(other.verdict, Some(Verdict::Commit(other_at)) if at <= other_at) && other.snapshot.is_some() {
            let reads =
                other.reads.iter().map(|read| &read.key).filter(|_| writer.is_serializable && other.is_serializable);
            let conflicts = reads.chain(other.writes.keys()).any(|key| writer.writes.contains_key(key));
            self.require(Invariant::SerialOrder, is_visible || !conflicts, pair);
        }
    }

    fn check_read(&mut self, reader: &Record, read: &Read, commits: &[(CommitTime, &Record)]) {
        let mut is_missed = read.version.writer.is_none();
        for &(at, writer) in commits.iter().filter(|(_, writer)| writer.writes.contains_key(&read.key)) {
            let example = (read, writer);
            if let Some(snapshot) = read.at {
                self.require(Invariant::ExactSnapshot, is_missed == (at > snapshot), example);
                let was_proposed = writer.proposed[read.key % GROUPS] < read.instant;
                self.require(Invariant::NoCommitBelowRead, was_proposed || at > snapshot, example);
            }
            let is_stale = is_missed && precedes(writer, reader);
            self.require(Invariant::RealTimeOrder, !is_stale || reader.is_historical, example);
            is_missed |= writer.writes[&read.key] == read.version;
        }
        self.require(Invariant::ExactSnapshot, is_missed, ("the version was never committed", read));
    }
}

fn precedes(first: &Record, second: &Record) -> bool {
    first.acknowledged.is_some_and(|instant| instant < second.began)
}

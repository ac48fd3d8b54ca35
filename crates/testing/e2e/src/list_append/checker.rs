//! Finds the anomalies of a history in the dependencies between its transactions.
//!
//! Invariant: every dependency follows from values that a client has seen, or from a commit that was acknowledged
//! before another transaction began (real-time order). A strictly serializable history therefore has no anomaly.

use super::{History, Operation, Outcome, Transaction};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A kind of anomaly. The names in parentheses are Adya's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    /// An append of a committed transaction is missing.
    LostWrite,
    /// A list has an element twice, or one that no committed transaction has appended (G1a).
    ExtraWrite,
    /// A read returned something other than a committed version plus the reader's own appends (G1a, G1b).
    InvalidRead,
    /// A read has missed a commit that a client had learned of before the reader began.
    StaleRead,
    /// Transactions have seen or overwritten each other's writes in a cycle (G0, G1c).
    CircularFlow,
    /// One statement has seen only a part of a commit.
    FracturedStatement,
    /// A transaction has seen or overwritten only a part of a commit.
    FracturedTransaction,
    /// A [`Anomaly::Cycle`] that snapshot isolation forbids, because it has no two consecutive anti-dependencies.
    SnapshotCycle,
    /// Any cycle among transactions that write, such as write skew (G2).
    WriterCycle,
    /// Any cycle of dependencies and real-time order (G2).
    Cycle,
}

/// An isolation level with the anomalies that it allows.
pub type Level = (&'static str, &'static [Anomaly]);

/// The isolation levels, from the weakest to the strongest.
pub const LEVELS: [Level; 3] = [
    ("read committed", &[Anomaly::FracturedTransaction, Anomaly::SnapshotCycle, Anomaly::WriterCycle, Anomaly::Cycle]),
    ("repeatable read", &[Anomaly::WriterCycle, Anomaly::Cycle]),
    ("serializable", &[]),
];

/// Returns one example of each kind of anomaly in a history.
pub fn check(history: &History) -> BTreeMap<Anomaly, String> {
    let mut checker = Checker { history, writers: HashMap::new(), found: BTreeMap::new() };
    let committed = checker.check_writes();
    if checker.found.is_empty() {
        let dependencies: Vec<_> = committed.into_iter().map(|id| checker.check_reads(id)).collect();
        checker.check_freshness(&dependencies);
        checker.check_cycles(&dependencies);
    }
    checker.found
}

/// The writers that must come before and after a transaction in a serial order.
struct Dependencies {
    id: usize,
    seen: BTreeSet<usize>,
    missed: BTreeSet<usize>,
}

struct Checker<'a> {
    history: &'a History,
    /// The transaction that has appended each element.
    writers: HashMap<usize, usize>,
    found: BTreeMap<Anomaly, String>,
}

impl Checker<'_> {
    fn report(&mut self, anomaly: Anomaly, ids: impl IntoIterator<Item = usize>) {
        let describe = |id: usize| format!("{:?}\n", self.history.transactions[id]);
        self.found.entry(anomaly).or_insert_with(|| ids.into_iter().map(describe).collect());
    }

    /// Compares the final lists with the outcomes, and returns the transactions that have committed.
    fn check_writes(&mut self) -> Vec<usize> {
        let history = self.history;
        let mut committed = vec![];
        let mut expected = BTreeSet::new();
        let is_stored = |(key, element): (usize, usize)| history.list(key).contains(&element);
        for (id, transaction) in history.transactions.iter().enumerate() {
            self.writers.extend(transaction.appends().map(|(_, element)| (element, id)));
            let has_committed = match transaction.outcome {
                Outcome::Unknown => transaction.appends().any(is_stored),
                outcome => outcome == Outcome::Committed,
            };
            if has_committed {
                committed.push(id);
                expected.extend(transaction.appends());
            }
        }
        for (key, list) in &history.lists {
            for element in list.iter().filter(|element| !expected.remove(&(*key, **element))) {
                self.report(Anomaly::ExtraWrite, self.writers.get(element).copied());
            }
        }
        if let Some((_, element)) = expected.first() {
            self.report(Anomaly::LostWrite, [self.writers[element]]);
        }
        committed
    }

    fn check_reads(&mut self, id: usize) -> Dependencies {
        let history = self.history;
        let Transaction { operations, statements, .. } = &history.transactions[id];
        let mut seen = BTreeSet::new();
        let mut missed = BTreeSet::new();
        let mut own_last = HashMap::new();
        for operation in operations {
            let writer = |element: &usize| self.writers[element];
            match operation {
                Operation::Append(key, element) => {
                    seen.extend(history.list(*key).iter().take_while(|other| *other != element).map(writer));
                    own_last.insert(key, element);
                }
                Operation::Read(key, list) => {
                    let is_version = |rest: &&[usize]| match (own_last.get(key), list.last()) {
                        (Some(own), last) => last == Some(own),
                        (None, Some(last)) => {
                            list.iter().all(|element| writer(element) != id)
                                && rest.first().map(writer) != Some(writer(last))
                        }
                        (None, None) => true,
                    };
                    let Some(rest) = history.list(*key).strip_prefix(list.as_slice()).filter(is_version) else {
                        self.report(Anomaly::InvalidRead, [id]);
                        continue;
                    };
                    seen.extend(list.iter().map(writer));
                    missed.extend(rest.iter().map(writer));
                }
            }
        }
        seen.remove(&id);
        missed.remove(&id);
        if let Some(other) = seen.intersection(&missed).next() {
            let anomaly =
                if statements.len() == 1 { Anomaly::FracturedStatement } else { Anomaly::FracturedTransaction };
            self.report(anomaly, [id, *other]);
        }
        Dependencies { id, seen, missed }
    }

    /// Finds the reads that have missed an earlier commit. A commit is earlier if it was acknowledged before the reader
    /// began, or if a transaction that has seen it was.
    fn check_freshness(&mut self, all: &[Dependencies]) {
        let transactions = &self.history.transactions;
        let mut first_witnesses: HashMap<usize, (usize, usize)> = HashMap::new();
        for own in all {
            let Some(at) = transactions[own.id].acknowledged_at() else { continue };
            for writer in own.seen.iter().chain([&own.id]) {
                let first = first_witnesses.entry(*writer).or_insert((at, own.id));
                *first = (at, own.id).min(*first);
            }
        }
        for own in all {
            for writer in &own.missed {
                if let Some((at, witness)) = first_witnesses.get(writer)
                    && *at < transactions[own.id].began_at
                {
                    self.report(Anomaly::StaleRead, BTreeSet::from([own.id, *writer, *witness]));
                }
            }
        }
    }

    fn check_cycles(&mut self, all: &[Dependencies]) {
        let flows = || all.iter().flat_map(|own| own.seen.iter().map(|other| (*other, own.id)));
        let misses = || all.iter().flat_map(|own| own.missed.iter().map(|other| (own.id, *other)));
        let writes = |id: usize| self.history.transactions[id].appends().next().is_some();
        // Snapshot isolation holds if the snapshots and the commits of all transactions can be put in one order.
        let snapshot = |id: usize| 2 * id;
        let commit = |id: usize| 2 * id + 1;
        let events = all
            .iter()
            .map(|own| (snapshot(own.id), commit(own.id)))
            .chain(flows().map(|(writer, reader)| (commit(writer), snapshot(reader))))
            .chain(misses().map(|(reader, writer)| (snapshot(reader), commit(writer))))
            .chain(self.real_time_order(snapshot, commit));
        let cycles = [
            (Anomaly::CircularFlow, find_cycle(flows())),
            (Anomaly::SnapshotCycle, find_cycle(events).map(|cycle| cycle.iter().map(|event| event / 2).collect())),
            (Anomaly::WriterCycle, find_cycle(flows().chain(misses().filter(|(reader, _)| writes(*reader))))),
            (Anomaly::Cycle, find_cycle(flows().chain(misses()).chain(self.real_time_order(|id| id, |id| id)))),
        ];
        let count = self.history.transactions.len();
        for (anomaly, cycle) in cycles {
            if let Some(cycle) = cycle {
                self.report(anomaly, cycle.into_iter().filter(|id| *id < count));
            }
        }
    }

    /// Returns edges that lead from the `end` of each acknowledged transaction to the `start` of all later ones. They
    /// pass through one node for each instant, so that their number is linear.
    fn real_time_order(&self, start: fn(usize) -> usize, end: fn(usize) -> usize) -> Vec<(usize, usize)> {
        let transactions = &self.history.transactions;
        let instant = |at: usize| 2 * transactions.len() + at;
        let last = transactions.iter().map(|transaction| transaction.began_at).max().unwrap_or(0);
        let mut edges: Vec<_> = (0..last).map(|at| (instant(at), instant(at + 1))).collect();
        for (id, transaction) in transactions.iter().enumerate() {
            edges.push((instant(transaction.began_at), start(id)));
            edges.extend(transaction.acknowledged_at().map(|at| (end(id), instant(at + 1))));
        }
        edges
    }
}

/// Returns the nodes of a cycle. The depth-first search consumes the edges, so it follows each one once.
fn find_cycle(edges: impl Iterator<Item = (usize, usize)>) -> Option<Vec<usize>> {
    let mut successors: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    edges.for_each(|(from, to)| successors.entry(from).or_default().push(to));
    while let Some(root) = successors.keys().next().copied() {
        let mut path = vec![root];
        let mut depths = HashMap::from([(root, 0)]);
        while let Some(node) = path.last().copied() {
            if let Some(next) = successors.get_mut(&node).and_then(Vec::pop) {
                if let Some(depth) = depths.insert(next, path.len()) {
                    return Some(path.split_off(depth));
                }
                path.push(next);
            } else {
                successors.remove(&node);
                depths.remove(&node);
                path.pop();
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::Anomaly::*;
    use super::Operation::{Append, Read};
    use super::*;

    /// Checks concurrent transactions of which the first has `outcome`, and the others have committed.
    fn anomalies(outcome: Outcome, transactions: &[&[Operation]], lists: [&[usize]; 2]) -> Vec<Anomaly> {
        check(&history(outcome, transactions, lists)).into_keys().collect()
    }

    fn history(outcome: Outcome, transactions: &[&[Operation]], lists: [&[usize]; 2]) -> History {
        let transaction = |(id, operations): (usize, &&[Operation])| Transaction {
            operations: operations.to_vec(),
            outcome: if id == 0 { outcome } else { Outcome::Committed },
            ..Transaction::default()
        };
        let lists = lists.into_iter().map(<[usize]>::to_vec).enumerate().collect();
        History { transactions: transactions.iter().enumerate().map(transaction).collect(), lists }
    }

    #[test]
    fn order_must_agree_with_real_time() {
        // The second transaction begins after the first has ended. The third overlaps both.
        let in_sequence = |outcome: Outcome, transactions: [&[Operation]; 3]| -> Vec<Anomaly> {
            let mut history = history(outcome, &transactions, [&[1], &[2]]);
            for (transaction, period) in history.transactions.iter_mut().zip([(1, 2), (3, 4), (0, 5)]) {
                (transaction.began_at, transaction.ended_at) = period;
            }
            check(&history).into_keys().collect()
        };
        let stale: [&[Operation]; 3] = [&[Append(0, 1)], &[Read(0, vec![])], &[Append(1, 2)]];
        assert_eq!(in_sequence(Outcome::Committed, stale), [StaleRead, SnapshotCycle, Cycle]);
        assert_eq!(in_sequence(Outcome::Unknown, stale), []);
        let reversed: [&[Operation]; 3] = [&[Append(0, 1)], &[Append(1, 2)], &[Read(0, vec![]), Read(1, vec![2])]];
        assert_eq!(in_sequence(Outcome::Committed, reversed), [SnapshotCycle, Cycle]);
        let skewed: [&[Operation]; 3] = [&[Append(0, 1)], &[Read(1, vec![])], &[Read(0, vec![]), Append(1, 2)]];
        assert_eq!(in_sequence(Outcome::Committed, skewed), [Cycle]);
    }

    #[test]
    fn commit_that_was_seen_stays_visible() {
        let transactions: [&[Operation]; 3] = [&[Append(0, 1)], &[Read(0, vec![1])], &[Read(0, vec![])]];
        let mut history = history(Outcome::Unknown, &transactions, [&[1], &[]]);
        assert!(check(&history).is_empty());
        history.transactions[2].began_at = 1;
        assert!(check(&history).contains_key(&StaleRead));
    }

    #[test]
    fn final_lists_must_match_the_outcomes() {
        let both: &[&[Operation]] = &[&[Append(0, 1), Append(1, 2)]];
        assert_eq!(anomalies(Outcome::Committed, both, [&[], &[]]), [LostWrite]);
        assert_eq!(anomalies(Outcome::Committed, both, [&[1, 1], &[2]]), [ExtraWrite]);
        assert_eq!(anomalies(Outcome::Aborted, both, [&[1], &[2]]), [ExtraWrite]);
        assert_eq!(anomalies(Outcome::Unknown, both, [&[1], &[]]), [LostWrite]);
        assert_eq!(anomalies(Outcome::Unknown, both, [&[1], &[2]]), []);
        assert_eq!(anomalies(Outcome::Unknown, both, [&[], &[]]), []);
    }

    #[test]
    fn reads_must_return_committed_versions_and_own_writes() {
        let dirty: &[&[Operation]] = &[&[Append(0, 1), Append(0, 2)], &[Read(0, vec![1])]];
        assert_eq!(anomalies(Outcome::Aborted, dirty, [&[], &[]]), [InvalidRead]);
        assert_eq!(anomalies(Outcome::Committed, dirty, [&[1, 2], &[]]), [InvalidRead]);
        assert_eq!(anomalies(Outcome::Committed, &[&[Append(0, 1), Read(0, vec![])]], [&[1], &[]]), [InvalidRead]);
    }

    #[test]
    fn cycles_are_classified() {
        let check = |transactions: &[&[Operation]]| anomalies(Outcome::Committed, transactions, [&[1], &[2]]);
        let first = [Read(0, vec![1]), Read(1, vec![])];
        let second = [Read(0, vec![]), Read(1, vec![2])];
        assert_eq!(check(&[&[Append(0, 1)], &[Append(1, 2)], &first]), []);
        assert_eq!(check(&[&[Append(0, 1)], &[Append(1, 2)], &first, &second]), [SnapshotCycle, Cycle]);
        assert_eq!(check(&[&[Append(0, 1), Append(1, 2)], &first]), [FracturedTransaction, SnapshotCycle, Cycle]);
        assert_eq!(check(&[&[Read(1, vec![]), Append(0, 1)], &[Read(0, vec![]), Append(1, 2)]]), [WriterCycle, Cycle]);
        assert_eq!(check(&[&[Read(1, vec![2]), Append(0, 1)], &[Read(0, vec![1]), Append(1, 2)]])[0], CircularFlow);
    }
}

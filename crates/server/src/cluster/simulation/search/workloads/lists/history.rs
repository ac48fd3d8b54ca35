//! Checks the recorded transactions against the guarantees in `docs/concepts/consistency.md`.
//!
//! The checker knows one isolation level at a time, and only the reads of committed transactions. A run can mix levels,
//! and the reads of a failed transaction have their guarantees too. The checker therefore gets a view for each level:
//!
//! | level | view |
//! |---|---|
//! | READ COMMITTED | all transactions, and each query of this level also as a transaction of its own |
//! | REPEATABLE READ | all transactions, without the reads of READ COMMITTED |
//! | SERIALIZABLE | the transactions of this level and the snapshots of REPEATABLE READ, without the others' elements |

use std::collections::{BTreeMap, BTreeSet};

use atoll_e2e::list_append::{self, History, LEVELS, Operation, Outcome, Transaction};

use crate::cluster::simulation::search::workload::{Failure, Verdict, ensure};
use crate::cluster::simulation::search::workloads::application::{Isolation, Record};

/// One statement.
#[derive(Clone, Debug)]
pub struct Access {
    sql: String,
    isolation: Isolation,
    pub operations: Vec<Operation>,
    /// An instant before the statement's snapshot, and that of its response if it has succeeded.
    pub period: Option<(usize, usize)>,
}

impl Access {
    pub fn new(sql: &str, isolation: Isolation, operations: Vec<Operation>) -> Access {
        Access { sql: sql.to_owned(), isolation, operations, period: None }
    }

    fn appended_key(&self) -> Option<usize> {
        if let Some(Operation::Append(key, _)) = self.operations.first() { Some(*key) } else { None }
    }
}

/// The statements of one transaction.
#[derive(Clone, Debug, Default)]
pub struct Accesses(pub Vec<Access>);

impl Accesses {
    pub fn last_mut(&mut self) -> &mut Access {
        self.0.last_mut().expect("a statement is recorded before it runs")
    }

    pub fn appends_to(&self, key: usize) -> bool {
        self.0.iter().any(|access| access.appended_key() == Some(key))
    }

    /// Returns the successful statements, each with only its reads of lists that the transaction had not changed.
    fn snapshot_reads(&self) -> Vec<Access> {
        let mut changed = BTreeSet::new();
        let mut reads = self.0.clone();
        for access in &mut reads {
            changed.extend(access.appended_key());
            access
                .operations
                .retain(|operation| matches!(operation, Operation::Read(key, _) if !changed.contains(key)));
        }
        reads.retain(|access| access.period.is_some() && !access.operations.is_empty());
        reads
    }
}

pub fn check(records: &[Record<Accesses>], lists: BTreeMap<usize, Vec<usize>>) -> Verdict {
    records.iter().try_for_each(|holder| check_row_locks(holder, records))?;
    let mut read_committed = vec![];
    let mut repeatable_read = vec![];
    let mut serializable = vec![];
    for (id, record) in records.iter().enumerate() {
        let Some(isolation) = record.write.0.first().map(|access| access.isolation) else { continue };
        let mut whole = transaction_of(id, &record.write.0);
        whole.ended_at = record.acknowledged_at.unwrap_or(whole.ended_at);
        whole.outcome = record.outcome;
        read_committed.push(whole.clone());
        let reads = record.write.snapshot_reads();
        if isolation == Isolation::ReadCommitted {
            read_committed.extend(reads.chunks(1).map(|read| transaction_of(id, read)));
            whole.operations.retain(|operation| matches!(operation, Operation::Append(..)));
        } else {
            repeatable_read.push(transaction_of(id, &reads));
            serializable.push(transaction_of(id, &reads));
        }
        if isolation == Isolation::Serializable {
            serializable.push(whole.clone());
        }
        repeatable_read.push(whole);
    }
    check_level(&History { transactions: read_committed, lists: lists.clone() }, Isolation::ReadCommitted)?;
    check_level(&History { transactions: repeatable_read, lists: lists.clone() }, Isolation::RepeatableRead)?;
    check_level(&without_other_elements(History { transactions: serializable, lists }), Isolation::Serializable)
}

/// Checks that a transaction has kept its row locks until its commit. One that only reads need not notice their loss.
fn check_row_locks(holder: &Record<Accesses>, records: &[Record<Accesses>]) -> Verdict {
    let accesses = &holder.write.0;
    if holder.outcome != Outcome::Committed || accesses.iter().all(|access| access.appended_key().is_none()) {
        return Ok(());
    }
    let locking = accesses.iter().filter(|access| access.sql.ends_with("FOR SHARE"));
    for operation in locking.flat_map(|access| &access.operations) {
        let Operation::Read(key, list) = operation else { continue };
        let is_unseen = |access: &Access| match access.operations.first() {
            Some(Operation::Append(own, element)) => own == key && !list.contains(element),
            _ => false,
        };
        let intruder = records.iter().find(|other| other.precedes(holder) && other.write.0.iter().any(is_unseen));
        ensure(list.is_empty() || intruder.is_none(), || {
            format!("list {key} was changed while it was locked:\n{holder:#?}\n{intruder:#?}")
        })?;
    }
    Ok(())
}

/// Removes the elements that no transaction of a history has appended.
fn without_other_elements(mut history: History) -> History {
    let appends = history.transactions.iter().flat_map(Transaction::appends);
    let own: BTreeSet<usize> = appends.map(|(_, element)| element).collect();
    let operations = history.transactions.iter_mut().flat_map(|transaction| &mut transaction.operations);
    let reads = operations.filter_map(|operation| match operation {
        Operation::Read(_, list) => Some(list),
        Operation::Append(..) => None,
    });
    for list in reads.chain(history.lists.values_mut()) {
        list.retain(|element| own.contains(element));
    }
    history
}

/// Returns a committed transaction that consists of some statements of the recorded one with this ID.
fn transaction_of(id: usize, accesses: &[Access]) -> Transaction {
    let periods = || accesses.iter().filter_map(|access| access.period);
    Transaction {
        statements: accesses
            .iter()
            .map(|access| format!("{id}, {}: {}", access.isolation.name(), access.sql))
            .collect(),
        operations: accesses.iter().flat_map(|access| access.operations.clone()).collect(),
        outcome: Outcome::Committed,
        began_at: periods().next().map_or(0, |(began_at, _)| began_at),
        ended_at: periods().next_back().map_or(0, |(_, ended_at)| ended_at),
        conflict: None,
    }
}

fn check_level(history: &History, isolation: Isolation) -> Verdict {
    let (name, allowed) =
        LEVELS.into_iter().find(|(name, _)| *name == isolation.name()).expect("all levels are listed");
    match list_append::check(history).into_iter().find(|(anomaly, _)| !allowed.contains(anomaly)) {
        None => Ok(()),
        Some((anomaly, example)) => {
            Err(Failure::Violation(format!("{anomaly:?} in {name}:\n{example}final lists: {:?}", history.lists)))
        }
    }
}

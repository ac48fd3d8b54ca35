//! Transactions that append to lists and read them, and a checker for their isolation.
//!
//! The method is that of Kingsbury and Alvaro, *Elle: Inferring Isolation Anomalies from Experimental Observations*.
//!
//! Invariant: no element is appended twice. The final list of a key therefore gives the order of its versions, and
//! every read names the transactions that it has seen.

mod archive;
mod checker;
pub mod forms;
mod tokens;
mod workload;

pub use archive::Archive;
pub use checker::{Anomaly, LEVELS, Level, check};
pub use workload::Workload;

use std::collections::BTreeMap;

/// An access to the list with a key. A missing row is an empty list.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A key, and the element that was appended to its list.
    Append(usize, usize),
    /// A key, and the list that was returned for it.
    Read(usize, Vec<usize>),
}

/// What the client was told about a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged.
    Committed,
    /// An error has ruled out a commit.
    Aborted,
    /// The transaction may have committed, or may still do so.
    #[default]
    Unknown,
}

/// A client's record of one transaction.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The text of its statements.
    pub statements: Vec<String>,
    /// Its accesses, in order.
    pub operations: Vec<Operation>,
    /// What the client was told.
    pub outcome: Outcome,
    /// The position of the first request among the requests and responses of all clients.
    pub began_at: usize,
    /// The position of the last response.
    pub ended_at: usize,
    /// The message of error 40001.
    pub conflict: Option<String>,
}

impl Transaction {
    /// Returns when the commit was acknowledged. One with an unknown outcome may take effect at any later time.
    fn acknowledged_at(&self) -> Option<usize> {
        (self.outcome == Outcome::Committed).then_some(self.ended_at)
    }

    /// Returns the key and the element of each append.
    pub fn appends(&self) -> impl Iterator<Item = (usize, usize)> {
        self.operations.iter().filter_map(|operation| match operation {
            Operation::Append(key, element) => Some((*key, *element)),
            Operation::Read(..) => None,
        })
    }
}

/// All transactions of a run, and the lists after it.
#[derive(Debug)]
pub struct History {
    /// The transactions, in any order.
    pub transactions: Vec<Transaction>,
    /// The final list of each key.
    pub lists: BTreeMap<usize, Vec<usize>>,
}

impl History {
    /// Describes a transaction that has failed with 40001, and whose first statement starts with `prefix`.
    pub fn find_conflict(&self, prefix: &str) -> Option<String> {
        let mut failed = self.transactions.iter().filter(|transaction| transaction.conflict.is_some());
        failed.find(|transaction| transaction.statements[0].starts_with(prefix)).map(|found| format!("{found:?}"))
    }

    fn list(&self, key: usize) -> &[usize] {
        self.lists.get(&key).map_or(&[], Vec::as_slice)
    }
}

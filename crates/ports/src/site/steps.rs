//! Steps: operations on sets of rows that a branch performs in order. A branch on another node receives any number of
//! them in one request.

use super::row_change::RowChange;
use crate::replica::Replica;
use crate::row_lock::{LockMode, LockedRow};
use atoll_model::{Error, IndexId, Result, Row, Value};
use serde::{Deserialize, Serialize};

/// An operation on one replica.
#[derive(Clone, Debug)]
pub struct Step {
    /// The replica.
    pub replica: Replica,
    /// The operation.
    pub action: StepAction,
}

/// The operation of a [`Step`]. The order of the variants is part of the wire format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StepAction {
    /// [`Branch::apply`](super::Branch::apply).
    Apply(Vec<RowChange>),
    /// [`Branch::lock`](super::Branch::lock) for these keys.
    Lock(Vec<Vec<Value>>, LockMode),
    /// [`Branch::find_unique`](super::Branch::find_unique) for each of the values.
    FindUnique(Option<IndexId>, Vec<Vec<Value>>, LockMode),
    /// Scans the entries of a B-tree that begin with each of the prefixes.
    Scan {
        /// The index, or `None` for the primary key.
        index: Option<IndexId>,
        /// The values of the first columns.
        prefixes: Vec<Vec<Value>>,
        /// The positions of the columns to return.
        columns: Vec<usize>,
        /// The number of rows at which the step ends.
        limit: usize,
    },
}

impl StepAction {
    /// Returns the number of changes, keys, values or prefixes.
    pub fn items(&self) -> usize {
        match self {
            StepAction::Apply(changes) => changes.len(),
            StepAction::Lock(values, _)
            | StepAction::FindUnique(_, values, _)
            | StepAction::Scan { prefixes: values, .. } => values.len(),
        }
    }
}

/// The result of the [`StepAction`] at the same position.
#[derive(Debug, Serialize, Deserialize)]
pub enum StepResult {
    /// The changes were applied.
    Applied,
    /// One entry for each key.
    Locked(Vec<LockedRow>),
    /// One entry for each of the values.
    Found(Vec<Option<Row>>),
    /// The rows of all prefixes.
    Scanned(Vec<Row>),
}

impl StepResult {
    /// Returns the result of [`StepAction::Lock`].
    ///
    /// # Errors
    /// `Internal` for another result.
    pub fn into_locked(self) -> Result<Vec<LockedRow>> {
        if let StepResult::Locked(rows) = self { Ok(rows) } else { Err(unexpected_result()) }
    }

    /// Returns the result of [`StepAction::FindUnique`].
    ///
    /// # Errors
    /// `Internal` for another result.
    pub fn into_found(self) -> Result<Vec<Option<Row>>> {
        if let StepResult::Found(rows) = self { Ok(rows) } else { Err(unexpected_result()) }
    }

    /// Returns the result of [`StepAction::Scan`].
    ///
    /// # Errors
    /// `Internal` for another result.
    pub fn into_scanned(self) -> Result<Vec<Row>> {
        if let StepResult::Scanned(rows) = self { Ok(rows) } else { Err(unexpected_result()) }
    }
}

fn unexpected_result() -> Error {
    Error::internal("a step has the result of another kind of step")
}

//! The steps in which an embedded replica builds an index. Each is bounded, so the caller can report its progress.
//!
//! Invariant: nodes exchange these types in an encoding that is not self-describing, so their fields never change.

use crate::group::Blob;
use crate::replica::Replica;
use atoll_macros::dyn_async;
use atoll_model::{IndexId, Result};
use serde::{Deserialize, Serialize};

/// A step of a build. A branch runs one build at a time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum IndexStep {
    /// Writes the entries of the next rows. The table must be locked against writers.
    Write {
        /// True to start with the first row.
        is_first: bool,
    },
    /// Sorts the entries of the next rows, for an index that has [removals](atoll_model::Index::removals).
    Sort {
        /// True to start with the first row.
        is_first: bool,
    },
    /// Returns the next batch of sorted entries.
    Read,
    /// Locks and writes those entries of a batch that no writer has added or removed, and returns those that other
    /// transactions have locked. The batch must come from another branch at the same replica.
    Merge {
        /// The batch.
        entries: Blob,
        /// True to wait for the lock of the first entry.
        waits: bool,
    },
}

/// The result of an [`IndexStep`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct IndexStepResult {
    /// The number of rows that the step has read, or of entries that it has merged.
    pub rows: u64,
    /// True if no row or no sorted entry remains.
    pub is_last: bool,
    /// A batch of entries, which may be empty. Only the embedded engine knows its format.
    pub entries: Blob,
}

/// Building an index in steps.
#[dyn_async]
pub trait IndexSteps: Send + Sync {
    /// Performs a step. Call it only if all nodes run release 0.6.
    ///
    /// # Errors
    /// `UniqueViolation`, `SerializationFailure` if the branch has lost the earlier steps, and those of
    /// [`Branch::apply`](super::Branch::apply).
    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult>;
}

//! Backfill progress: a checkpoint that is persisted so that a backfill resumes after a crash.
//!
//! Invariants:
//!
//! - All keys up to `last_key` have been copied (in the copy pass) or verified (in the verify pass).
//! - The stored checkpoint is never ahead of the data. It may lag, in which case some rows are compared again.
//! - A checkpoint belongs to one backfill attempt, identified by `start_version`, the catalog version at which it
//!   started.

use crate::rows::Key;
use atoll_model::{CatalogVersion, invariant};
use serde::{Deserialize, Serialize};

/// Version of the stored checkpoint format.
pub(crate) const FORMAT: u32 = 1;

/// The phase of a backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Pass {
    /// Rows are being copied.
    Copy,
    /// The copied rows are being verified.
    Verify,
    /// Verification has finished, and the replica can be promoted.
    Done,
}

/// The persistent progress of a backfill.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BackfillCheckpoint {
    #[serde(rename = "since")]
    pub(crate) start_version: CatalogVersion,
    pub(crate) pass: Pass,
    /// The last key processed.
    #[serde(rename = "after")]
    pub(crate) last_key: Option<Key>,
    /// Number of rows compared in this pass.
    pub(crate) rows: u64,
    /// Total number of rows written.
    pub(crate) written: u64,
    /// Start time, in microseconds since the Unix epoch.
    #[serde(rename = "began")]
    pub(crate) started_at: i64,
}

/// The progress made by one chunk.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ChunkProgress {
    /// The last key processed, or `None` if the pass is complete.
    pub(crate) end: Option<Key>,
    pub(crate) rows: u64,
    pub(crate) written: u64,
}

impl BackfillCheckpoint {
    /// Creates the checkpoint for a new backfill.
    pub(crate) fn new(start_version: CatalogVersion, now: i64) -> Self {
        BackfillCheckpoint { start_version, pass: Pass::Copy, last_key: None, rows: 0, written: 0, started_at: now }
    }

    /// Records a committed chunk.
    pub(crate) fn advance(&mut self, progress: ChunkProgress) {
        invariant!(self.pass != Pass::Done, "no chunk follows the verification");
        self.rows += progress.rows;
        self.written += progress.written;
        self.last_key = progress.end;
        if self.last_key.is_none() {
            self.pass = match self.pass {
                Pass::Copy => Pass::Verify,
                Pass::Verify | Pass::Done => Pass::Done,
            };
            if self.pass == Pass::Verify {
                self.rows = 0;
            }
        }
    }
}

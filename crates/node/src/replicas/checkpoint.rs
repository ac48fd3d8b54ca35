//! Backfill progress: a checkpoint that is persisted so that a backfill resumes after a crash, and the adaptive chunk
//! size.
//!
//! Invariants:
//!
//! - All keys up to `last_key` have been copied (in the copy pass) or verified (in the verify pass).
//! - The stored checkpoint is never ahead of the data. It may lag, in which case some rows are compared again.
//! - A checkpoint belongs to one backfill attempt, identified by `start_version`, the catalog version at which it
//!   started.

use crate::rows::Key;
use atoll_model::CatalogVersion;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Version of the stored checkpoint format.
pub(crate) const FORMAT: u32 = 1;

/// Number of rows in the first chunk.
pub(crate) const INITIAL_CHUNK_ROWS: usize = 500;

/// Maximum number of rows in a chunk.
const MAX_CHUNK_ROWS: usize = 16 << 10;

/// Chunks grow if they take less time than this, and shrink if they take four times as long. A chunk's duration is the
/// time for which it can block writers.
const TARGET_CHUNK_DURATION: Duration = Duration::from_millis(40);

/// Upper bound on the measured fixed cost of a chunk. A single-row chunk that takes longer has waited for a lock.
const MAX_OVERHEAD: Duration = Duration::from_secs(1);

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

/// Adapts the number of rows per chunk, so that chunks and other transactions do not block each other for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchSizer {
    rows: usize,
    /// Duration of the last single-row chunk, which approximates the fixed cost of the round trips and the commit.
    overhead: Duration,
}

impl Default for BatchSizer {
    fn default() -> Self {
        BatchSizer { rows: INITIAL_CHUNK_ROWS, overhead: Duration::ZERO }
    }
}

impl BatchSizer {
    pub(crate) fn rows(self) -> usize {
        self.rows
    }

    /// Returns true if the next chunk may wait for a row lock. Only a single-row chunk may, because it holds no other
    /// row lock at that site and so cannot deadlock there.
    pub(crate) fn may_wait_for_lock(self) -> bool {
        self.rows == 1
    }

    /// Adjusts the size after a chunk that completed in `elapsed`.
    pub(crate) fn record_duration(&mut self, elapsed: Duration) {
        if self.rows == 1 {
            self.overhead = elapsed.min(MAX_OVERHEAD);
        }
        // Allow for the fixed overhead. Otherwise the size would never grow on a slow link or disk.
        let target = TARGET_CHUNK_DURATION.max(self.overhead * 2);
        if elapsed < target {
            self.rows = (self.rows * 2).min(MAX_CHUNK_ROWS);
        } else if elapsed > target * 4 {
            self.rows = (self.rows / 2).max(1);
        }
    }

    /// Shrinks the next chunk to one row, because another transaction has locked its first row.
    pub(crate) fn shrink_to_one(&mut self) {
        self.rows = 1;
    }

    /// Shrinks the next chunk after a transient error.
    pub(crate) fn shrink(&mut self) {
        self.rows = (self.rows / 4).max(1);
    }
}

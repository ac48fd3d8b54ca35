//! The clock, the progress counters and the thread pool of long-running jobs.
//!
//! Invariant: compression, hashing and decoding run through [`blocking`], never on a runtime's worker thread.

use atoll_model::{Error, Result};
use atoll_ports::scheduler::BulkThread;
use atoll_ports::task::TaskError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Runs CPU-heavy work on the blocking thread pool.
///
/// # Errors
/// Those of `work`, or `AdminShutdown`.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let as_bulk_work = move || {
        let _thread = BulkThread::enter();
        work()
    };
    tokio::task::spawn_blocking(as_bulk_work).await.map_err(|error| task_error(error.into()))?
}

pub(crate) fn task_error(error: TaskError) -> Error {
    error.into_error().context("a background task has failed")
}

/// The progress of a job at one time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ProgressReport {
    /// The current step.
    pub phase: String,
    /// The number of rows processed.
    pub rows: u64,
    /// The estimated total number of rows.
    pub total_rows: u64,
    /// The compressed size of the processed data.
    pub bytes: u64,
}

/// The progress of a running job, which other tasks can read.
#[derive(Debug, Default)]
pub struct Progress(Mutex<ProgressReport>);

impl Progress {
    /// Sets the expected number of rows, and restarts the counts.
    pub fn set_total(&self, rows: u64) {
        let mut report = self.0.lock();
        (report.rows, report.total_rows, report.bytes) = (0, rows, 0);
    }

    /// Counts processed data.
    pub fn advance(&self, rows: u64, bytes: u64) {
        let mut report = self.0.lock();
        report.rows += rows;
        report.bytes += bytes;
        report.total_rows = report.total_rows.max(report.rows);
    }

    /// Names the current step.
    pub fn set_phase(&self, phase: impl Into<String>) {
        self.0.lock().phase = phase.into();
    }

    /// Returns the current values.
    pub fn get(&self) -> ProgressReport {
        self.0.lock().clone()
    }
}

//! The clock, the progress counters and the thread pool of long-running jobs.
//!
//! Invariant: compression, hashing and decoding run through [`blocking`], never on a runtime's worker thread.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::scheduler::BulkThread;
use atoll_ports::task::TaskError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Runs CPU-heavy work on the blocking thread pool.
///
/// # Errors
/// Those of `work`, or `AdminShutdown`.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    BulkThread::spawn(work).await.map_err(|error| task_error(error.into()))?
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

/// The progress of a running job, which other tasks can read, and through which they can cancel it.
#[derive(Debug, Default)]
pub struct Progress {
    report: Mutex<ProgressReport>,
    is_cancelled: watch::Sender<bool>,
}

impl Progress {
    /// Sets the expected number of rows, and restarts the counts.
    pub fn set_total(&self, rows: u64) {
        let mut report = self.report.lock();
        (report.rows, report.total_rows, report.bytes) = (0, rows, 0);
    }

    /// Counts processed data.
    pub fn advance(&self, rows: u64, bytes: u64) {
        let mut report = self.report.lock();
        report.rows += rows;
        report.bytes += bytes;
        report.total_rows = report.total_rows.max(report.rows);
    }

    /// Names the current step.
    pub fn set_phase(&self, phase: impl Into<String>) {
        self.report.lock().phase = phase.into();
    }

    /// Asks the job to stop.
    pub fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Runs a part of the job, and drops it if the job is cancelled.
    ///
    /// # Errors
    /// Those of `work`, or `QueryCanceled`.
    pub async fn unless_cancelled<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut receiver = self.is_cancelled.subscribe();
        let cancelled = async move { receiver.wait_for(|is_cancelled| *is_cancelled).await.is_ok() };
        tokio::select! {
            biased;
            result = work => result,
            _ = cancelled => Err(Error::new(ErrorKind::QueryCanceled, "canceling job due to user request")),
        }
    }

    /// Returns the current values.
    pub fn get(&self) -> ProgressReport {
        self.report.lock().clone()
    }
}

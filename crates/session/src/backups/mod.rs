//! Runs backups, and keeps the records behind their views and metrics.
//!
//! Invariant: the records are in the job store, so every node shows the same and they survive restarts.

pub(crate) mod access;
mod job;
pub(crate) mod logged;
mod run;
pub(crate) mod standby;
mod state;
pub(crate) mod views;

pub(crate) use job::{Job, cancel as cancel_job, running as running_jobs};
pub(crate) use run::{BackupFlags, back_up};
pub(crate) use state::{forget_dropped_repositories, repository_statuses, standby_needs_backup};

use atoll_model::{Error, Result};
use atoll_ports::backup::JobStore;
use serde::Serialize;

async fn save(store: &dyn JobStore, key: &str, record: &(impl Serialize + Sync)) -> Result<()> {
    let json = serde_json::to_vec(record).map_err(|e| Error::internal(format!("could not encode \"{key}\": {e}")))?;
    store.put(key, Some(json)).await
}

/// Returns an error's message and detail as one text.
fn describe(error: &Error) -> String {
    error.detail_text().map_or_else(|| error.to_string(), |detail| format!("{error}. {detail}"))
}

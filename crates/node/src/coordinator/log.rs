//! The log of commit decisions, stored in the node's metadata at the home site.
//!
//! Invariant: a record is durable before it is reported as logged, and is written atomically with the transaction's
//! branch at the home site. Deletions need not be durable, so they are batched. Checked in `drive::log_decision`.
//! Test: `random_scenarios_keep_all_guarantees`.

use super::history::{Entry, History};
use crate::metadata::persist;
use atoll_model::{ErrorKind, Result, probes};
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::ticks;
use atoll_protocol::Decision;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

const FORMAT: u32 = 1;

/// Interval between deletions of obsolete records.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(200);
/// The interval after a round that had nothing to write.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);

/// Maximum number of deletions per write.
const DELETE_BATCH_SIZE: usize = 1024;

/// Maximum number of queued deletions. Records beyond this limit are found again at the next startup.
const MAX_QUEUED_DELETES: usize = 64 * DELETE_BATCH_SIZE;

/// Reads all decision records.
pub(crate) fn read(branch: &dyn Branch) -> Result<Vec<Decision>> {
    persist::list(branch, "decision", persist::DECISIONS, FORMAT)
}

/// Writes a decision record to `branch`. The commit of that branch is the transaction's commit point.
pub(super) fn write(branch: &dyn Branch, decision: &Decision) -> Result<()> {
    persist::require_durable(branch)?;
    persist::write(branch, &persist::decision_key(&decision.transaction), FORMAT, decision)
}

/// Deletes obsolete decision records and stores the transaction history in the background.
pub(super) struct LogCleaner(Arc<CleanupQueue>);

struct CleanupQueue {
    decisions: Mutex<Vec<Decision>>,
    history: Mutex<History>,
}

impl LogCleaner {
    pub(super) fn start(home: Arc<dyn Site>, history: History) -> Self {
        let queue = Arc::new(CleanupQueue { decisions: Mutex::default(), history: Mutex::new(history) });
        let weak = Arc::downgrade(&queue);
        supervisor::spawn("decision cleanup", move |job| run(weak.clone(), home.clone(), job));
        LogCleaner(queue)
    }

    /// Adds a finished transaction to the history.
    pub(super) fn add_to_history(&self, entry: Entry) {
        self.0.history.lock().add(entry);
    }

    /// Returns the finished transactions, newest first.
    pub(super) fn history(&self) -> Vec<Entry> {
        self.0.history.lock().newest_first().cloned().collect()
    }

    /// Queues a record for deletion. Its history entry must already have been added.
    pub(super) fn queue_delete(&self, decision: Decision) {
        let mut decisions = self.0.decisions.lock();
        if decisions.len() < MAX_QUEUED_DELETES {
            decisions.push(decision);
        }
    }

    /// Writes all queued deletions and history changes now.
    pub(super) async fn flush(&self, home: &Arc<dyn Site>) -> Result<()> {
        while delete_batch(&self.0, home).await? {}
        Ok(())
    }
}

async fn run(queue: Weak<CleanupQueue>, home: Arc<dyn Site>, job: JobHandle) {
    let mut delay = CLEANUP_INTERVAL;
    loop {
        ticks::pause(delay).await;
        let Some(queue) = queue.upgrade() else { return };
        match delete_batch(&queue, &home).await {
            // The next coordinator finds the remaining records.
            Err(error) if error.kind() == ErrorKind::CoordinatorChanged => return,
            Ok(false) => delay = job.record_round(Ok(()), IDLE_INTERVAL),
            result => delay = job.record_round(result.map(drop), CLEANUP_INTERVAL),
        }
    }
}

/// Writes one batch of deletions, together with the history changes. Returns false if there was nothing to write.
async fn delete_batch(queue: &CleanupQueue, home: &Arc<dyn Site>) -> Result<bool> {
    let batch: Vec<Decision> = {
        let mut decisions = queue.decisions.lock();
        let batch_size = probes::threshold("decision log: deletions in a write", 4, DELETE_BATCH_SIZE);
        let from = decisions.len().saturating_sub(batch_size);
        decisions.split_off(from)
    };
    // Take the history changes after the decisions, so that they include the entries for those decisions.
    let history = queue.history.lock().take_changes();
    if batch.is_empty() && history.is_empty() {
        return Ok(false);
    }
    let outcome = async {
        let branch = home.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
        history.write(&*branch)?;
        for decision in &batch {
            persist::remove(&*branch, &persist::decision_key(&decision.transaction))?;
        }
        branch.commit().await
    };
    let outcome = outcome.await;
    if outcome.is_err() {
        queue.history.lock().restore_changes(history);
        queue.decisions.lock().extend(batch);
    }
    outcome.map(|_| true)
}

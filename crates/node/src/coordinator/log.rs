//! The decision log, stored in the node's metadata at the embedded participant.
//!
//! Invariant: a record is durable before it is reported as logged, and is written atomically with the embedded
//! participant's branch of the transaction. Deletions need not be durable, so they are batched.

use super::history::{Entry, History};
use crate::persist;
use atoll_model::{ErrorKind, Result};
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_protocol::Decision;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

const FORMAT: u32 = 1;

/// Interval between deletions of obsolete records.
const PERIOD: Duration = Duration::from_millis(200);

/// Maximum number of deletions per write.
const AT_ONCE: usize = 1024;

/// Maximum number of queued deletions. Records beyond this limit are found again at the next startup.
const MOST: usize = 64 * AT_ONCE;

/// Reads all decision records.
pub(crate) fn read(branch: &dyn Branch) -> Result<Vec<Decision>> {
    persist::list(branch, "decision", persist::DECISIONS, FORMAT)
}

/// Writes a decision record to `branch`. Committing that branch decides the transaction.
pub(super) fn write(branch: &dyn Branch, decision: &Decision) -> Result<()> {
    persist::require_durable(branch)?;
    persist::write(branch, &persist::decision(&decision.transaction), FORMAT, decision)
}

/// Deletes obsolete decision records and stores the transaction history in the background.
pub(super) struct Forgotten(Arc<Waiting>);

struct Waiting {
    decisions: Mutex<Vec<Decision>>,
    history: Mutex<History>,
}

impl Forgotten {
    pub(super) fn begin(home: Arc<dyn Site>, history: History) -> Self {
        let waiting = Arc::new(Waiting { decisions: Mutex::default(), history: Mutex::new(history) });
        tokio::spawn(run(Arc::downgrade(&waiting), home));
        Forgotten(waiting)
    }

    /// Adds a finished transaction to the history.
    pub(super) fn note(&self, entry: Entry) {
        self.0.history.lock().add(entry);
    }

    /// Returns the finished transactions, newest first.
    pub(super) fn ended(&self) -> Vec<Entry> {
        self.0.history.lock().newest().cloned().collect()
    }

    /// Queues a record for deletion. Its history entry must already have been added.
    pub(super) fn add(&self, decision: Decision) {
        let mut decisions = self.0.decisions.lock();
        if decisions.len() < MOST {
            decisions.push(decision);
        }
    }

    /// Writes all queued deletions and history changes now.
    pub(super) async fn flush(&self, home: &Arc<dyn Site>) -> Result<()> {
        while delete(&self.0, home).await? {}
        Ok(())
    }
}

async fn run(waiting: Weak<Waiting>, home: Arc<dyn Site>) {
    let mut works = true;
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(waiting) = waiting.upgrade() else { return };
        match delete(&waiting, &home).await {
            Ok(_) => works = true,
            // The next coordinator finds the remaining records.
            Err(error) if error.kind() == ErrorKind::CoordinatorChanged => return,
            Err(error) => {
                if works {
                    tracing::warn!(%error, "could not delete decision records of finished transactions; retrying");
                }
                works = false;
            }
        }
    }
}

/// Writes one batch of deletions, together with the history changes. Returns false if there was nothing to write.
async fn delete(waiting: &Waiting, home: &Arc<dyn Site>) -> Result<bool> {
    let some: Vec<Decision> = {
        let mut decisions = waiting.decisions.lock();
        let from = decisions.len().saturating_sub(AT_ONCE);
        decisions.split_off(from)
    };
    // Take the history changes after the decisions, so that they include the entries for those decisions.
    let history = waiting.history.lock().take_changes();
    if some.is_empty() && history.is_empty() {
        return Ok(false);
    }
    let outcome = async {
        let branch = home.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
        history.write(&*branch)?;
        for decision in &some {
            persist::remove(&*branch, &persist::decision(&decision.transaction))?;
        }
        branch.commit().await
    };
    let outcome = outcome.await;
    if outcome.is_err() {
        waiting.history.lock().give_back(history);
        waiting.decisions.lock().extend(some);
    }
    outcome.map(|_| true)
}

//! A replica under verification, in a branch that it shares with other replicas.
//!
//! Invariant: a failed step rolls the branch back to its initial savepoint and keeps its snapshot, so that other checks
//! can continue.

use atoll_model::{Error, ParticipantId, Result};
use atoll_ports::site::{Branch, Replica};
use atoll_ports::verify::FindingKind;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use tokio::sync::{Mutex, MutexGuard};

/// The consistent snapshots in which a table is checked.
pub(super) struct Snapshots {
    pub(super) branches: BTreeMap<ParticipantId, SnapshotBranch>,
    pub(super) unreachable: BTreeMap<ParticipantId, Error>,
}

impl Snapshots {
    /// Waits until no other check uses the branches of some participants. Their order prevents deadlocks.
    pub(super) async fn reserve(&self, participants: BTreeSet<ParticipantId>) -> Vec<MutexGuard<'_, ()>> {
        let mut guards = vec![];
        for participant in participants {
            if let Some(open) = self.branches.get(&participant) {
                guards.push(open.in_use.lock().await);
            }
        }
        guards
    }
}

/// A branch whose snapshot has been taken.
pub(super) struct SnapshotBranch {
    pub(super) branch: Arc<dyn Branch>,
    /// The savepoint to roll back to after an error.
    savepoint: u64,
    in_use: Mutex<()>,
}

impl SnapshotBranch {
    pub(super) fn of(branch: Arc<dyn Branch>) -> Self {
        SnapshotBranch { savepoint: branch.savepoint(), branch, in_use: Mutex::new(()) }
    }
}

/// A replica under verification, with its names and the branch that reads it.
pub(super) struct CheckedReplica {
    pub(super) replica: Replica,
    /// The name of the site.
    pub(super) site: String,
    pub(super) fragment: String,
    pub(super) branch: Arc<dyn Branch>,
    savepoint: u64,
}

impl CheckedReplica {
    pub(super) fn new(replica: Replica, site: String, fragment: String, open: &SnapshotBranch) -> Self {
        CheckedReplica { replica, site, fragment, branch: open.branch.clone(), savepoint: open.savepoint }
    }

    /// Runs a step, and rolls back to the savepoint if it fails.
    pub(super) async fn run_step<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let outcome = step.await;
        if outcome.is_err() {
            self.branch.rollback_to(self.savepoint);
        }
        outcome
    }
}

/// Formats an error and its detail as one line.
pub(super) fn error_line(error: &Error) -> String {
    match error.detail_text() {
        Some(detail) => format!("{}: {detail}", error.message()),
        None => error.message().to_owned(),
    }
}

pub(super) fn kind_of_failure(error: &Error) -> FindingKind {
    // The check locks no rows, so a conflict means that its branch has ended, for example with the group's leader.
    let kind = error.kind();
    if kind.is_outage() || kind.is_conflict() { FindingKind::Unavailable } else { FindingKind::Unreadable }
}

//! Builds the commit of a large transaction at all its participants, before the commit itself begins.
//!
//! A commit blocks other work until the slowest participant has voted: the change log waits for its stamp, DDL for its
//! catalog lock, and readers for its prepared branches. The build blocks none of them, has no timeout, and can be
//! cancelled.
//!
//! Invariant: the build follows the transaction's last statement and its deferred checks. Checked in `build_if_large`.

use super::Txn;
use atoll_model::{Result, costly_invariant, probes};
use atoll_ports::join::try_join_all;
use atoll_ports::task::delay_point;
use std::sync::atomic::Ordering;

impl Txn {
    /// Builds the commit ahead of time, for a caller that may want to cancel the build. Returns false if no branch is
    /// large. Only the commit may follow, or a rollback if the call has failed or was cancelled.
    pub(crate) async fn build_if_large(&self) -> Result<bool> {
        let is_large = self.branch_set.has_large_branch();
        if is_large {
            costly_invariant!(
                !self.deferred_state.is_used_and(|state| state.has_checks()),
                "no deferred check follows the build of a commit"
            );
            build(self).await?;
        }
        Ok(is_large)
    }
}

/// Builds the large branches. After an error, the caller must roll the transaction back.
pub(super) async fn build(txn: &Txn) -> Result<()> {
    // A group rejects a second build.
    if txn.is_built.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    probes::rare("commit: a large transaction is built");
    let branches = txn.branch_set.all();
    let voters = branches.iter().filter(|(_, branch)| branch.has_locks() || branch.has_writes()).count();
    // The catalog is written at a further participant.
    let may_prepare = voters > 1 || txn.catalog_state.lock().ddl.is_some();
    let mut builds = vec![];
    for (_, branch) in branches.iter().filter(|(_, branch)| branch.is_large()) {
        builds.push(branch.build_commit(may_prepare));
    }
    try_join_all(builds).await?;
    delay_point("commit: after the builds of a large transaction").await;
    Ok(())
}

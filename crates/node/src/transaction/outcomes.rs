//! Stores the outcomes of the transactions that have a [public ID](crate::shared::transaction_status).
//!
//! Invariant: such a transaction's writes do not commit before its record.

use super::Txn;
use super::branches::BranchList;
use super::pending_catalog::CatalogOverlay;
use crate::shared::context::NodeContext;
use crate::shared::transaction_status as status;
use atoll_model::{Result, SiteEngine, Timestamp};
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::sync::Weak;
use std::time::Duration;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

fn tracked_id(txn: &Txn) -> Option<u64> {
    txn.public_id.get().copied().filter(|id| status::is_tracked(*id))
}

pub(super) async fn mark_unknown(txn: &Txn) -> Result<()> {
    let Some(id) = tracked_id(txn) else { return Ok(()) };
    status::store(&txn.node.home, id, false).await
}

/// Commits the branches of a transaction that has ended, with its record if it needs one.
pub(super) async fn commit(txn: &Txn, branches: BranchList, ddl: Option<CatalogOverlay>) -> Result<Timestamp> {
    let Some(id) = tracked_id(txn) else {
        return txn.committer().commit_branches(branches, ddl).await;
    };
    txn.node.statuses.begin_commit(id);
    let result = Box::pin(commit_with_record(txn, id, branches, ddl)).await;
    txn.node.statuses.end_commit(id, &result);
    result
}

async fn commit_with_record(
    txn: &Txn,
    id: u64,
    mut branches: BranchList,
    ddl: Option<CatalogOverlay>,
) -> Result<Timestamp> {
    let (node, changes_catalog) = (&*txn.node, ddl.as_ref().is_some_and(CatalogOverlay::has_changes));
    if !changes_catalog && !branches.iter().any(|(_, branch)| branch.has_writes()) {
        // The branches may be read-only. Nothing else has an effect, so the record alone is the commit.
        let timestamp = txn.committer().commit_branches(branches, ddl).await?;
        return status::store(&node.home, id, true).await.map(|()| timestamp);
    }
    // An external database need not support two-phase commit for the transactions that write only there.
    let is_separate = !changes_catalog && has_sole_external_voter(node, &branches);
    let recorded = if is_separate {
        status::store(&node.home, id, false).await
    } else {
        add_record(node, id, &mut branches).await
    };
    if let Err(error) = recorded {
        branches.iter().for_each(|(_, branch)| branch.rollback());
        txn.release(ddl);
        return Err(error);
    }
    let timestamp = txn.committer().commit_branches(branches, ddl).await?;
    if is_separate && let Err(error) = status::store(&node.home, id, true).await {
        tracing::warn!(transaction = id, %error, "could not store the status of a committed transaction");
    }
    Ok(timestamp)
}

fn has_sole_external_voter(node: &NodeContext, branches: &BranchList) -> bool {
    let mut voters = branches.iter().filter(|(_, branch)| branch.has_locks());
    let (Some((only, _)), None) = (voters.next(), voters.next()) else { return false };
    node.coordinator.site(*only).is_some_and(|site| !matches!(site.engine(), SiteEngine::Embedded | SiteEngine::Quorum))
}

/// Writes the record to the home participant's branch, whose commit is then the commit point.
async fn add_record(node: &NodeContext, id: u64, branches: &mut BranchList) -> Result<()> {
    let home = node.home.site.participant();
    if let Some((_, branch)) = branches.iter().find(|(participant, _)| *participant == home) {
        return status::write(&**branch, id, true);
    }
    let branch = node.home.site.begin(BranchOptions::default()).await?;
    status::write(&*branch, id, true)?;
    branches.push((home, branch));
    Ok(())
}

/// Deletes the oldest records as the coordinator of `epoch`, until the node is dropped.
pub(crate) async fn clean_up(node: Weak<NodeContext>, job: JobHandle, epoch: u64) {
    loop {
        ticks::pause(CLEANUP_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let result = status::delete_oldest(&node.home, epoch).await;
        let _ = job.record_round(result, CLEANUP_INTERVAL);
    }
}

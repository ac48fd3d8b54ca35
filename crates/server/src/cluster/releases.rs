//! Decides between a rolling and an offline upgrade when a node starts.
//!
//! Only a cluster that has completed its upgrade to release 0.5.0 can run that release beside this one. Any other must
//! be stopped first: a node refuses to start if it finds a peer of an earlier release. It notices that from its store
//! before Raft runs, so the earlier release can still open the data directory.
//!
//! Invariant: a node joins a term only in a cluster that has completed that upgrade, or that requires this release.
//! Older data is therefore never converted beside a node of an earlier release.

use std::time::Duration;

use atoll_model::Result;
use atoll_node::membership;
use atoll_peers::consensus::{Consensus, StoredState, UpgradeStage};
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::cluster::Release;
use atoll_storage::Store;

/// The delay between attempts to catch up with the cluster, or to notice its upgrade.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the stage according to a node's store, which may be behind the cluster.
pub(super) fn stored_stage(stored: &StoredState) -> Result<UpgradeStage> {
    stored.upgrade_stage(|| membership::has_switched(|key| stored.value(key)))
}

fn applied_stage(consensus: &Consensus) -> Result<UpgradeStage> {
    consensus.upgrade_stage(|| membership::has_switched(|key| consensus.value(key)))
}

/// Waits until the cluster is in a stage in which this member can serve, and upgrades it offline if it must.
pub(super) async fn prepare_cluster(consensus: &Consensus, marks: &HighWaterMarks) -> Result<()> {
    let mut stage = applied_stage(consensus)?;
    if stage == UpgradeStage::Offline {
        // This node may only be behind, or have just joined.
        while consensus.wait_until_caught_up().await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        stage = applied_stage(consensus)?;
    }
    marks.set_upgrade_stage(stage);
    if stage == UpgradeStage::Offline {
        marks.check_releases().await?;
        consensus.upgrade_offline().await;
        marks.set_upgrade_stage(UpgradeStage::Complete);
    }
    Ok(())
}

/// Lets the store use the formats of this release once all nodes run it. Never returns.
pub(super) async fn allow_new_formats(consensus: &Consensus, store: &Store) {
    while !consensus.all_nodes_run(Release::V0_5) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    store.allow_large_values();
    std::future::pending().await
}

//! Decides between a rolling and an offline upgrade when a node starts.
//!
//! Only a cluster that has completed its upgrade to release 0.5.0 can run that release beside this one. Any other must
//! be stopped first: a node refuses to start if it finds a peer of an earlier release. It notices that from its store
//! before Raft runs, so the earlier release can still open the data directory.
//!
//! Invariant: a node joins a term only in a cluster that has completed that upgrade, or that requires this release.
//! Older data is therefore never converted beside a node of an earlier release.

use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::Result;
use atoll_peers::consensus::{Consensus, UpgradeStage};
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::cluster::Release;

/// The delay between attempts to catch up with the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits until the cluster cannot return to an earlier release.
pub(super) async fn wait_for_upgrade(consensus: &Consensus) {
    while !consensus.all_nodes_run(Release::V0_6) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Lets the store use the formats of this release once the upgrade is complete. Never returns.
pub(super) async fn allow_store_formats(consensus: &Consensus, engine: &EmbeddedEngine) {
    wait_for_upgrade(consensus).await;
    engine.allow_large_transactions();
    std::future::pending().await
}

/// Waits until the cluster is in a stage in which this member can serve, and upgrades it offline if it must.
pub(super) async fn prepare_cluster(consensus: &Consensus, marks: &HighWaterMarks) -> Result<()> {
    let mut stage = consensus.upgrade_stage();
    if stage == UpgradeStage::Offline {
        // This node may only be behind, or have just joined.
        while consensus.wait_until_caught_up().await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        stage = consensus.upgrade_stage();
    }
    marks.set_upgrade_stage(stage);
    if stage == UpgradeStage::Offline {
        marks.check_releases().await?;
        consensus.upgrade_offline().await;
        marks.set_upgrade_stage(UpgradeStage::Complete);
    }
    Ok(())
}

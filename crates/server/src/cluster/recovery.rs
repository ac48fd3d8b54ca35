//! Recovery of a node's replicas after it has rejoined with an empty or outdated store, or a repair has discarded data
//! of its sites.
//!
//! Leaderless replicas and members of replica groups are marked stale in the store, and their own protocols refill
//! them. All other replicas are taken out of service in the catalog, and then catch up like any stale replica.
//!
//! Invariant: the node's sites are offline until the catalog relies on none of their old replicas.

use std::sync::Arc;
use std::time::Duration;

use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::{ClusterId, NodeId, Result};
use atoll_node::{Node, membership};
use atoll_peers::consensus::Consensus;
use atoll_peers::marks::{HighWaterMarks, Phase};
use atoll_peers::membership::IncarnationRecord;

use super::healing::DataDirectory;
use super::term::TermManager;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Begins a new incarnation of a node that has become a cluster member, and takes its sites offline if they are stale.
pub(super) async fn begin_incarnation(
    marks: &HighWaterMarks,
    engine: &Arc<EmbeddedEngine>,
    consensus: &Consensus,
    directory: &DataDirectory,
    cluster: ClusterId,
    me: NodeId,
) -> Result<IncarnationRecord> {
    let mut is_new = false;
    if marks.phase() == Phase::Joining {
        while let Err(error) = consensus.wait_until_caught_up().await {
            tracing::info!(%error, "waiting for the catalog of the cluster");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let catalog = membership::catalog(|key| consensus.value(key))?;
        is_new = catalog.is_none_or(|catalog| catalog.sites().values().all(|site| site.node() != Some(me)));
        if !is_new {
            engine.mark_group_members_stale().await?;
            engine.mark_leaderless_replicas_stale().await?;
        }
    }
    let incarnation = marks.begin_incarnation(cluster, consensus.applied_index()).await?;
    if is_new {
        marks.mark_rebuilt().await?;
    }
    if directory.has_lost_sites()? {
        // The change log learns only from the report that the outboxes are gone.
        marks.begin_rebuilding().await?;
        directory.run(DataDirectory::forget_lost_sites).await?;
    }
    engine.set_offline(marks.phase() == Phase::Rebuilding);
    Ok(incarnation)
}

/// Takes this node's stale replicas out of service, if the node is being rebuilt, and then brings its sites online.
pub(super) async fn finish(terms: &TermManager, node: &Arc<Node>) {
    if terms.marks.phase() != Phase::Rebuilding {
        return;
    }
    let attempt = async || {
        node.report_lost_node(terms.me).await?;
        terms.marks.mark_rebuilt().await
    };
    let mut logged_kind = None;
    while let Err(error) = attempt().await {
        if logged_kind.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(%error, "could not take the stale replicas of this node out of service; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    terms.engine.set_offline(false);
    terms.services.sites.set(terms.sites.clone());
}

//! Repairs of leaderless tables that an operator requests.
//!
//! Invariant: a replica is invalidated (marked for a rebuild) only after the other replicas have all of its writes.

use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{Error, FragmentId, Result, SiteId, Table};
use atoll_ports::cluster::CommitControl as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Accepts the loss of a fragment's data: see [`crate::sites::leaderless::Replicator::accept_loss`].
pub(super) async fn accept_loss(node: &Arc<NodeContext>, table: &Table, fragment: FragmentId) -> Result<bool> {
    match &node.replicator {
        Some(replicator) if table.leaderless().is_some() => replicator.accept_loss(fragment).await,
        _ => Ok(false),
    }
}

/// Replaces the rows of one replica with those of the others. If `wait` is set, returns when it serves again.
pub(super) async fn rebuild_replica(
    node: &Arc<NodeContext>,
    table: &Table,
    fragment_index: usize,
    site: SiteId,
    wait: bool,
) -> Result<()> {
    let fragment = &table.fragments[fragment_index];
    let replicator = node.replicator.as_ref().ok_or_else(|| Error::internal("leaderless table has no replicator"))?;
    table.check_may_rebuild(fragment, site, &node.catalog.current.load().sites().name_of(site))?;
    // Block writers until the other replicas have every write of this replica.
    let txn = Txn::begin_queueing(node, maintenance_options());
    txn.replica_sync().converge_replicas(table, Some(&fragment.name)).await?;
    replicator.invalidate((fragment.id, site)).await?;
    txn.rollback();
    while wait && replicator.fetch_progress((fragment.id, site)).await.is_err() {
        node.role.confirm_term().await?;
        if node.catalog.current.load().placement().fragment_by_id(fragment.id).is_none() {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

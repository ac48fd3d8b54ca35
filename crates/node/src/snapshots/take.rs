//! Takes a snapshot at the current time or at a past time.

use atoll_model::{CommitTime, Error, ErrorKind, Result};
use atoll_ports::task::delay_point;

use super::{definitions, now, retention};
use crate::concurrency::snapshot_registry::{Origin, Snapshot};
use crate::shared::context::NodeContext;

/// Takes a snapshot that has all acknowledged commits.
pub(crate) async fn take(node: &NodeContext) -> Result<Snapshot> {
    let at = now(node).await?;
    delay_point("snapshot: between the timestamp and the catalog").await;
    // Without a lease, the node may have missed a catalog.
    node.role.confirm_term().await?;
    let last_incarnation = node.role.term.as_ref().map_or(0, |term| term.last_incarnation());
    Ok(Snapshot::new(at, node.catalog.current.load_full(), last_incarnation, Origin::Own))
}

/// Returns the snapshot at a past time, in microseconds since the Unix epoch.
pub(crate) async fn take_at(node: &NodeContext, time: i64) -> Result<Snapshot> {
    let mut at = CommitTime::at(time.max(0).unsigned_abs());
    let term = node.role.term.as_deref();
    let too_old = || Error::new(ErrorKind::SnapshotTooOld, "snapshot too old");
    if at < retention::start_of_period(node) {
        return Err(too_old()
            .detail("The time is before the retention period.")
            .hint("Use a later time, or raise the cluster setting snapshot_retention for future queries."));
    }
    if term.and_then(|term| term.timestamps_since()).is_some_and(|since| at < since) {
        return Err(too_old().detail("The cluster was created or upgraded after that time."));
    }
    if !term.is_some_and(|term| term.has_reached(at)) {
        at = at.min(now(node).await?);
    }
    node.role.confirm_term().await?;
    let later_catalog = node.catalog.current.load_full();
    let origin = Origin::Past(definitions::load(node, later_catalog.version()).await?);
    Ok(Snapshot::new(at, later_catalog, term.map_or(0, |term| term.last_incarnation_at(at)), origin))
}

//! Keeps a site that has no fragments any more until the change log has read its outbox.
//!
//! Invariant: the allocator causes a gap in the change log only by dropping a site that is down.

use super::POLL_INTERVAL;
use crate::shared::change_log::has_unread_changes;
use crate::shared::context::NodeContext;
use atoll_model::{Error, ErrorKind, Result, SiteId, Tag, probes};
use atoll_ports::cluster::SiteInfo as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns true if the change log may still need those of the sites that it can reach.
pub(super) async fn exist(node: &NodeContext, sites: &[SiteId]) -> Result<bool> {
    let reachable: Vec<SiteId> = sites.iter().copied().filter(|site| !node.sites.is_down(*site)).collect();
    has_unread_changes(node, &reachable).await
}

/// Waits until the change log does not prevent dropping the sites, or until a new table does.
///
/// # Errors
/// `NotInPrerequisiteState` after [`TIMEOUT`].
pub(super) async fn wait(node: &NodeContext, sites: &[SiteId]) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let is_in_use = |site: &SiteId| node.catalog.latest().tags().any(Tag::StoredAt(*site));
    while exist(node, sites).await? && !sites.iter().any(is_in_use) {
        probes::rare("removal: the change log still needs a site");
        if Instant::now() >= deadline {
            let message = "the change log has not yet read all changes from the sites that would be dropped";
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).hint(
                "Check atoll.change_log and repeat the statement. To give up the changes, stop the node first.",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

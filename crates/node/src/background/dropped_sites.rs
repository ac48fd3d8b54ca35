//! Closes the sites of removed nodes, and external databases whose site was dropped or whose creation was rolled back.
//! Commits and recovery then stop waiting for them.
//!
//! Invariant: a site stays open while an older transaction runs. It also stays open until its fragments are purged and
//! its prepared branches are resolved, unless it cannot be reached.

use crate::shared::context::NodeContext;
use atoll_model::{Result, Site as Definition, SiteId};
use atoll_ports::ticks;
use atoll_protocol::Gid;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time after which the cleanup of an unreachable site is abandoned. Its server may be gone for good.
const MAX_DOWNTIME: Duration = Duration::from_secs(60);

/// An open site that is not in the catalog.
struct DroppedSite {
    /// Only transactions with a lower number can use the site, or commit its creation.
    boundary: u64,
    down_since: Option<Instant>,
}

/// Runs on every node until the node is dropped.
pub(crate) async fn run(node: Weak<NodeContext>) {
    let mut dropped = BTreeMap::<SiteId, DroppedSite>::new();
    loop {
        ticks::pause(POLL_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let mut sites = node.sites.open_outside_cluster();
        let catalog = node.catalog.latest();
        sites.retain(|site| !catalog.sites().contains_key(&site.id));
        dropped.retain(|id, _| sites.iter().any(|site| site.id == *id));
        for site in sites {
            let state = dropped
                .entry(site.id)
                .or_insert_with(|| DroppedSite { boundary: node.active.boundary(), down_since: None });
            if node.active.oldest().is_some_and(|oldest| oldest < state.boundary) {
                continue;
            }
            match needs_cleanup(&node, site.id).await {
                Ok(true) => state.down_since = None,
                Ok(false) => close(&node, &site),
                Err(error) => {
                    if state.down_since.get_or_insert_with(Instant::now).elapsed() >= MAX_DOWNTIME {
                        tracing::warn!(site = site.name, %error, "could not clean up a dropped site");
                        close(&node, &site);
                    }
                }
            }
        }
    }
}

async fn needs_cleanup(node: &NodeContext, id: SiteId) -> Result<bool> {
    let site = node.sites.get(id)?.site;
    let prepared = site.in_doubt().await?;
    let is_own =
        |gid: Gid| gid.transaction.cluster == node.coordinator.cluster() && gid.participant == site.participant();
    let has_fragments = node.catalog.purges.lock().iter().any(|pending| pending.purge.0 == id);
    Ok(has_fragments || prepared.iter().any(|name| name.as_str().parse::<Gid>().is_ok_and(is_own)))
}

fn close(node: &NodeContext, site: &Definition) {
    // A new site is opened before its catalog is published.
    let _receiving = node.catalog.receiving.lock();
    if !node.catalog.latest().sites().contains_key(&site.id)
        && let Some(participant) = node.sites.close(site.id)
    {
        node.coordinator.remove_participant(participant);
    }
}

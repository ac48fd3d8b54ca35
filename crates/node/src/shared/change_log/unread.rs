//! Tells whether the consumers still need the outboxes of sites that are about to lose them.
//!
//! Invariant: the answer follows from the catalog records alone, so it needs no reply from those sites.

use super::plan;
use super::records::{CatalogRecord, last_passed, list_from};
use crate::shared::context::NodeContext;
use atoll_model::{RelationId, Result, SiteId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for archiving the changes at a site that is being dropped.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns true if the archive or the stream may have yet to read changes that only `sites` have.
pub(crate) async fn has_unread_changes(node: &NodeContext, sites: &[SiteId]) -> Result<bool> {
    let Some(log) = node.catalog.latest().logging().id() else { return Ok(false) };
    let home = node.home.branch().await?;
    let records = list_from(&*home, log, last_passed(&*home, log)?)?;
    Ok(plan::depends_on(&records, sites))
}

/// Waits for a limited time until neither the archive nor the stream needs a site's outbox.
pub(crate) async fn await_archived(node: &NodeContext, log: RelationId, site: SiteId) -> Result<()> {
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    let uses_site = |record: &CatalogRecord| record.placements.iter().any(|sites| sites.contains(&site));
    loop {
        let home = node.home.branch().await?;
        let records = list_from(&*home, log, last_passed(&*home, log)?)?;
        drop(home);
        if records.last().is_some_and(uses_site) || !records.iter().any(uses_site) || Instant::now() > deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

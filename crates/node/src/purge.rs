//! Removing the rows of fragments that no catalog names any more, once nobody can read them.
//!
//! Invariant: a fragment's copy is in the durable list from the commit that drops it until its rows are gone, so a crash leaks nothing;
//! ids are never reused, so purging twice is harmless.

use crate::catalog::Pending;
use crate::context::NodeContext;
use crate::persist::{self, PURGES};
use crate::term::Question;
use atoll_model::ErrorKind::{AdminShutdown, CannotConnectNow, CoordinatorChanged, SiteUnavailable};
use atoll_model::{CatalogVersion, Result};
use futures::future::try_join_all;
use std::sync::Weak;
use std::time::Duration;

/// How often it is looked whether older transactions have ended.
const PERIOD: Duration = Duration::from_millis(500);

/// Works the list off until the node is gone.
pub(crate) async fn run(node: Weak<NodeContext>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(node) = node.upgrade() else { return };
        match once(&node).await {
            // The coordinator that follows has the list.
            Err(error) if error.kind() == CoordinatorChanged => {}
            // Whoever uses the site tells that it is down; a node that starts or stops is no trouble.
            Err(error) if matches!(error.kind(), SiteUnavailable | CannotConnectNow | AdminShutdown) => {
                tracing::debug!(%error, "dropped fragments wait for a site or a node");
            }
            Err(error) => tracing::warn!(%error, "dropped fragments could not be purged; trying again later"),
            Ok(()) => {}
        }
    }
}

/// Purges what can be purged now.
pub(crate) async fn once(node: &NodeContext) -> Result<()> {
    let oldest = node.active.oldest().unwrap_or(u64::MAX);
    let mut ready: Vec<Pending> = node.catalog.purges.lock().iter().filter(|p| p.boundary <= oldest).copied().collect();
    if ready.is_empty() {
        return Ok(());
    }
    if let Some(term) = &node.role.term {
        let asked = term.others().into_iter().map(|who| term.ask::<CatalogVersion>(who.node, &Question::InUse));
        let in_use = try_join_all(asked).await?;
        ready.retain(|pending| in_use.iter().all(|oldest| *oldest >= pending.version));
    }
    let (mut done, mut outcome) = (vec![], Ok(()));
    for (site, fragment) in ready.into_iter().map(|pending| pending.purge) {
        // A site that is down does not keep the others' from being purged.
        let purged = async { node.sites.ensure_dropped(site)?.purge(fragment).await };
        match purged.await {
            Ok(()) => done.push((site, fragment)),
            Err(error) => outcome = Err(error),
        }
    }
    if done.is_empty() {
        return outcome;
    }
    // The list has one writer at a time: who holds the DDL lock.
    let _ddl = node.catalog.lock().await?;
    let branch = node.home.branch().await?;
    let mut stored = persist::purges(&*branch)?;
    stored.retain(|p| !done.contains(p));
    persist::write(&*branch, PURGES, persist::PURGES_FORMAT, &stored)?;
    branch.commit().await?;
    node.catalog.forget_purged(&done);
    if let Some(term) = &node.role.term {
        term.tell_purged(&done).await;
    }
    tracing::debug!(fragments = done.len(), "purged dropped fragments");
    outcome
}

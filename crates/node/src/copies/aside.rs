//! Copies at sites that are down, and the way back.
//!
//! Invariants: a copy is set aside by a durable change of the catalog, before any write leaves it out; it is never the last that serves; it
//! comes back by being built, like a new one.

use crate::context::NodeContext;
use crate::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{CatalogCommand, Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::cluster::{NodeInfo, Transaction as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a statement waits until copies at a site that is down are set aside.
const WAIT: Duration = Duration::from_secs(10);

/// Sets aside what was found to be down, and brings back what is there again. `told`: sites of which the log says already that it does not work.
pub(super) async fn once(node: &Arc<NodeContext>, told: &mut BTreeSet<SiteId>) {
    let down: Vec<SiteId> = node.serving.down.lock().iter().copied().collect();
    for site in down {
        let outcome = set(node, site).await;
        match outcome {
            Ok(()) => {
                node.serving.down.lock().remove(&site);
                told.remove(&site);
            }
            Err(error) if told.insert(site) => {
                tracing::warn!(%site, %error, "copies at a site that is down cannot be set aside yet; trying again")
            }
            Err(_) => {}
        }
        node.serving.settled.notify_waiters();
    }
    let definitions = node.catalog.current.load_full();
    let fragments = definitions.tables.values().flat_map(|t| &t.fragments);
    let behind = fragments.filter(|f| !f.lost).flat_map(|f| f.behind.keys().copied());
    for site in behind.collect::<BTreeSet<_>>() {
        let Ok(open) = node.sites.get(site) else { continue };
        // Whether it answers.
        if open.site.in_doubt().await.is_err() {
            continue;
        }
        let Some(name) = definitions.sites.get(&site).map(|s| s.name.clone()) else { continue };
        match change(node, CatalogCommand::Rejoin { site: name.clone() }).await {
            Ok(()) => tracing::info!(site = name, "a site is back; its copies catch up"),
            // The coordinator that follows brings them back.
            Err(error) if error.kind() == ErrorKind::CoordinatorChanged => {}
            Err(error) => tracing::warn!(site = name, %error, "copies could not be brought back; trying again"),
        }
    }
}

async fn set(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    let definitions = node.catalog.current.load_full();
    let Some(name) = definitions.sites.get(&site).map(|s| s.name.clone()) else { return Ok(()) };
    if !definitions.can_set_behind(site, false) {
        return Ok(());
    }
    // It may have been a short interruption.
    let Ok(open) = node.sites.get(site) else { return Ok(()) };
    if open.site.in_doubt().await.is_ok() {
        return Ok(());
    }
    change(node, CatalogCommand::SetBehind { site: name.clone(), lost: false }).await?;
    if has_left(node, definitions.sites.get(&site).and_then(|site| site.node())) {
        tracing::info!(site = name, "a site's node has left; its copies are set aside");
    } else {
        tracing::warn!(site = name, "a site is down; its copies are set aside");
    }
    Ok(())
}

/// Whether a node was stopped in order.
fn has_left(node: &Arc<NodeContext>, which: Option<NodeId>) -> bool {
    node.sites.nodes().iter().any(|info| Some(info.node) == which && info.state == NodeInfo::LEFT)
}

pub(super) async fn change(node: &Arc<NodeContext>, command: CatalogCommand) -> Result<()> {
    let txn = Txn::begin(node, maintenance_options());
    txn.apply(command).await?;
    let _serving = node.serving.change_serving().await?;
    txn.commit().await.map(|_| ())
}

/// Waits until the copies at a site are set aside, or the site is back.
pub(crate) async fn set_aside(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    node.serving.queue_down_site(site);
    let done = async {
        loop {
            let settled = node.serving.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            if !node.serving.down.lock().contains(&site) {
                return;
            }
            settled.await;
        }
    };
    tokio::time::timeout(WAIT, done).await.map_err(|_| {
        let name = node.catalog.current.load().site_name(site);
        Error::new(
            ErrorKind::SiteUnavailable,
            format!("site \"{name}\" is down, and its copies could not be set aside"),
        )
        .detail("Transactions that are open hold locks on their tables.")
        .hint("Run the transaction again.")
    })
}

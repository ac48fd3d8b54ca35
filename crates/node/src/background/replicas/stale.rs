//! Marks replicas stale when their site is down or damaged, and starts their catch-up when it returns.
//!
//! A replica that returns may have rows that have since been deleted, and unique values that now belong to other rows.
//! A row that conflicts with one being written is therefore outdated, and is deleted.
//!
//! Invariants: a replica is marked stale by a durable catalog change before any write skips it. The last serving
//! replica is never marked stale. A stale replica returns to service through a backfill, like a new one.

use crate::shared::context::NodeContext;
use crate::shared::damaged_sites;
use crate::shared::serving::maintenance_options;
use crate::sites::lost_groups::{await_joining_members, has_lost_all_members, has_lost_majority};
use crate::transaction::Txn;
use atoll_model::{CatalogCommand, Error, ErrorKind, NodeId, Result, SiteId, Tag, probes};
use atoll_ports::cluster::{CatalogAccess as _, CommitControl as _, NodeInfo, SchemaChanges as _};
use atoll_ports::task::{self, delay_point};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a statement waits for the replicas on a failed site to be marked stale.
const MARK_STALE_TIMEOUT: Duration = Duration::from_secs(10);

/// Marks the replicas on failed sites stale, and starts catch-up on sites that have returned. `warned` holds the sites
/// for which a failure to do so was already logged.
pub(super) async fn check_sites(node: &Arc<NodeContext>, warned: &mut BTreeSet<SiteId>) {
    let down: Vec<SiteId> = node.serving.down_sites.lock().iter().copied().collect();
    for site in down {
        let outcome = mark_stale_if_down(node, site).await;
        match outcome {
            Ok(()) => {
                node.serving.down_sites.lock().remove(&site);
                warned.remove(&site);
            }
            Err(error) if warned.insert(site) => {
                tracing::warn!(%site, %error, "could not mark the replicas on a failed site as stale; retrying")
            }
            Err(_) => {}
        }
        node.serving.step_finished.notify_waiters();
    }
    let definitions = node.catalog.current.load_full();
    let fragments = definitions.tags().tables(Tag::PendingReplica).flat_map(|t| &t.fragments);
    let stale_sites = fragments.filter(|f| !f.lost).flat_map(|f| f.stale_replicas.keys().copied());
    for site in stale_sites.collect::<BTreeSet<_>>() {
        let Ok(open) = node.sites.get(site) else { continue };
        // Check whether the site responds.
        if damaged_sites::is_damaged(node, &definitions, site)
            || has_lost_majority(node.role.term.as_ref(), &definitions, site)
            || open.site.in_doubt().await.is_err()
        {
            continue;
        }
        let Some(name) = definitions.sites().get(&site).map(|s| s.name.clone()) else { continue };
        match apply_replica_change(node, CatalogCommand::Rejoin { site: name.clone() }).await {
            Ok(()) => tracing::info!(site = name, "site is available again; its replicas are catching up"),
            // The next coordinator starts the catch-up.
            Err(error) if error.kind() == ErrorKind::CoordinatorChanged => {}
            Err(error) => tracing::warn!(site = name, %error, "could not start replica catch-up; retrying"),
        }
    }
}

async fn mark_stale_if_down(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    let definitions = node.catalog.current.load_full();
    let Some(name) = definitions.sites().get(&site).map(|s| s.name.clone()) else { return Ok(()) };
    if damaged_sites::is_damaged(node, &definitions, site) {
        return mark_damaged_site_stale(node, site).await;
    }
    if !definitions.placement().can_mark_site_stale(site, false) {
        return Ok(());
    }
    await_joining_members(node.role.term.as_ref(), &definitions, site).await;
    if has_lost_all_members(node.role.term.as_ref(), &definitions, site) {
        return mark_lost_groups_stale(node).await;
    }
    // The outage may already be over.
    let Ok(open) = node.sites.get(site) else { return Ok(()) };
    if !has_lost_majority(node.role.term.as_ref(), &definitions, site) && open.site.in_doubt().await.is_ok() {
        return Ok(());
    }
    apply_replica_change(node, CatalogCommand::MarkSiteStale { site: name.clone(), lost: false }).await?;
    probes::rare("replicas: the replicas of a site are marked stale");
    if has_left(node, definitions.sites().get(&site).and_then(|site| site.node())) {
        tracing::info!(site = name, "a site's node has left; its replicas were marked stale");
    } else {
        tracing::warn!(site = name, "a site is down; its replicas were marked stale");
    }
    Ok(())
}

/// Marks the replicas in all groups without members stale. The groups of a region fail together.
async fn mark_lost_groups_stale(node: &Arc<NodeContext>) -> Result<()> {
    let txn = Txn::begin_queueing(node, maintenance_options());
    txn.lock_definitions(&[]).await?;
    let catalog = txn.catalog();
    let mut names = vec![];
    for group in
        catalog.sites().groups().filter(|group| has_lost_all_members(node.role.term.as_ref(), &catalog, group.id))
    {
        names.push((group.id, group.name.clone()));
    }
    for (group, name) in &names {
        if txn.catalog().placement().can_mark_site_stale(*group, false) {
            txn.apply(CatalogCommand::MarkSiteStale { site: name.clone(), lost: false }).await?;
        }
    }
    commit_replica_change(node, txn).await?;
    let groups: Vec<&str> = names.iter().map(|(_, name)| name.as_str()).collect();
    tracing::warn!(?groups, "replica groups have lost their members; their replicas were marked stale");
    Ok(())
}

/// Marks the replicas on a damaged site stale, except those for which no other can stand in.
pub(crate) async fn mark_damaged_site_stale(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    let catalog = node.catalog.latest();
    let name = catalog.sites().name_of(site);
    let dispensable = damaged_sites::dispensable_replicas(node, &catalog, site);
    if !dispensable.is_empty() {
        let txn = Txn::begin_queueing(node, maintenance_options());
        for (table, fragment) in dispensable {
            let table = table.name.clone();
            let fragment = fragment.name.clone();
            txn.apply(CatalogCommand::RebuildReplica { table, fragment, site: name.clone() }).await?;
        }
        commit_replica_change(node, txn).await?;
        tracing::warn!(site = name, "a site is damaged; its replicas were marked stale");
    }
    if damaged_sites::has_joining_replica(&catalog, site) {
        apply_replica_change(node, CatalogCommand::MarkSiteStale { site: name, lost: false }).await?;
    }
    Ok(())
}

/// Returns true if the node was shut down cleanly.
fn has_left(node: &Arc<NodeContext>, node_id: Option<NodeId>) -> bool {
    node.sites.nodes().iter().any(|info| Some(info.node) == node_id && info.state == NodeInfo::LEFT)
}

/// Applies a command that changes the set of serving replicas.
pub(crate) async fn apply_replica_change(node: &Arc<NodeContext>, command: CatalogCommand) -> Result<()> {
    let txn = Txn::begin_queueing(node, maintenance_options());
    txn.apply(command).await?;
    commit_replica_change(node, txn).await
}

/// Commits a transaction that changes the set of serving replicas. The lock on that set lasts until the outcome is
/// known, even if the caller is cancelled.
pub(crate) async fn commit_replica_change(node: &Arc<NodeContext>, txn: Arc<Txn>) -> Result<()> {
    let node = node.clone();
    let task = task::spawn(async move {
        let _serving = node.serving.lock_serving_exclusive().await?;
        delay_point("replicas: before the commit of a new set of serving replicas").await;
        txn.commit().await.map(drop)
    });
    task.write_result().await
}

/// Waits until the replicas on `site` are marked stale or the site is available again.
pub(crate) async fn mark_replicas_stale(node: &Arc<NodeContext>, site: SiteId) -> Result<()> {
    node.serving.queue_down_site(site);
    let marked = async {
        loop {
            let state_changed = node.serving.step_finished.notified();
            tokio::pin!(state_changed);
            state_changed.as_mut().enable();
            if !node.serving.down_sites.lock().contains(&site) {
                return;
            }
            state_changed.await;
        }
    };
    tokio::time::timeout(MARK_STALE_TIMEOUT, marked).await.map_err(|_| {
        let name = node.catalog.current.load().sites().name_of(site);
        Error::site_outage(&name, "is down, and its replicas could not be marked stale")
            .detail("Open transactions hold locks on the affected tables.")
            .hint("Retry the transaction.")
    })
}

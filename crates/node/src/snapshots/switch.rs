//! Turns commit timestamps on, once all nodes are upgraded and all embedded groups use the node log.
//!
//! Invariant: no commit begins between the first and the last node's switch. The switching node holds the commit lock
//! and the catalog lock. If it fails, all nodes reload the stored metadata before those locks are released.

use super::{are_available, retention};
use crate::cluster::term::{Links, NodeRequest, term_ended};
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::sites::groups::Roster;
use atoll_model::{Catalog, CommitTime, Error, ErrorKind, Result};
use atoll_ports::cluster::Release;
use atoll_ports::site::{Branch, BranchOptions, Site};
use atoll_ports::supervisor::{self, JobHandle};
use futures::future::{try_join, try_join_all};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Key of the time from which commits have timestamps.
const KEY: &[u8] = b"snapshots/since";
const FORMAT: u32 = 1;

/// Interval between checks for whether the cluster can switch.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time that the commits in progress have to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a new cluster waits for the record that its nodes run this release.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

fn read(home: &dyn Branch) -> Result<Option<CommitTime>> {
    persist::read(home, "start of commit timestamps", KEY, FORMAT)
}

async fn store(links: &dyn Links, home: &dyn Site) -> Result<CommitTime> {
    let branch = home.begin(BranchOptions::default()).await?;
    let since = CommitTime::at(links.cluster_time());
    persist::write(&*branch, KEY, FORMAT, &since)?;
    branch.commit().await.map(|_| since)
}

/// Applies the stored switch on this node.
pub(crate) fn load(node: &NodeContext, home: &dyn Branch) -> Result<()> {
    if let Some((term, since)) = node.role.term.as_ref().zip(read(home)?) {
        term.enable_timestamps(since);
    }
    Ok(())
}

fn is_ready(links: &dyn Links, home: &dyn Branch, catalog: &Catalog) -> Result<bool> {
    for group in catalog.sites().groups().filter(|group| catalog.sites().is_stored_embedded(group.id)) {
        if Roster::read(home, group.id)?.is_some_and(|roster| !roster.uses_node_log) {
            return Ok(false);
        }
    }
    Ok(links.all_nodes_run(Release::V0_4))
}

/// Returns the time from which commits have timestamps. The node that begins the term of a new or single-node cluster
/// switches at once.
pub(crate) async fn at_startup(
    links: &dyn Links,
    home: &dyn Site,
    catalog: &Catalog,
    is_new: bool,
) -> Result<Option<CommitTime>> {
    let branch = home.begin(BranchOptions::default()).await?;
    let stored = read(&*branch)?;
    if stored.is_some() || !is_new || !links.begins_term() {
        return Ok(stored);
    }
    let deadline = Instant::now() + NEW_CLUSTER_TIMEOUT;
    while !links.all_nodes_run(Release::V0_4) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    if is_ready(links, &*branch, catalog)? { store(links, home).await.map(Some) } else { Ok(None) }
}

/// Runs on the coordinator until the cluster has switched.
pub(super) async fn run(node: Weak<NodeContext>, job: JobHandle) {
    while let Some(node) = node.upgrade().filter(|node| !node.role.uses_timestamps()) {
        // Use a separate task, so that all nodes are notified even if this node steps down.
        let result = tokio::spawn(attempt(node)).await.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())));
        sleep(job.record_round(result, CHECK_INTERVAL)).await;
    }
}

async fn attempt(node: Arc<NodeContext>) -> Result<()> {
    let term = node.role.term.as_ref().ok_or_else(term_ended)?;
    let home = node.home.site.begin(BranchOptions::default()).await?;
    if !is_ready(term.links(), &*home, &node.catalog.latest())? || !node.coordinator.is_recovery_complete() {
        return Ok(());
    }
    let _catalog_lock = node.catalog.lock().await?;
    let _commit_lock = node.commits.lock_exclusive().await?;
    let others =
        term.other_members().into_iter().map(|peer| term.call::<()>(peer.node, &NodeRequest::DrainUntimedCommits));
    try_join(drain_local(&node), try_join_all(others)).await?;
    timeout(DRAIN_TIMEOUT, check_nothing_prepared(&node)).await.map_err(|_| commits_in_progress())??;
    // A failed write may still take effect, so the locks are kept until one succeeds.
    while !term.uses_timestamps() {
        match store(term.links(), &*node.home.site).await {
            Ok(since) => term.enable_timestamps(since),
            Err(error) if term.has_ended() => return Err(error),
            Err(_) => sleep(CHECK_INTERVAL).await,
        }
    }
    term.broadcast(&NodeRequest::ReloadCatalog).await;
    tracing::info!("the cluster has switched to commit timestamps");
    Ok(())
}

/// Waits for this node's commits, while no new one can begin.
pub(crate) async fn drain_local(node: &NodeContext) -> Result<()> {
    let is_committing = || {
        node.active.all().iter().any(|txn| txn.is_committing_untimed())
            || !node.coordinator.running_commits().is_empty()
    };
    let drained = async {
        node.commits.drain().await;
        while is_committing() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(DRAIN_TIMEOUT, drained).await.map_err(|_| commits_in_progress())
}

/// Checks that no embedded group has a prepared transaction. Reads would not wait for one without a proposal.
async fn check_nothing_prepared(node: &NodeContext) -> Result<()> {
    let catalog = node.catalog.latest();
    let groups: Vec<_> =
        catalog.sites().groups().map(|group| group.id).filter(|id| catalog.sites().is_stored_embedded(*id)).collect();
    for group in groups {
        let site = node.sites.get(group)?.site;
        if !site.in_doubt().await?.is_empty() {
            return Err(commits_in_progress());
        }
    }
    Ok(())
}

fn commits_in_progress() -> Error {
    Error::new(ErrorKind::LockTimeout, "timed out waiting for commits in progress")
}

/// Starts the background jobs.
pub(crate) fn start(node: &Arc<NodeContext>) {
    let weak = Arc::downgrade(node);
    supervisor::spawn("snapshot retention", move |_| retention::run(weak.clone()));
    if !are_available(node) {
        let weak = Arc::downgrade(node);
        node.role.spawn_while_coordinator("switch to timestamps", move |job, _| run(weak.clone(), job));
    }
}

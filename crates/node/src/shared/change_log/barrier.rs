//! Waits for the logged commits of all nodes, and pauses commits while a backup or a slot opens its snapshots.
//!
//! Invariant: a commit that the snapshots contain began before the pause. Everything that it has read was therefore
//! visible before the first snapshot. With the log on, the snapshots contain exactly the commits up to one stamp.
//! Test: `random_scenarios_keep_all_guarantees`.

use super::records;
use crate::cluster::term::{NodeRequest, View, term_ended};
use crate::shared::context::NodeContext;
use crate::shared::orphans::{self, Unsettled};
use atoll_model::{Error, ErrorKind, RelationId, Result, SiteId, probes};
use atoll_ports::change_log::{LogPosition, Stamp};
use atoll_ports::join::try_join_all;
use atoll_ports::task::delay_point;
use futures::future::try_join;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The longest pause of commits.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same between regions, where a pause takes about ten round trips.
const DISTANT_PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A drain that ends within this time has met no long commit. A pause waits for one, up to a number of drains.
const QUICK_DRAIN: Duration = Duration::from_millis(100);
const MAX_DRAINS_BEFORE_PAUSE: usize = 4;

/// Timeout for the commits that are in progress on a node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a site counts as unsettled.
const ORPHANS_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the transactions that began to write before the log was turned on, and for a [`settled_stamp`].
const WRITERS_TIMEOUT: Duration = Duration::from_secs(30);
const WRITERS_POLL_INTERVAL: Duration = Duration::from_millis(50);

async fn call_others<T: DeserializeOwned + Send>(node: &NodeContext, request: &NodeRequest) -> Result<Vec<T>> {
    let Some(term) = &node.role.term else { return Ok(vec![]) };
    let calls = term.other_members().into_iter().map(async |member| {
        let departed = async {
            while term.includes(member) {
                sleep(WRITERS_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            response = term.call_with_timeout::<T>(member.node, request, 2 * DRAIN_TIMEOUT) => response,
            () = departed => Err(Error::new(ErrorKind::SiteUnavailable, format!("node {} is down", member.node))),
        }
    });
    try_join_all(calls).await
}

/// Waits for this node's logged commits. Returns its incarnation number, and the sites with unknown outcomes.
pub(crate) async fn drain_local(node: &NodeContext) -> Result<(u32, Vec<SiteId>)> {
    let sites = timeout(DRAIN_TIMEOUT, node.commits.drain()).await;
    let sites = sites.map_err(|_| Error::new(ErrorKind::LockTimeout, "timed out waiting for commits in progress"))?;
    // An abandoned commit returns its ticket although it is unresolved.
    if node.coordinator.has_ended() {
        return Err(term_ended());
    }
    node.role.confirm_term().await.map(|()| (node.coordinator.me().number, sites))
}

/// Waits for the logged commits that have begun, also on nodes that have failed since. Returns the sites at which some
/// may still take effect.
pub(super) async fn drain(node: &NodeContext) -> Result<Unsettled> {
    let (view, unknown) = drain_members(node).await?;
    delay_point("capture: between drain and orphans").await;
    let mut unsettled = orphans::settle(node, view.as_ref(), ORPHANS_TIMEOUT).await;
    unsettled.extend(unknown.into_iter().map(|site| (site, orphans::unknown_outcome())));
    Ok(unsettled)
}

/// Waits for the logged commits of the running nodes. Returns their view, and the sites with unknown outcomes.
async fn drain_members(node: &NodeContext) -> Result<(Option<View>, Vec<SiteId>)> {
    let others = call_others::<(u32, Vec<SiteId>)>(node, &NodeRequest::DrainCommits);
    let (own, mut all) = try_join(drain_local(node), others).await?;
    all.push(own);
    // A restarted node knows nothing about the commits of its previous incarnation, which must first be fenced.
    let view = node.role.term.as_ref().map(|term| term.watch_view().borrow().clone());
    let mut members = view.iter().flat_map(|view| &view.members);
    if !members.all(|member| all.iter().any(|(number, _)| *number == member.number)) {
        probes::rare("capture: a node has entered during a drain");
        return Err(Error::new(ErrorKind::LockTimeout, "a node entered the cluster while waiting for commits"));
    }
    // COMMIT PREPARED has no ticket if it has failed after its decision.
    let prepared = node.prepared.list(&node.home).await?;
    for record in prepared {
        record.apply(|participant| node.coordinator.site(participant)).await?;
    }
    Ok((view, all.into_iter().flat_map(|(_, sites)| sites).collect()))
}

/// Like [`drain`], but does not wait for orphans. Returns true if snapshots will have all logged commits.
async fn drain_for_snapshots(node: &NodeContext) -> Result<bool> {
    let (view, unknown) = drain_members(node).await?;
    let unsettled = orphans::settle(node, view.as_ref(), Duration::ZERO).await;
    // An orphan that is decided at one replica is visible at the others, or their reads wait for it.
    let has_settled_replica = |sites: &Vec<SiteId>| sites.iter().any(|site| !unsettled.contains_key(site));
    Ok(unknown.is_empty()
        && (unsettled.is_empty() || records::placements(&node.catalog.latest()).iter().all(has_settled_replica)))
}

/// Lets long commits finish before the others have to wait. Another one can begin during each drain.
async fn await_long_commits(node: &NodeContext) -> Result<()> {
    for _ in 0..MAX_DRAINS_BEFORE_PAUSE {
        let started_at = Instant::now();
        let unsettled = drain(node).await?;
        if !unsettled.is_empty() || started_at.elapsed() <= QUICK_DRAIN {
            break;
        }
    }
    Ok(())
}

/// Returns a new stamp, once the commits up to it have taken effect at `sites`. No commit waits for this.
///
/// # Errors
/// `LockTimeout` or `SiteUnavailable` if one of them does not end.
pub(crate) async fn settled_stamp(node: &NodeContext, sites: &[SiteId]) -> Result<Stamp> {
    let stamp = node.commits.stamp().await?;
    let deadline = Instant::now() + WRITERS_TIMEOUT;
    loop {
        let obstacle = match drain(node).await {
            Ok(mut unsettled) => sites.iter().find_map(|site| unsettled.remove(site)),
            Err(error) => Some(error),
        };
        let Some(error) = obstacle else { return Ok(stamp) };
        if !matches!(error.kind(), ErrorKind::LockTimeout | ErrorKind::SiteUnavailable) || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(WRITERS_POLL_INTERVAL).await;
    }
}

/// Returns true if a transaction on this node may commit changes that are not captured in `log`.
pub(crate) fn has_uncaptured_writers(node: &NodeContext, log: Option<RelationId>) -> bool {
    log.is_some_and(|log| {
        node.catalog.latest().logging().id() != Some(log) || node.active.all().iter().any(|txn| txn.bypasses_log(log))
    })
}

async fn has_uncaptured_prepared(node: &NodeContext) -> Result<bool> {
    let catalog = node.catalog.latest();
    if catalog.logging().id().is_none() {
        return Ok(false);
    }
    Ok(node.prepared.list(&node.home).await?.iter().any(|record| record.bypasses_log(&catalog)))
}

/// Checks that all nodes take the commit lock, and that all their writers capture their changes.
pub(super) async fn check_writers(node: &NodeContext) -> Result<()> {
    let log = node.catalog.latest().logging().id();
    let others = call_others::<bool>(node, &NodeRequest::UncapturedWriters(log)).await?;
    // A transaction stays open until its prepared record is stored, so the records come last.
    if others.contains(&true) || has_uncaptured_writers(node, log) || has_uncaptured_prepared(node).await? {
        // A node that has left the term keeps its stale catalog, so the caller could retry forever.
        node.role.confirm_term().await?;
        probes::rare("capture: an open transaction bypasses the log");
        let message = "a transaction that began to write before the change log was turned on is still open";
        return Err(Error::new(ErrorKind::LockTimeout, message).hint("Find it in pg_stat_activity, and end it."));
    }
    Ok(())
}

/// Waits until commits can be paused.
///
/// # Errors
/// `LockTimeout`.
pub(crate) async fn await_writers(node: &NodeContext) -> Result<()> {
    let deadline = Instant::now() + WRITERS_TIMEOUT;
    loop {
        match check_writers(node).await {
            Err(error) if error.kind() == ErrorKind::LockTimeout && Instant::now() < deadline => {
                sleep(WRITERS_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Like [`pause_at_stamp`], but returns the position of the snapshots in the archive, if there is one.
///
/// # Errors
/// As [`pause_at_stamp`].
pub(crate) async fn pause_commits<T>(
    node: &NodeContext,
    open: impl Future<Output = Result<T>>,
) -> Result<(T, Option<LogPosition>)> {
    let status = records::status(node).await?;
    let (opened, stamp) = pause_at_stamp(node, status.is_some(), open).await?;
    Ok((opened, status.zip(stamp).map(|(status, stamp)| LogPosition { stamp, ..status.archived })))
}

/// Runs `open`, which takes snapshots, while no commit can begin. With `needs_stamp`, also returns the stamp up to which
/// they have the logged commits. The caller must hold the catalog lock.
///
/// # Errors
/// `LockTimeout` if the pause would be too long, after which the call can be repeated. Any error from `open`.
pub(crate) async fn pause_at_stamp<T>(
    node: &NodeContext,
    needs_stamp: bool,
    open: impl Future<Output = Result<T>>,
) -> Result<(T, Option<Stamp>)> {
    check_writers(node).await?;
    if needs_stamp {
        await_long_commits(node).await?;
    }
    let busy = || {
        Error::new(ErrorKind::LockTimeout, "could not take a consistent snapshot of all sites")
            .detail("A commit or a site did not finish in time.")
    };
    let paused = async {
        let _lock = node.commits.lock_exclusive().await?;
        let mut stamp = None;
        if needs_stamp {
            if !drain_for_snapshots(node).await? {
                probes::rare("capture: an unsettled commit prevents a snapshot");
                return Err(busy());
            }
            stamp = Some(node.commits.stamp().await?);
        }
        delay_point("capture: while commits are paused").await;
        open.await.map(|opened| (opened, stamp))
    };
    let limit = if node.role.is_distant() { DISTANT_PAUSE_TIMEOUT } else { PAUSE_TIMEOUT };
    let opened = timeout(limit, paused).await.map_err(|_| busy())??;
    // A node that is still a member has held the lock throughout. Commits need not wait for its lease.
    node.role.confirm_term().await?;
    Ok(opened)
}

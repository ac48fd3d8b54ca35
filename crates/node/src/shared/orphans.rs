//! Waits for *orphans*: the commits that an incarnation of a node had sent to a site before it ended. Their tickets and
//! table locks are gone, so the change log, DDL and backfills would otherwise miss them.
//!
//! Invariant: a site counts as *settled* only after it has shown that no orphan can take effect there any more. A
//! timeout leaves it unsettled.
//!
//! A node confirms its lease after it has begun its branches and before it commits them. Every orphan therefore belongs
//! to a branch that its site knew before the node left the view, and a settled site stays so until another node leaves.

use crate::cluster::term::record::TermRecord;
use crate::cluster::term::{Term, View};
use crate::metadata::outbox::Outbox;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, Error, ErrorKind, Result, SiteEngine, SiteId, probes};
use atoll_ports::cluster::Release;
use atoll_ports::group::{ResolveRequest, ResolveResponse};
use atoll_ports::join::join_all;
use atoll_ports::site::{FenceTarget, Site};
use atoll_protocol::Gid;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time after which [`has_unprepared_orphan`] takes a group for unavailable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of [`settle_group`].
const SETTLING_TIMEOUT: Duration = Duration::from_secs(10);

/// The sites at which a commit may still take effect, each with the reason.
pub(super) type Unsettled = BTreeMap<SiteId, Error>;

/// Waits up to `limit` for the orphans at all outboxes. In a cluster, `view` lists the nodes that have been drained.
pub(super) async fn settle(node: &NodeContext, view: Option<&View>, limit: Duration) -> Unsettled {
    let catalog = node.catalog.latest();
    let ended_count = view.map_or(0, View::ended_count);
    let mut outboxes = Outbox::all(&catalog);
    {
        let mut settled = node.commits.settled_sites.lock();
        settled.retain(|site, _| catalog.sites().contains_key(site));
        outboxes.retain(|outbox| settled.get(&outbox.site()).is_none_or(|count| *count < ended_count));
    }
    let results =
        join_all(outboxes.iter().map(|outbox| timeout(limit, settle_site(node, &catalog, view, outbox)))).await;
    let mut unsettled = Unsettled::new();
    for (outbox, result) in outboxes.iter().zip(results) {
        match result.unwrap_or_else(|_| Err(unknown_outcome())) {
            Ok(()) => _ = node.commits.settled_sites.lock().insert(outbox.site(), ended_count),
            Err(error) => {
                probes::rare("capture: a site may have orphans");
                unsettled.insert(outbox.site(), error);
            }
        }
    }
    unsettled
}

/// Returns true for a replica group that has not been settled since the last departure of a node.
pub(crate) fn may_have_orphans(node: &NodeContext, site: SiteId) -> bool {
    let Some(term) = node.role.term.as_ref().filter(|term| term.all_nodes_run(Release::V0_6)) else { return false };
    let ended_count = term.watch_view().borrow().ended_count();
    let settled_count = node.commits.settled_sites.lock().get(&site).copied().unwrap_or(0);
    settled_count < ended_count && node.sites.site(site).is_ok_and(|site| site.engine() == SiteEngine::Quorum)
}

/// Returns the incarnations that have orphans in a replica group.
async fn ended_origins(node: &NodeContext, site: SiteId) -> Result<Vec<u32>> {
    let Some(term) = node.role.term.as_ref().filter(|_| may_have_orphans(node, site)) else { return Ok(vec![]) };
    let view = term.watch_view().borrow().clone();
    let group = node.sites.site(site)?;
    let mut ended = leader_origins(&*group).await?;
    ended.retain(|number| view.has_number_ended(*number));
    if ended.is_empty() {
        node.commits.settled_sites.lock().insert(site, view.ended_count());
    }
    Ok(ended)
}

/// Returns true if a replica group shows an orphan that it decides alone. False proves nothing: the group may not have
/// responded, or may also have a prepared orphan of that incarnation.
pub(crate) async fn has_unprepared_orphan(node: &NodeContext, site: SiteId) -> bool {
    let inquiry = async {
        let ended = ended_origins(node, site).await?;
        if ended.is_empty() {
            return Ok(false);
        }
        let group = node.sites.site(site)?;
        let prepared = prepared_origins(&*group).await?;
        Ok::<_, Error>(ended.iter().any(|number| !prepared.contains(number)))
    };
    matches!(timeout(RESPONSE_TIMEOUT, inquiry).await, Ok(Ok(true)))
}

/// Waits until a site has no orphans, if it is a replica group. This must precede a copy of its rows.
///
/// # Errors
/// `LockTimeout`, or the error of the group.
pub(crate) async fn settle_group(node: &NodeContext, site: SiteId) -> Result<()> {
    let settling = async {
        while !ended_origins(node, site).await?.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        Ok::<_, Error>(())
    };
    let timed_out = |_| Error::new(ErrorKind::LockTimeout, "a commit of a failed node is still in progress");
    timeout(SETTLING_TIMEOUT, settling).await.map_err(timed_out)?
}

pub(super) fn unknown_outcome() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "the outcome of a commit is unknown")
}

/// At any site but a replica group, this leaves the prepared orphans. Reads wait for their recovery.
async fn settle_site(node: &NodeContext, catalog: &Catalog, view: Option<&View>, outbox: &Outbox) -> Result<()> {
    let site = node.sites.get(outbox.site())?.site;
    let is_external = matches!(site.engine(), SiteEngine::Postgres | SiteEngine::Mysql);
    let Some((term, view)) = node.role.term.as_ref().zip(view) else {
        // Only an external database outlives the previous run of a standalone server.
        return if is_external { site.fence_incarnations(FenceTarget::AllOthers).await } else { Ok(()) };
    };
    let is_settled = if is_external {
        let unfenced = TermRecord::read(&*node.home.branch().await?)?.unfenced;
        unfenced.iter().all(|(_, id)| *id != outbox.site())
    } else if site.engine() == SiteEngine::Quorum {
        return settle_outbox_of_group(term, view, &*site, outbox).await;
    } else {
        // This fences the node's own store, and updates what the request to another node's store says.
        term.links().admit_only(&view.members, view.last_number).await?;
        site.fence_incarnations(FenceTarget::AllOthers).await?;
        // A node that was paused can still complete its own commits, until it joins again.
        let host = catalog.sites().get(&outbox.site()).and_then(|definition| definition.node());
        host.is_none_or(|host| view.members.iter().any(|member| member.node == host))
    };
    if is_settled { Ok(()) } else { Err(unknown_outcome()) }
}

async fn settle_outbox_of_group(term: &Term, view: &View, group: &dyn Site, outbox: &Outbox) -> Result<()> {
    while group_origins(term, group, outbox).await?.into_iter().any(|number| view.has_number_ended(number)) {
        probes::rare("capture: a group has a branch of an ended incarnation");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the incarnations whose transactions can still take effect in a group.
async fn group_origins(term: &Term, group: &dyn Site, outbox: &Outbox) -> Result<Vec<u32>> {
    if !term.all_nodes_run(Release::V0_6) {
        // A leader of release 0.5.0 reveals only the commits that it has already validated.
        outbox.wait_for_commits(group, term.now().await?).await?;
        return prepared_origins(group).await;
    }
    leader_origins(group).await
}

async fn prepared_origins(group: &dyn Site) -> Result<Vec<u32>> {
    let gids = group.in_doubt().await?.into_iter().filter_map(|name| name.as_str().parse::<Gid>().ok());
    Ok(gids.map(|gid| gid.transaction.coordinator.number).collect())
}

async fn leader_origins(group: &dyn Site) -> Result<Vec<u32>> {
    match group.resolve(ResolveRequest::Origins).await? {
        ResolveResponse::Origins(origins) => Ok(origins),
        other => Err(Error::internal(format!("unexpected response of a replica group: {other:?}"))),
    }
}

//! Shares a statement's snapshot with the tasks of a distributed plan (see [`atoll_ports::exchange`]).
//!
//! Invariant: a view has the rows that a scan of its fragment would have returned when it was shared, and has passed
//! the same checks. Tests: `queries_and_own_writes_match_postgres`, `query_sees_all_of_a_transfer_or_none`.

use super::Txn;
use super::catalog::UsedIndexes;
use super::reader::{Reader, ScanGuard};
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::exchange::{BranchViews, SharedViews, ViewLocation};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{ParticipantId, Replica};
use atoll_ports::work::try_join_all;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::timeout;

/// Time that a plan whose task has met damage waits to learn which site has it.
const DAMAGE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

fn can_share(reader: &Reader<'_>, fragment: &FragmentRef, site: SiteId) -> bool {
    reader.node.role.term.is_some()
        && reader.node.role.minority.is_none()
        && fragment.table.leaderless().is_none()
        && reader.catalog.definitions().sites().is_stored_embedded(site)
}

/// Returns the node that would hold the view of a fragment that is read on `site`.
pub(super) fn predict_node(reader: &Reader<'_>, fragment: &FragmentRef, site: SiteId) -> Option<NodeId> {
    if !can_share(reader, fragment, site) {
        return None;
    }
    reader.node.sites.hosts.routed_node(site).or_else(|| reader.catalog.definitions().sites().get(&site)?.node())
}

/// The replicas to share at one participant. There is at least one.
#[derive(Default)]
struct BranchRequest {
    replicas: Vec<Replica>,
    /// The position of each replica among the requested fragments.
    positions: Vec<usize>,
}

impl BranchRequest {
    fn site(&self) -> SiteId {
        self.replicas[0].site
    }

    async fn send(&self, reader: &Reader<'_>, plan_format: &str) -> Result<Option<BranchViews>> {
        let branch = reader.snapshots.branch_for_read(self.site()).await?;
        reader.branches.detect_site_failure(self.site(), branch.share_views(&self.replicas, plan_format).await)
    }
}

/// Shares the views of `fragments`, with one concurrent request to each participant.
pub(super) async fn share(
    reader: &Reader<'_>,
    fragments: &[FragmentRef],
    plan_format: &str,
) -> Result<Arc<dyn SharedViews>> {
    let mut requests: BTreeMap<ParticipantId, BranchRequest> = BTreeMap::new();
    for (position, fragment) in fragments.iter().enumerate() {
        let replica = reader.replica_for_read(fragment)?;
        reader.snapshots.announce(replica.site);
        if can_share(reader, fragment, replica.site) {
            let request = requests.entry(reader.node.sites.participant(replica.site)?).or_default();
            request.replicas.push(replica);
            request.positions.push(position);
        }
    }
    let responses = try_join_all(requests.values().map(|request| request.send(reader, plan_format))).await?;
    reader.node.role.confirm_term().await?;

    let mut locations = vec![None; fragments.len()];
    let mut monitor = ViewMonitor { txn: reader.txn.clone(), sites: vec![], guards: FuturesUnordered::new() };
    for (request, response) in requests.values().zip(responses) {
        let Some(BranchViews { holder, tokens, guard }) = response else { continue };
        let Some(node) = reader.node.sites.node_of_participant(holder) else { continue };
        if reader.catalog.may_defer_snapshot(request.site()) {
            reader.catalog.record_later_catalog();
        }
        for ((position, replica), token) in request.positions.iter().zip(&request.replicas).zip(tokens) {
            let fragment = &fragments[*position];
            reader.catalog.check_serves(&fragment.table, fragment.position, replica.site, UsedIndexes::Any)?;
            reader.record_read(fragment);
            reader.node.meters.count_scan(&fragment.table, fragment.position, None);
            locations[*position] = Some(ViewLocation { node, token });
        }
        let site = request.site();
        monitor.sites.push(site);
        let site_load = ScanGuard::start(reader.node.sites.get(site)?.active_scans);
        monitor.guards.push(Box::pin(async move {
            let _site_load = site_load;
            (site, guard.await)
        }));
    }
    Ok(Arc::new(PlanViews { locations, monitor: Mutex::new(Some(monitor)) }))
}

struct PlanViews {
    locations: Vec<Option<ViewLocation>>,
    /// `None` once the plan has started.
    monitor: Mutex<Option<ViewMonitor>>,
}

impl SharedViews for PlanViews {
    fn locations(&self) -> &[Option<ViewLocation>] {
        &self.locations
    }

    fn guard(&self, batches: BatchStream) -> BatchStream {
        let Some(monitor) = self.monitor.lock().take() else {
            return stream::iter([Err(Error::internal("a distributed plan was started twice"))]).boxed();
        };
        let next = |(mut batches, mut monitor): (BatchStream, ViewMonitor)| async move {
            let batch = tokio::select! {
                biased;
                batch = batches.try_next() => batch,
                Some((site, error)) = monitor.guards.next() => {
                    let txn = monitor.txn.upgrade().ok_or_else(Error::transaction_ended)?;
                    return txn.branches().detect_site_failure(site, Err(error));
                }
            };
            // The guard of the damaged view names its site, which another replica may replace.
            if batch.as_ref().is_err_and(|error| error.kind() == ErrorKind::StoreDamaged)
                && let Ok(Some((site, error))) = timeout(DAMAGE_REPORT_TIMEOUT, monitor.guards.next()).await
                && let Some(txn) = monitor.txn.upgrade()
            {
                return txn.branches().detect_site_failure(site, Err(error));
            }
            // A task reports a lost node without naming the site, so find the branch that has failed.
            if batch.as_ref().is_err_and(|error| error.kind() == ErrorKind::SiteUnavailable)
                && let Some(txn) = monitor.txn.upgrade()
            {
                check_branches(&txn, &monitor.sites).await?;
            }
            batch.map(|batch| batch.map(|batch| (batch, (batches, monitor))))
        };
        stream::try_unfold((batches, monitor), next).boxed()
    }
}

/// Keeps the tokens of a plan valid, and detects their loss.
struct ViewMonitor {
    txn: Weak<Txn>,
    /// One site of each participant that has shared views.
    sites: Vec<SiteId>,
    guards: FuturesUnordered<BoxFuture<'static, (SiteId, Error)>>,
}

async fn check_branches(txn: &Txn, sites: &[SiteId]) -> Result<()> {
    try_join_all(sites.iter().map(|site| check_branch(txn, *site))).await.map(drop)
}

/// Sends a request that has no effect, because the branch already has its snapshot.
async fn check_branch(txn: &Txn, site: SiteId) -> Result<()> {
    let branches = txn.branches();
    let branch = branches.branch_at(site).await?;
    branches.detect_site_failure(site, branch.take_snapshot().await)
}

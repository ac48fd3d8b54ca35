//! Minority mode: a node that cannot reach a majority keeps serving the data that is stored only on that node
//! ([`atoll_node::cluster::minority`]).
//!
//! Invariant: in minority mode the node has exclusive use of its sites. The mode ends before the node joins another
//! term.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_front::Availability;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, Regions, Result, Site as Definition, SiteEngine, Timestamp};
use atoll_node::cluster::minority::{self, MinorityState};
use atoll_node::{ElectedCoordinator, Environment, Links, Node, Replicator};
use atoll_peers::coordinator::Role;
use atoll_ports::cluster::{NodeInfo, Release};
use atoll_ports::session::Database;
use atoll_ports::site::Site;
use atoll_ports::transport::RpcStream;
use atoll_protocol::Incarnation;
use atoll_protocol::reset::Ledger;
use bytes::Bytes;
use tokio::sync::watch;

use super::term::{TermManager, no_coordinator, removed};

/// How long there must be no coordinator before a node enters minority mode. This is longer than an election takes, and
/// shorter than clients wait for one.
const MINORITY_MODE_DELAY: Duration = Duration::from_secs(3);

/// The lease duration in minority mode, which bounds how long an operation takes to notice that the mode has ended.
const LEASE_DURATION: Duration = Duration::from_millis(20);

/// Waits until there has been no coordinator for `MINORITY_MODE_DELAY`.
pub async fn wait_until_no_coordinator(mut role: watch::Receiver<Role>) {
    loop {
        if role.wait_for(|role| *role == Role::Vacant).await.is_err() {
            return std::future::pending().await;
        }
        let changes = tokio::time::timeout(MINORITY_MODE_DELAY, role.changed());
        if changes.await.is_err() {
            return;
        }
    }
}

impl TermManager {
    /// Waits for a coordinator. In the meantime, serves the data that is stored only on this node.
    pub(super) async fn wait_for_coordinator(
        self: &Arc<Self>,
        role: &mut watch::Receiver<Role>,
        availability: &watch::Sender<Availability>,
    ) {
        let mut is_removed = self.consensus.is_removed();
        // The result is ignored, because the checks below determine whether the wait timed out.
        tokio::select! {
            () = self.disk.wait_until_hung() => return,
            _ = tokio::time::timeout(MINORITY_MODE_DELAY, until_coordinator_or_removed(role, &mut is_removed)) => {}
            () = self.report_missing_nodes(availability), if self.has_never_joined() => {}
        }
        if *role.borrow() != Role::Vacant {
            return;
        }
        if *is_removed.borrow() {
            tracing::warn!("this node was removed from the cluster and no longer serves clients");
            availability.send_modify(|published| *published = Err(removed()));
            // The node may be added again.
            tokio::select! {
                _ = role.wait_for(|role| *role != Role::Vacant) => {}
                _ = is_removed.wait_for(|removed| !removed) => {}
            }
            return;
        }
        if self.is_shutting_down.load(Ordering::Relaxed) {
            // When all nodes are stopped together, the last one should not enter minority mode just before it exits.
            return until_coordinator_or_removed(role, &mut is_removed).await;
        }
        let minority_node = match MinorityNode::begin(self).await {
            Ok(minority_node) => minority_node,
            Err(error) => {
                tracing::info!(%error, "could not enter minority mode");
                return tokio::select! {
                    () = until_coordinator_or_removed(role, &mut is_removed) => {}
                    () = self.report_missing_nodes(availability) => {}
                };
            }
        };
        availability.send_modify(|published| *published = Ok(minority_node.database.clone()));
        until_coordinator_or_removed(role, &mut is_removed).await;
        availability.send_modify(|published| *published = Err(no_coordinator()));
        minority_node.end().await;
        tracing::info!("left minority mode");
    }
}

/// Waits until there is a coordinator, this node has been removed, or the process is shutting down.
async fn until_coordinator_or_removed(role: &mut watch::Receiver<Role>, is_removed: &mut watch::Receiver<bool>) {
    tokio::select! {
        _ = role.wait_for(|role| *role != Role::Vacant) => {}
        _ = is_removed.wait_for(|removed| *removed) => {}
    }
}

/// Returns true if other nodes have used this node's sites since its lease expired.
///
/// The nodes of a region that is cut off go on using each other's sites for a while. That leaves the replicas of
/// leaderless tables intact, unless one of them is a coordinator that has removed this node, and may have purged them.
///
/// # Errors
/// Fails if this cannot be ruled out.
async fn check_late_users(terms: &TermManager, state: &MinorityState) -> Result<bool> {
    let mut users = terms.sites.last_uses();
    users.retain(|(_, last_used)| *last_used > state.lease_expiry());
    let writer = *terms.joined_as.borrow();
    for (node, _) in &users {
        if !terms.consensus.is_distant() || !terms.consensus.is_unfenced_at(*node, state.epoch(), writer).await {
            let reason = "other nodes have used this node's sites since it left the term";
            return Err(Error::new(ErrorKind::CannotConnectNow, reason));
        }
    }
    Ok(!users.is_empty())
}

/// A node running in minority mode.
struct MinorityNode {
    node: Arc<Node>,
    database: Arc<dyn Database>,
    epoch: u64,
    closed_sites: ClosedSitesGuard,
}

impl MinorityNode {
    /// Enters minority mode.
    ///
    /// # Errors
    /// Fails if this node cannot rule out that other nodes have changed its data or the catalog.
    async fn begin(terms: &Arc<TermManager>) -> Result<MinorityNode> {
        let cannot_enter = |reason| Error::new(ErrorKind::CannotConnectNow, reason);
        let last_node = terms.sessions.lock().as_ref().map(|(current, _)| current.node());
        let last_node = last_node.ok_or_else(|| cannot_enter("this node has not joined a term since it started"))?;
        let state =
            last_node.minority_state().ok_or_else(|| cannot_enter("the catalog may have changed without this node"))?;
        let epoch = state.epoch();
        // Also check before closing the sites, to avoid aborting other nodes' transactions needlessly.
        check_late_users(terms, &state).await?;
        let closed_sites = ClosedSitesGuard { terms: terms.clone(), has_ended: Arc::default() };
        terms.sites.close(epoch).await?;
        let has_late_users = check_late_users(terms, &state).await?;
        let in_doubt = terms.engine.store().in_doubt_fragments().into_iter().map(FragmentId).collect();
        let state = state.withhold_fragments(in_doubt);
        let state = if has_late_users { state.only_leaderless() } else { state };
        tracing::warn!(
            fragments = state.served_fragments(),
            "no majority is reachable; serving only the data that is stored solely on this node"
        );
        let links = SingleNodeLinks { terms: terms.clone(), epoch, has_ended: closed_sites.has_ended.clone() };
        let node = Node::open(Box::new(MinorityEnvironment { links: Arc::new(links), state })).await?;
        let database = terms.database(&node);
        Ok(MinorityNode { node, database, epoch, closed_sites })
    }

    /// Aborts running work, and reopens the sites to other nodes.
    async fn end(self) {
        self.closed_sites.has_ended.store(true, Ordering::Relaxed);
        self.node.abandon();
        tokio::time::sleep(LEASE_DURATION).await;
        // Admitting an epoch is serialized with commits, so this waits for the commits that were already accepted.
        if let Err(error) = self.closed_sites.terms.engine.admit(self.epoch).await {
            tracing::debug!(%error, "could not wait for pending commits when leaving minority mode");
        }
    }
}

/// A guard that keeps this node's sites closed to other nodes until it is dropped.
struct ClosedSitesGuard {
    terms: Arc<TermManager>,
    has_ended: Arc<AtomicBool>,
}

impl Drop for ClosedSitesGuard {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.terms.sites.open();
    }
}

/// The `Environment` in minority mode, which contains only this node's embedded sites.
struct MinorityEnvironment {
    links: Arc<SingleNodeLinks>,
    state: MinorityState,
}

impl Environment for MinorityEnvironment {
    fn open(&self, site: &Definition, _incarnation: u32) -> Result<Arc<dyn Site>> {
        let SingleNodeLinks { terms, epoch, .. } = &*self.links;
        match (site.engine, site.node()) {
            (SiteEngine::Embedded, Some(node)) if node == terms.me => terms.engine.site_for_epoch(site.id, *epoch),
            _ => Ok(minority::unreachable_site(site)),
        }
    }

    fn home(&self) -> Option<Arc<dyn Site>> {
        Some(minority::unreachable_home())
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.links.terms.nodes()
    }

    fn regions(&self) -> Arc<Regions> {
        self.links.terms.consensus.regions()
    }

    fn replicator(&self) -> Option<Arc<Replicator>> {
        Some(self.links.terms.replicator.clone())
    }

    fn links(&self) -> Option<Arc<dyn Links>> {
        Some(self.links.clone())
    }

    fn minority_state(&self) -> Option<MinorityState> {
        Some(self.state.clone())
    }
}

/// `Links` without peers. This node is the coordinator until minority mode ends.
struct SingleNodeLinks {
    terms: Arc<TermManager>,
    epoch: u64,
    has_ended: Arc<AtomicBool>,
}

fn no_majority_error() -> Error {
    Error::new(ErrorKind::SiteUnavailable, "no majority of the cluster's nodes is reachable from this node")
}

#[dyn_async]
impl Links for SingleNodeLinks {
    fn me(&self) -> NodeId {
        self.terms.me
    }

    fn all_nodes_run(&self, release: Release) -> bool {
        self.terms.consensus.all_nodes_run(release)
    }

    fn is_distant(&self) -> bool {
        false
    }

    fn is_disk_degraded(&self) -> bool {
        false
    }

    fn is_store_busy(&self) -> bool {
        false
    }

    fn begins_term(&self) -> bool {
        true
    }

    fn coordinator(&self) -> ElectedCoordinator {
        ElectedCoordinator { node: self.terms.me, epoch: self.epoch, is_failover: false }
    }

    async fn wait_until_replaced(&self, _: u64) {
        std::future::pending().await
    }

    fn coordinator_home(&self, _: u64) -> Arc<dyn Site> {
        minority::unreachable_home()
    }

    fn epoch(&self) -> u64 {
        self.epoch
    }

    async fn call(&self, _: NodeId, _: Bytes, _: Duration) -> Result<Bytes> {
        Err(no_majority_error())
    }

    async fn open_stream(&self, _: NodeId, _: Bytes) -> Result<RpcStream> {
        Err(no_majority_error())
    }

    fn remaining_lease(&self) -> Duration {
        if self.has_ended.load(Ordering::Relaxed) { Duration::ZERO } else { LEASE_DURATION }
    }

    async fn wait_for_lease(&self) {}

    async fn revoke_lease(&self, _: NodeId) -> Result<()> {
        Err(no_majority_error())
    }

    fn is_fenced(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    async fn wait_until_stopped(&self, _: NodeId) {
        std::future::pending().await
    }

    async fn wait_until_superseded(&self) {}

    async fn wait_until_caught_up(&self) -> Result<()> {
        Ok(())
    }

    fn writer_id(&self) -> u64 {
        0
    }

    fn cluster_time(&self) -> u64 {
        self.terms.members.cluster_time()
    }

    async fn timestamp(&self) -> Result<Timestamp> {
        Err(no_majority_error())
    }

    async fn fence(&self, _: u64) -> Result<()> {
        Err(no_majority_error())
    }

    async fn admit_only(&self, _: &[Incarnation], _: u32) -> Result<()> {
        Ok(())
    }

    fn is_damaged(&self, _: NodeId) -> bool {
        // No other replica could stand in.
        false
    }

    fn resets(&self) -> Arc<Ledger> {
        self.terms.consensus.resets()
    }

    async fn add_node(&self, _: &str) -> Result<()> {
        Err(no_majority_error())
    }

    async fn remove_node(&self, _: NodeId) -> Result<()> {
        Err(no_majority_error())
    }
}

//! Delays the readiness of a node that has started until its members of replica groups have caught up. A rolling
//! restart that waits for readiness then never has two members of a group out of service. The probe that requires a
//! majority also waits for the node's other replicas.
//!
//! Invariant: a process waits only once. Later failures of members do not take a node away from its clients.

mod replicas;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::{Catalog, Error, ErrorKind, NodeId, Result, SiteId};
use atoll_node::Node;
use atoll_ports::cluster::Cluster as _;
use atoll_ports::group::{GroupInfo, Role};
use parking_lot::Mutex;
use replicas::ReplicaTracker;
use tokio::time::{Instant, sleep};

/// Interval between requests for the status of the groups.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between checks of the other replicas. Before the first, the nodes notice that they can reach each other.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a group that does not accept commits is ignored. It may need an operator, who must reach a node.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of this node's members since the process started.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The name of a group for which the node is waiting.
    awaited_group: Mutex<Option<String>>,
    is_complete: AtomicBool,
    /// The name of a fragment outside the groups for which the node is waiting.
    awaited_fragment: Mutex<Option<String>>,
    has_current_replicas: AtomicBool,
    /// True while the node serves in a term, which requires a majority.
    is_in_term: AtomicBool,
}

/// A member that has not caught up yet.
struct PendingMember {
    name: String,
    /// The last batch that the group had committed when it first reported its status.
    target: Option<u64>,
    group_available_at: Instant,
}

impl CatchUp {
    /// Fails while the node is waiting for a member.
    pub(super) fn check(&self) -> Result<()> {
        let Some(group) = self.awaited_group.lock().clone() else { return Ok(()) };
        Err(Error::new(ErrorKind::CannotConnectNow, format!("this node is catching up with replica group \"{group}\""))
            .hint("Run SELECT * FROM atoll.group_members to see the state of each member."))
    }

    /// Fails outside a term, and while the node is waiting for a replica outside the groups.
    pub(super) fn check_majority(&self) -> Result<()> {
        if !self.is_in_term.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::CannotConnectNow, "this node cannot reach a majority of the cluster")
                .hint("Connect to another node. GET /status shows which nodes are alive."));
        }
        if self.has_current_replicas.load(Ordering::Relaxed) {
            return Ok(());
        }
        let error = Error::new(ErrorKind::CannotConnectNow, "the replicas of this node are catching up")
            .hint("The views atoll.replicas and atoll.leaderless_copies show their state.");
        let detail = self.awaited_fragment.lock().as_ref().map(|name| format!("Fragment \"{name}\" is behind."));
        Err(detail.into_iter().fold(error, Error::detail))
    }

    /// Follows the replicas outside the groups. Call it once the node serves in a term. Never returns.
    pub(super) async fn track_replicas(&self, node: &Node, me: NodeId) {
        self.is_in_term.store(true, Ordering::Relaxed);
        let mut tracker = ReplicaTracker::default();
        while !self.has_current_replicas.load(Ordering::Relaxed) {
            sleep(REPLICA_POLL_INTERVAL).await;
            let lagging = tracker.find_lagging(node, me).await;
            self.has_current_replicas.store(lagging.is_none(), Ordering::Relaxed);
            *self.awaited_fragment.lock() = lagging;
        }
        std::future::pending().await
    }

    /// Follows the members during a term. Never returns. The first poll determines whether there is anything to wait
    /// for.
    pub(super) async fn track(&self, node: &Node, me: NodeId) {
        if !self.is_complete.load(Ordering::Relaxed) {
            let catalog = node.catalog();
            let mut pending = local_members(&catalog, me);
            while let Some(&(group, _)) = pending.keys().next() {
                *self.awaited_group.lock() = Some(catalog.sites().name_of(group));
                sleep(POLL_INTERVAL).await;
                let groups = node.views().groups().await;
                pending.retain(|(id, _), member| groups.iter().any(|info| info.site == *id && member.is_behind(info)));
            }
            self.is_complete.store(true, Ordering::Relaxed);
            *self.awaited_group.lock() = None;
        }
        std::future::pending().await
    }

    /// Ends the wait until the next term, because no group runs in minority mode.
    pub(super) fn leave_term(&self) {
        self.is_in_term.store(false, Ordering::Relaxed);
        *self.awaited_group.lock() = None;
    }
}

/// Returns the members on a node, by their group and site.
fn local_members(catalog: &Catalog, node: NodeId) -> BTreeMap<(SiteId, SiteId), PendingMember> {
    let mut members = BTreeMap::new();
    for group in catalog.sites().groups() {
        let sites = catalog.sites().storage_sites(group.id).into_iter().filter_map(|id| catalog.sites().get(&id));
        for site in sites.filter(|site| site.node() == Some(node)) {
            let member = PendingMember { name: site.name.clone(), target: None, group_available_at: Instant::now() };
            members.insert((group.id, site.id), member);
        }
    }
    members
}

impl PendingMember {
    fn is_behind(&mut self, group: &GroupInfo) -> bool {
        if group.problem.is_some() {
            return self.group_available_at.elapsed() < OUTAGE_TIMEOUT;
        }
        self.group_available_at = Instant::now();
        // The log becomes shorter if a loss of data is accepted.
        let target = group.committed.min(*self.target.get_or_insert(group.committed));
        let member = group.members.iter().find(|member| member.name == self.name);
        member.is_some_and(|member| !matches!(member.role, Role::Leader | Role::Follower) || member.applied < target)
    }
}

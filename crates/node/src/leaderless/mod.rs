//! Replication of leaderless tables. Each process has one [`Replicator`], which drives [`atoll_protocol::leaderless`].
//!
//! | module | purpose |
//! |---|---|
//! | `links` | reports the progress of local replicas to other nodes |
//! | `maintenance` | runs the maintenance of each local replica |
//! | `transfer` | transfers changes between replicas |
//! | `quorum` | read and write quorums for transactions |
//! | `rpc` | handles requests from other nodes |
//! | `report` | data for the system views |
//! | `recovery` | rebuilds replicas that have lost data |
//! | `requests` | copies request IDs to the target fragments of splits and merges |
//!
//! A *stand-in* is a site that stores a fragment's writes for an unavailable replica under a sloppy quorum (hinted
//! handoff).
//!
//! Invariant: the replicator is independent of terms. It uses the newest catalog that it has received, and works with
//! whichever nodes are reachable.

mod layout;
mod links;
mod maintenance;
mod quorum;
mod recovery;
mod report;
mod requests;
mod rpc;
mod transfer;
mod wire;

use arc_swap::ArcSwap;
use atoll_model::leaderless::{ReplicaProgress, ReplicaRole};
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, NodeId, Result, SiteId, Tag};
use atoll_ports::leaderless::LeaderlessStore;
use atoll_ports::supervisor::supervise;
use atoll_ports::transport::Transport;
use atoll_protocol::leaderless::{AllocationStatus, PeerReplica};
use layout::{Layout, LeaderlessFragment, LocalReplica};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Identifies a replica or a stand-in by fragment and site.
pub(crate) type LeaderlessReplicaId = (FragmentId, SiteId);

/// The connection to the other nodes of a cluster.
pub struct Peers {
    /// This node's ID.
    pub me: NodeId,
    /// The transport used to reach other nodes.
    pub transport: Arc<dyn Transport>,
    /// Returns the address at which a node listens.
    pub address: Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>,
}

/// Manages this process's replicas of leaderless tables and tracks the progress of remote replicas.
pub struct Replicator {
    this: Weak<Replicator>,
    store: Arc<dyn LeaderlessStore>,
    /// `None` if all sites are in this process.
    peers: Option<Peers>,
    layout: ArcSwap<Layout>,
    /// Held while the layout is replaced.
    layout_lock: Mutex<()>,
    /// The progress that other nodes have reported for their replicas. Has at most one entry per fragment and site of
    /// the layout.
    remote_progress: RwLock<HashMap<LeaderlessReplicaId, ReplicaProgress>>,
    /// Signalled when a local replica changes.
    changed: watch::Sender<()>,
    /// Signalled when another node reports progress.
    remote_changed: watch::Sender<()>,
    stop: CancellationToken,
}

impl Replicator {
    /// Creates a replicator, which is idle until a catalog contains a leaderless table.
    pub fn new(store: Arc<dyn LeaderlessStore>, peers: Option<Peers>) -> Arc<Replicator> {
        Arc::new_cyclic(|this| Replicator {
            this: this.clone(),
            store,
            peers,
            layout: ArcSwap::default(),
            layout_lock: Mutex::default(),
            remote_progress: RwLock::default(),
            changed: watch::Sender::new(()),
            remote_changed: watch::Sender::new(()),
            stop: CancellationToken::new(),
        })
    }

    /// Stops the background tasks.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Switches to `catalog` if it is newer than the current one.
    pub fn apply_catalog(&self, catalog: &Arc<Catalog>) {
        let _guard = self.layout_lock.lock();
        let previous = self.layout.load_full();
        let is_needed = previous.catalog.is_some() || catalog.has_tagged(Tag::Leaderless);
        if !is_needed || previous.catalog.as_ref().is_some_and(|current| current.version >= catalog.version) {
            return;
        }
        let layout = Arc::new(previous.for_catalog(catalog, self.peers.as_ref().map(|peers| peers.me)));
        self.layout.store(layout.clone());
        self.remote_progress
            .write()
            .retain(|(fragment, site), _| layout.fragments.contains_key(fragment) && layout.has_site(*site));
        if previous.catalog.is_none() {
            let (this, local, remote) = (self.this.clone(), self.changed.subscribe(), self.remote_changed.subscribe());
            self.spawn(supervise("leaderless maintenance".into(), move |_| {
                maintenance::run(this.clone(), local.clone(), remote.clone())
            }));
            let this = self.this.clone();
            self.spawn(supervise("leaderless expiry".into(), move |job| maintenance::expire(this.clone(), job)));
        }
        for (node, link) in layout.links.iter().filter(|(node, _)| !previous.links.contains_key(node)) {
            let (this, node, link, changed) = (self.this.clone(), *node, link.clone(), self.changed.subscribe());
            self.spawn(supervise("leaderless reports".into(), move |_| {
                links::run(this.clone(), node, link.clone(), changed.clone())
            }));
        }
        for (id, local) in previous.local_replicas.iter().filter(|(id, _)| !layout.local_replicas.contains_key(id)) {
            // Discard stand-ins explicitly. Replicas are purged with their fragment, but the catalog does not list
            // stand-ins.
            if let Some(fragment_info) = previous
                .fragments
                .get(&id.0)
                .filter(|fragment_info| fragment_info.allocation_status(id.1) == AllocationStatus::Unallocated)
                && self.local_progress(fragment_info, local).is_ok_and(|progress| progress.role == ReplicaRole::StandIn)
            {
                let (store, replica) = (self.store.clone(), fragment_info.replica(id.1));
                self.spawn(async move { maintenance::log_failure(&replica, store.discard(&replica).await) });
            }
        }
        self.changed.send_replace(());
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(work));
    }

    fn to_arc(&self) -> Arc<Replicator> {
        self.this.upgrade().expect("a replicator exists only inside an Arc, from which self is borrowed")
    }

    /// Returns the progress of a local replica.
    fn local_progress(&self, fragment_info: &LeaderlessFragment, local: &LocalReplica) -> Result<ReplicaProgress> {
        self.local_progress_with_time(fragment_info, local).map(|(progress, _)| progress)
    }

    /// Returns the progress of a local replica and the store time at which it was read.
    fn local_progress_with_time(
        &self,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
    ) -> Result<(ReplicaProgress, u64)> {
        let replica = fragment_info.replica(local.site);
        let changed = self.store.unchanged_since(&replica)?;
        let status = fragment_info.allocation_status(local.site);
        if let Some((_, cached)) = local
            .cached_progress
            .lock()
            .as_ref()
            .filter(|(cached_status, cached)| *cached_status == status && cached.1 >= changed)
        {
            return Ok(cached.clone());
        }
        let read = self.store.progress(&replica)?;
        *local.cached_progress.lock() = Some((status, read.clone()));
        Ok(read)
    }

    /// Returns the last known progress of a replica, without contacting other nodes.
    fn cached_progress(&self, layout: &Layout, id: LeaderlessReplicaId) -> Option<ReplicaProgress> {
        match layout.local(id) {
            Ok((fragment_info, local)) => self.local_progress(fragment_info, local).ok(),
            Err(_) => self.remote_progress.read().get(&id).cloned(),
        }
    }

    /// Returns the other replicas and stand-ins of a fragment, from the perspective of `site`.
    fn other_replicas(&self, layout: &Layout, fragment_info: &LeaderlessFragment, site: SiteId) -> Vec<PeerReplica> {
        let other = |other: SiteId| {
            let (status, state) =
                (fragment_info.allocation_status(other), self.cached_progress(layout, (fragment_info.id(), other)));
            let can_pull_from = layout.is_up(other) && fragment_info.replicates(other, site);
            let is_relevant = status != AllocationStatus::Unallocated
                || state.as_ref().is_some_and(|s| s.role == ReplicaRole::StandIn);
            is_relevant.then_some(PeerReplica { site: other, status, state, can_pull_from })
        };
        layout.sites().filter(|other| *other != site).filter_map(other).collect()
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.stop();
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::SiteUnavailable, message.into())
}

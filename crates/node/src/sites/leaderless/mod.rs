//! Replication of leaderless tables. Each process has one [`Replicator`], which drives [`atoll_protocol::leaderless`].
//!
//! | module | purpose |
//! |---|---|
//! | `reconfigure` | applies a new catalog, and starts the tasks |
//! | `links` | reports the progress of local replicas to other nodes |
//! | `maintenance` | runs the maintenance of each local replica |
//! | `transfer` | transfers changes between replicas |
//! | `quorum` | read and write quorums for transactions |
//! | `rpc` | handles requests from other nodes |
//! | `report` | data for the system views |
//! | `recovery` | rebuilds replicas that have lost data |
//! | `damage` | remembers the replicas with damaged files |
//! | `requests` | copies request IDs to the target fragments of splits and merges |
//!
//! A *stand-in* is a site that stores a fragment's writes for an unavailable replica under a sloppy quorum (hinted
//! handoff).
//!
//! Invariant: the replicator is independent of terms. It uses the newest catalog that it has received, and works with
//! whichever nodes are reachable.

mod damage;
mod layout;
mod links;
mod maintenance;
mod quorum;
mod reconfigure;
mod recovery;
mod report;
mod requests;
mod rpc;
mod transfer;
mod wire;

use arc_swap::ArcSwap;
use atoll_model::leaderless::{ReplicaProgress, ReplicaRole};
use atoll_model::{NodeId, Result, SiteId};
use atoll_ports::leaderless::LeaderlessStore;
use atoll_ports::task::TaskScope;
use atoll_ports::transport::Transport;
use atoll_protocol::leaderless::{AllocationStatus, PeerReplica};
use damage::DamagedReplicas;
pub(crate) use layout::LeaderlessReplicaId;
use layout::{Layout, LeaderlessFragment, LocalReplica};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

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
    damaged: DamagedReplicas,
    /// Signalled when a local replica changes.
    changed: watch::Sender<()>,
    /// Signalled when another node reports progress.
    remote_changed: watch::Sender<()>,
    stop: CancellationToken,
    /// Runs on the runtime on which the replicator was created, and ends with `stop`.
    tasks: TaskScope,
}

impl Replicator {
    /// Creates a replicator, which is idle until a catalog contains a leaderless table.
    pub fn new(store: Arc<dyn LeaderlessStore>, peers: Option<Peers>) -> Arc<Replicator> {
        let stop = CancellationToken::new();
        Arc::new_cyclic(|this| Replicator {
            this: this.clone(),
            store,
            peers,
            layout: ArcSwap::default(),
            layout_lock: Mutex::default(),
            remote_progress: RwLock::default(),
            damaged: DamagedReplicas::default(),
            changed: watch::Sender::new(()),
            remote_changed: watch::Sender::new(()),
            stop: stop.clone(),
            tasks: TaskScope::current().until(move || stop.clone().cancelled_owned()),
        })
    }

    /// Stops the background tasks.
    pub fn stop(&self) {
        self.stop.cancel();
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
            let status = fragment_info.allocation_status(other);
            let state = self.cached_progress(layout, (fragment_info.id(), other));
            let can_pull_from = layout.is_up(other) && fragment_info.replicates(other, site);
            let is_relevant = status != AllocationStatus::Unallocated
                || state.as_ref().is_some_and(|s| s.role == ReplicaRole::StandIn);
            let is_damaged = self.damaged.is_damaged_source(other);
            is_relevant.then_some(PeerReplica { site: other, status, state, can_pull_from, is_damaged })
        };
        layout.sites().filter(|other| *other != site).filter_map(other).collect()
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.stop();
    }
}

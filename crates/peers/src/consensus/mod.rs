//! The small state machine that all nodes of a cluster share, replicated with Raft (Ongaro, Ousterhout, *In Search of
//! an Understandable Consensus Algorithm*, 2014; [`openraft`]).
//!
//! It contains the cluster metadata (catalog, commit decisions, sequence positions), the coordinator's register (the
//! value that names the current coordinator and its epoch), the members and the cluster ID. Every node has a replica in
//! its own store.
//!
//! | module | purpose |
//! |---|---|
//! | `state` | the state, as a function of the commands in the log |
//! | `entry` | the log entries and commands |
//! | `log`, `replica`, `disk` | store the log and the applied state in the node's store |
//! | `end` | detects that the store has lost the end of the log |
//! | `stored` | reads or erases them before Raft starts |
//! | `network`, `message` | the messages between replicas |
//! | `runtime` | aligns Raft's timer with the other periodic jobs |
//! | `peer` | sends requests to the leader, or handles them as the leader |
//! | `terms` | the current term |
//! | `upgrade` | the release that all members run |
//! | `writes` | batches commands into log entries |
//! | `commit`, `retry` | retry a transaction's writes until their outcome is known |
//! | `members`, `invitation` | add and remove nodes |
//! | `topology` | the zones of the nodes, and the choice of voters |
//! | `regions`, `region_cache` | the regions of the nodes |
//! | `resets` | the record of damaged nodes |
//! | `leases` | the leases that the voters grant to nodes |
//! | `quorum` | confirms the leader for a read |
//! | `candidacy` | starts an election if the leader is silent |
//! | `failover` | replaces a leader whose process has exited |
//! | `resignation` | hands the leadership over before a shutdown |
//! | `registry` | exposes the coordinator's register |
//! | `maintenance` | background maintenance |
//! | `metadata_site` | exposes the cluster metadata as a `Site` |
//!
//! Invariants: an acknowledged commit is durable in the log of a majority. A rejected commit never takes effect.

mod candidacy;
mod commit;
mod disk;
mod end;
mod entry;
mod failover;
mod invitation;
mod leases;
mod log;
mod maintenance;
mod members;
mod message;
mod metadata_site;
mod network;
mod options;
mod peer;
mod quorum;
mod record;
mod region_cache;
mod regions;
mod registry;
mod replica;
mod resets;
mod resignation;
mod retry;
mod runtime;
mod state;
mod stored;
#[cfg(test)]
mod suite;
mod terms;
mod topology;
mod upgrade;
mod writes;

pub use members::{Member, check_cluster};
pub use options::Options;
pub use regions::{Suitability, record_region};
pub use registry::Registry;
pub use resets::LedgerChange;
pub use stored::{NewestValues, StoredState};
pub use terms::TermState;
pub use topology::{maintain_voters, record_zone};
pub use upgrade::{UpgradeStage, complete_upgrade};

use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::task::spawn_essential;
use atoll_ports::transport::{RpcHandler, Transport};
use atoll_protocol::reset::Ledger;
use atoll_storage::Store;
use bytes::Bytes;
use disk::Disk;
use entry::{Command, InitialState, Raft};
use futures::future::BoxFuture;
use leases::Leases;
use log::Log;
use message::{ConsensusRequest, LeaderReply, LeaderRequest};
use network::Network;
use openraft::BasicNode;
use openraft::error::RaftError;
use parking_lot::{Mutex, RwLock};
use peer::{Peer, stopped, unavailable};
use replica::Replica;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use writes::WriteQueue;

/// Default timeout for a request to the cluster.
const CLUSTER_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// This node's Raft replica of the cluster state.
pub struct Consensus {
    me: NodeId,
    peer: Peer,
    log: Log,
    disk: Disk,
    writes: WriteQueue,
    leases: Arc<Leases>,
    members: watch::Receiver<Vec<Member>>,
    /// The channel for an invitation from a cluster, while this node is waiting for one.
    invitation: Mutex<Option<oneshot::Sender<Vec<String>>>>,
    /// The decoded ledger of resets, and the applied index at which it was read.
    resets: Mutex<(u64, Arc<Ledger>)>,
    regions: RwLock<region_cache::RegionCache>,
    primary_region: Mutex<Option<String>>,
}

impl Consensus {
    /// Opens this node's replica from its store. If the node belongs to a cluster, it participates immediately.
    /// Otherwise, call [`Consensus::create_cluster`] or [`Consensus::join`] next. The replica must be registered as the
    /// handler of [`atoll_ports::transport::Service::Consensus`].
    ///
    /// # Errors
    /// Returns `InvalidParameterValue` if the timeouts are inconsistent, and `DataCorrupted`, `NotSupported` or `Io` if
    /// the store cannot be read.
    #[inline(never)]
    pub fn open(
        options: Options,
        store: Arc<Store>,
        transport: Arc<dyn Transport>,
    ) -> BoxFuture<'static, Result<Arc<Consensus>>> {
        // With an `async fn`, Raft's tasks would be compiled in the calling crate, which is less optimized.
        Box::pin(Self::start_replica(options, store, transport))
    }

    async fn start_replica(
        options: Options,
        store: Arc<Store>,
        transport: Arc<dyn Transport>,
    ) -> Result<Arc<Consensus>> {
        let config = options.config()?;
        let disk = Disk::new(store);
        let log = Log::open(disk.clone())?;
        let last_entry_at_start = log.last();
        let replica = Replica::open(disk.clone(), log.arrivals.clone(), log.stored.clone())?;
        let network = Network { transport: transport.clone(), retry_delay: options.heartbeat };
        let node_id = u64::from(options.me.0);
        let raft = Raft::new(node_id, config, network, log.clone(), replica.clone()).await.map_err(|e| stopped(&e))?;
        let is_initialized = raft.is_initialized().await.map_err(|e| stopped(&e))?;
        let is_participating = Arc::new(AtomicBool::new(is_initialized));
        let members = maintenance::watch_member_roles(&raft);
        let peer = Peer {
            tasks: peer::while_running(&raft),
            node_id,
            address: options.address.into(),
            raft,
            replica,
            transport,
            is_participating,
            lags: Arc::default(),
            is_removed: Arc::default(),
            is_resigning: Arc::default(),
            leader_heard_at: Arc::new(Mutex::new(Instant::now())),
            leader_lease: options.election.1,
            is_candidate: Arc::new(AtomicBool::new(true)),
            last_entry_at_start,
            changing_voters: Arc::default(),
        };
        peer.tasks.spawn(candidacy::run(peer.clone(), options.election.0));
        peer.tasks.spawn(failover::run(peer.clone()));
        peer.tasks.spawn(log.recorded_end.clone().keep_flushing());
        let leases = Leases::start(options.me, peer.clone(), log.clone());
        spawn_essential(maintenance::run(peer.clone(), log.clone()));
        let writes = WriteQueue::start(peer.clone());
        Ok(Arc::new(Consensus {
            me: options.me,
            peer,
            log,
            disk,
            writes,
            leases,
            members,
            invitation: Mutex::default(),
            resets: Mutex::default(),
            regions: RwLock::default(),
            primary_region: Mutex::default(),
        }))
    }

    /// Returns the cluster that this node belongs to, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.peer.replica.read(|state| state.head.cluster)
    }

    /// Creates a cluster with this node as its first member and `values` as its initial metadata. Retry the call if it
    /// was interrupted.
    ///
    /// # Errors
    /// Returns `NotInPrerequisiteState` if the node already belongs to a cluster, and `ProgramLimit` if the values do
    /// not fit in one log entry. May also return `SiteUnavailable` or `Io`.
    pub async fn create_cluster(&self, cluster: ClusterId, values: Vec<(Vec<u8>, Vec<u8>)>) -> Result<()> {
        if let Some(current_cluster) = self.cluster() {
            return Err(Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("this node already belongs to cluster {current_cluster}"),
            ));
        }
        let values = values.into_iter().map(|(key, value)| (key, value.into())).collect();
        let command = Command::CreateCluster(Arc::new(InitialState { cluster, values }));
        entry::check_size(command.size())?;
        if self.peer.is_blank() {
            self.peer.is_participating.store(true, Ordering::Release);
            let initial_members = BTreeMap::from([(self.peer.node_id, BasicNode::new(&*self.peer.address))]);
            self.peer.raft.initialize(initial_members).await.map_err(|error| match error {
                RaftError::Fatal(fatal) => stopped(&fatal),
                RaftError::APIError(error) => Error::internal(format!("could not create the cluster: {error}")),
            })?;
        }
        self.writes.write(command).await?;
        self.wait_until(|| self.cluster().is_some()).await
    }

    /// Joins the cluster of any of the `seeds`, and waits without a timeout until this node is admitted. A member whose
    /// address has changed must call this again.
    ///
    /// # Errors
    /// Returns `DuplicateObject` if another live node has the same ID, and `NotInPrerequisiteState` if this node
    /// belongs to another cluster.
    pub async fn join(&self, seeds: &[String]) -> Result<ClusterId> {
        let cluster = self.peer.join(seeds).await?;
        self.wait_until(|| self.cluster().is_some()).await?;
        Ok(cluster)
    }

    /// Waits until one of the nodes at `addresses` reports its cluster ID.
    ///
    /// # Errors
    /// Returns `AdminShutdown` if this replica is closed, and `Io` if it has failed.
    pub async fn cluster_of(&self, addresses: &[String]) -> Result<ClusterId> {
        self.peer.cluster_of(addresses).await
    }

    /// Removes a member. If the member is running, it is notified that it is no longer a voter. The data at its sites
    /// is not checked.
    ///
    /// # Errors
    /// Returns `ObjectInUse` if the node is the last voter. Returns `SiteUnavailable` on timeout, in which case the
    /// removal may still take effect.
    pub async fn remove(&self, node: NodeId) -> Result<()> {
        self.peer.call_leader(&LeaderRequest::Remove(u64::from(node.0)), CLUSTER_REQUEST_TIMEOUT).await.map(|_| ())
    }

    /// Returns true if an error has stopped this node's replica. Only a restart resumes it.
    pub fn has_failed(&self) -> bool {
        self.peer.check_running().is_err_and(|error| error.kind() != ErrorKind::AdminShutdown)
    }

    /// Returns a watch that becomes true when peers report that this node has been removed.
    pub fn is_removed(&self) -> watch::Receiver<bool> {
        self.peer.is_removed.subscribe()
    }

    /// Returns all members, ordered by ID.
    pub fn members(&self) -> Vec<Member> {
        self.peer.members()
    }

    /// Returns the address of a member.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.peer.address_of(u64::from(node.0))
    }

    /// Returns the zone that a member has recorded, if any.
    pub fn zone(&self, node: NodeId) -> Option<String> {
        String::from_utf8(self.value(&state::zone_key(node))?).ok()
    }

    /// Returns the remaining time of this node's lease. For that long, the applied state that the caller reads *after*
    /// this call lacks no entry for which [`Consensus::revoke_leases`] has returned.
    pub fn remaining_lease(&self) -> Duration {
        self.leases.remaining()
    }

    /// Waits until this node has a lease.
    pub async fn wait_for_lease(&self) {
        self.leases.wait_until_valid().await;
    }

    /// Waits until `node`, or every node, has no lease that it obtained without an entry that this node has applied.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if too few voters respond, after which the call can be retried.
    pub async fn revoke_leases(&self, node: Option<NodeId>) -> Result<()> {
        self.leases.revoke(node).await
    }

    /// Polls a node until its process has very probably exited. Safety must not depend on the result.
    pub async fn wait_until_stopped(&self, node: NodeId) {
        self.leases.wait_until_stopped(node).await;
    }

    /// Returns a watch of the members and their roles, without replication lag.
    pub fn watch_members(&self) -> watch::Receiver<Vec<Member>> {
        self.members.clone()
    }

    /// Waits until this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the cluster does not respond.
    pub async fn wait_until_caught_up(&self) -> Result<()> {
        let LeaderReply::Index(read_index) =
            self.peer.call_leader(&LeaderRequest::ReadIndex, CLUSTER_REQUEST_TIMEOUT).await?
        else {
            return Err(Error::internal("the leader did not return a read index"));
        };
        let mut index = self.peer.replica.index();
        let applied = timeout(CLUSTER_REQUEST_TIMEOUT, index.wait_for(|index| *index >= read_index)).await;
        applied.map(|_| ()).map_err(|_| unavailable("this node is not receiving committed log entries"))
    }

    /// Generates a random ID that distinguishes the commits of one incarnation from those of all others, including
    /// earlier ones of this node.
    pub fn generate_incarnation_id() -> u64 {
        // Low IDs are the epochs of coordinators.
        rand::random::<u64>() | (1 << 63)
    }

    /// Prevents all further commits of `incarnation_id` in `epoch`. The fence is in effect when this returns, unless
    /// the epoch has ended.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on timeout, in which case the fence may still take effect.
    pub async fn fence(&self, epoch: u64, incarnation_id: u64) -> Result<()> {
        self.writes.write(Command::Fence { epoch, incarnation_id }).await?;
        self.wait_until_caught_up().await
    }

    /// Returns a metadata value from this node's applied state, which may be behind the cluster's.
    pub fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.peer.replica.read(|state| state.values.get(key).map(|value| value.to_vec()))
    }

    /// Returns the index of the last log entry that this node has applied.
    pub fn applied_index(&self) -> u64 {
        *self.peer.replica.index().borrow()
    }

    /// Hands the Raft leadership to another node, if that is faster than a failover. Call [`Consensus::close`] next.
    pub async fn resign(&self) {
        resignation::resign(&self.peer).await;
    }

    /// Tries to give up the Raft leadership, if this node has it. The replica keeps running.
    pub(crate) async fn step_down(&self) {
        resignation::step_down(&self.peer).await;
    }

    /// Sets whether this node starts an election when it has not heard from a leader. A node that waits for its disk
    /// would be a slow leader.
    pub(crate) fn set_candidacy(&self, is_candidate: bool) {
        self.peer.is_candidate.store(is_candidate, Ordering::Relaxed);
    }

    /// Shuts this replica down. Commits in progress end with an unknown outcome.
    pub async fn close(&self) {
        if let Err(error) = self.peer.raft.shutdown().await {
            tracing::warn!(%error, "could not shut down the cluster state replica cleanly");
        }
    }

    /// Waits until `condition` holds, rechecking it whenever an entry is applied.
    async fn wait_until(&self, condition: impl Fn() -> bool) -> Result<()> {
        let mut index = self.peer.replica.index();
        let applied = async { while !condition() && index.changed().await.is_ok() {} };
        timeout(CLUSTER_REQUEST_TIMEOUT, applied)
            .await
            .map_err(|_| unavailable("this node is not receiving committed log entries"))
    }
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consensus")
            .field("node", &self.peer.node_id)
            .field("cluster", &self.cluster())
            .finish_non_exhaustive()
    }
}

#[dyn_async]
impl RpcHandler for Consensus {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let Peer { raft, node_id, .. } = &self.peer;
        let request = wire::decode(&request)?;
        let is_raft_rpc =
            matches!(request, ConsensusRequest::Append(_) | ConsensusRequest::Vote(_) | ConsensusRequest::Install(_));
        if is_raft_rpc && u64::from(from.0) == *node_id {
            // This node sent the request to another member, whose address it has since taken over. Reject the request,
            // so that this node's vote does not count twice.
            return Err(unavailable("a message for another node was delivered to its sender"));
        }
        if is_raft_rpc && self.peer.is_blank() {
            return Err(unavailable("this node has not joined the cluster"));
        }
        if is_raft_rpc && self.disk.is_full() {
            return Err(unavailable("the disk of this node is full"));
        }
        match request {
            ConsensusRequest::Append(rpc) => {
                *self.peer.leader_heard_at.lock() = Instant::now();
                wire::encode(&raft.append_entries(rpc).await.map_err(peer::fatal_error)?)
            }
            ConsensusRequest::Vote(rpc) if candidacy::is_poll(&rpc) => candidacy::answer_poll(&self.peer).await,
            ConsensusRequest::Vote(rpc) => wire::encode(&raft.vote(rpc).await.map_err(peer::fatal_error)?),
            ConsensusRequest::Install(rpc) => {
                let installed: message::InstallResponse = match raft.install_snapshot(rpc).await {
                    Ok(installed) => Ok(installed),
                    Err(error) => Err(peer::mismatch(error)?),
                };
                wire::encode(&installed)
            }
            ConsensusRequest::ToLeader(request) => {
                let result = timeout(peer::LEADER_REQUEST_TIMEOUT, self.peer.handle_as_leader(request)).await;
                wire::encode(&result.unwrap_or_else(|_| Err(unavailable("the leader cannot reach a majority")))?)
            }
            ConsensusRequest::TakeOver => wire::encode(&resignation::take_over(&self.peer, from.0.into()).await),
            ConsensusRequest::Identify => wire::encode(node_id),
            ConsensusRequest::Invite(members) => wire::encode(&self.accept_invitation(members)?),
            ConsensusRequest::Cluster => wire::encode(&self.cluster()),
            ConsensusRequest::MayBeFenced { epoch, incarnation_id } => {
                wire::encode(&self.may_have_applied_fence(epoch, incarnation_id))
            }
            ConsensusRequest::Lease { voter, request } => wire::encode(&self.leases.handle(from, voter, request)),
        }
    }
}

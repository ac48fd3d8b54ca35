//! The small state machine that all nodes of a cluster agree on, replicated by Raft (Ongaro, Ousterhout, *In Search of an Understandable
//! Consensus Algorithm*, 2014; [`openraft`]).
//!
//! It holds the coordinator's own values (catalog, decisions, positions of sequences), the coordinator's register, the members, and the
//! cluster's id. Every node has a replica, in its own store.
//!
//! | module | what it does |
//! |---|---|
//! | `state` | the state, as a function of the commands in the log |
//! | `entry` | what stands in the log |
//! | `log`, `replica`, `disk` | the log, and the state that was applied, in the node's store |
//! | `stored` | reads or erases them before Raft runs |
//! | `network`, `message` | what replicas say to each other |
//! | `peer` | asks the leader, or answers as the leader |
//! | `writes` | commands on their way to the log, many to an entry |
//! | `commit` | a transaction's writes, until their fate is known |
//! | `members`, `invitation` | joining and leaving |
//! | `upkeep` | what a replica sees to by itself |
//! | `home` | the coordinator's own values as a [`Site`] |
//!
//! Invariant: a commit that was acknowledged is in the log of a majority, durably; and what was refused never takes effect.

mod commit;
mod disk;
mod entry;
mod home;
mod invitation;
mod log;
mod members;
mod message;
mod network;
mod peer;
mod record;
mod replica;
mod state;
mod stored;
#[cfg(test)]
mod suite;
mod upkeep;
mod writes;

pub use members::{Member, check_cluster};
pub use stored::StoredState;

use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::site::Site;
use atoll_ports::transport::{Answerer, Transport};
use atoll_protocol::election::holder::{Proposal, Register};
use atoll_protocol::election::nomination::Position;
use atoll_storage::Store;
use bytes::Bytes;
use disk::Disk;
use entry::{Command, Founding, Raft};
use log::Log;
use message::{Question, Reply, Request};
use network::Network;
use openraft::{BasicNode, Config, SnapshotPolicy};
use parking_lot::Mutex;
use peer::{Peer, stopped, unavailable};
use replica::Replica;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use writes::Writes;

/// How long it is waited for an answer of the cluster, where nothing else is said.
const PATIENCE: Duration = Duration::from_secs(30);

/// How a replica behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub me: NodeId,
    /// Where the others reach it.
    pub address: String,
    /// How often the leader shows that it is there.
    pub heartbeat: Duration,
    /// The shortest and the longest time after which a node stands for election, which draws one of them. It counts from the end of the last leader's
    /// lease, which lasts for the longest of these times from its last sign.
    pub election: (Duration, Duration),
    /// After how many entries a snapshot takes the place of the log.
    pub snapshot_every: u64,
}

impl Options {
    /// The usual times, for a local network.
    pub fn new(me: NodeId, address: impl Into<String>) -> Options {
        Options {
            me,
            address: address.into(),
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(200), Duration::from_millis(400)),
            snapshot_every: 5000,
        }
    }

    fn config(&self) -> Result<Arc<Config>> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let config = Config {
            cluster_name: "atoll".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            install_snapshot_timeout: millis(Duration::from_secs(10)),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            replication_lag_threshold: self.snapshot_every,
            max_in_snapshot_log_to_keep: self.snapshot_every / 5,
            ..Config::default()
        };
        let valid = config.validate().map_err(|e| Error::new(ErrorKind::InvalidParameterValue, e.to_string()))?;
        Ok(Arc::new(valid))
    }
}

/// This node's replica, and its part in the consensus of all.
pub struct Consensus {
    peer: Peer,
    log: Log,
    disk: Disk,
    writes: Writes,
    members: watch::Receiver<Vec<Member>>,
    /// Whom to tell when a cluster wants this node, while that is waited for.
    invitation: Mutex<Option<oneshot::Sender<Vec<String>>>>,
}

impl Consensus {
    /// Opens this node's replica from what its store has. It takes part at once if it belongs to a cluster; otherwise [`Consensus::found`] or
    /// [`Consensus::join`] come next. The node's [`atoll_ports::transport::Service::Consensus`] has to be answered by it.
    ///
    /// # Errors
    /// `InvalidParameterValue` for times that do not fit each other; `DataCorrupted`, `NotSupported`, `Io`: the store cannot be read.
    pub async fn open(options: Options, store: Arc<Store>, transport: Arc<dyn Transport>) -> Result<Arc<Consensus>> {
        let config = options.config()?;
        let disk = Disk::of(store);
        let log = Log::open(disk.clone())?;
        let replica = Replica::open(disk.clone(), log.arrivals.clone(), log.stored.clone())?;
        let network = Network { transport: transport.clone(), pause: options.heartbeat };
        let me = u64::from(options.me.0);
        let raft = Raft::new(me, config, network, log.clone(), replica.clone()).await.map_err(|e| stopped(&e))?;
        let is_initialized = raft.is_initialized().await.map_err(|e| stopped(&e))?;
        let takes_part = Arc::new(AtomicBool::new(is_initialized));
        let members = upkeep::follow_members(&raft);
        let (address, lags, is_removed) = (options.address.into(), Arc::default(), Arc::default());
        let peer = Peer { me, address, raft, replica, transport, takes_part, lags, is_removed };
        tokio::spawn(upkeep::run(peer.clone(), log.clone()));
        let writes = Writes::begin(peer.clone());
        Ok(Arc::new(Consensus { peer, log, disk, writes, members, invitation: Mutex::default() }))
    }

    /// The cluster that this node belongs to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.peer.replica.read(|state| state.head.cluster)
    }

    /// Makes this node the first of a cluster, which begins with these values. To be repeated if it was interrupted.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`: it belongs to one; `ProgramLimit`: the values are too large for one entry of the log; `SiteUnavailable`, `Io`.
    pub async fn found(&self, cluster: ClusterId, values: Vec<(Vec<u8>, Vec<u8>)>) -> Result<()> {
        if let Some(own) = self.cluster() {
            return Err(Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("this node belongs to cluster {own} already"),
            ));
        }
        let values = values.into_iter().map(|(key, value)| (key, value.into())).collect();
        let command = Command::Found(Arc::new(Founding { cluster, values }));
        commit::check_size(command.size())?;
        if self.peer.is_blank() {
            self.peer.takes_part.store(true, Ordering::Release);
            let this = BTreeMap::from([(self.peer.me, BasicNode::new(&*self.peer.address))]);
            self.peer.raft.initialize(this).await.map_err(|e| Error::internal(format!("founding a cluster: {e}")))?;
        }
        self.writes.write(command).await?;
        self.until(|| self.cluster().is_some()).await
    }

    /// Makes this node a member of the cluster that any of these nodes belongs to, and waits until its vote counts, for as long as that takes.
    /// A member whose address has changed calls it again.
    ///
    /// # Errors
    /// With the reason, if the cluster refuses it: `DuplicateObject` if another node of the same id is alive, `NotInPrerequisiteState` if this one
    /// belongs to another cluster.
    pub async fn join(&self, seeds: &[String]) -> Result<ClusterId> {
        let cluster = self.peer.join(seeds).await?;
        self.until(|| self.cluster().is_some()).await?;
        Ok(cluster)
    }

    /// The cluster of the nodes at these addresses, as soon as one of them says so. `None`: they are of a version that does not say it.
    ///
    /// # Errors
    /// `AdminShutdown`: this replica is closed; `Io`: it has stopped.
    pub async fn cluster_of(&self, addresses: &[String]) -> Result<Option<ClusterId>> {
        self.peer.cluster_of(addresses).await
    }

    /// Removes a member. If it is up, it learns that its vote does not count any more. What is at its sites is not looked at.
    ///
    /// # Errors
    /// `ObjectInUse`: it is the last one that votes; `SiteUnavailable`: it was not done in time, and may still be.
    pub async fn remove(&self, node: NodeId) -> Result<()> {
        self.peer.ask_leader(&Request::Remove(u64::from(node.0)), PATIENCE).await.map(|_| ())
    }

    /// Whether the others have said that this node is no member any more.
    pub fn is_removed(&self) -> watch::Receiver<bool> {
        self.peer.is_removed.subscribe()
    }

    /// All members, by their ids.
    pub fn members(&self) -> Vec<Member> {
        self.peer.members()
    }

    /// Where a member listens.
    pub fn address(&self, node: NodeId) -> Option<String> {
        // Asked for each conversation with it.
        let metrics = self.peer.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_node(&u64::from(node.0)).map(|at| at.addr.clone())
    }

    /// The members and who leads, and each change of that; without how far they are behind.
    pub fn changes(&self) -> watch::Receiver<Vec<Member>> {
        self.members.clone()
    }

    /// Waits until this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// `SiteUnavailable`: the cluster does not answer.
    pub async fn caught_up(&self) -> Result<()> {
        let Reply::Index(upto) = self.peer.ask_leader(&Request::ReadIndex, PATIENCE).await? else {
            return Err(Error::internal("the leader has not said how far the log is"));
        };
        let mut index = self.peer.replica.index();
        let applied = timeout(PATIENCE, index.wait_for(|index| *index >= upto)).await;
        applied.map(|_| ()).map_err(|_| unavailable("this node does not receive what the others have decided"))
    }

    /// The values that all nodes agree on, for those that run transactions in an epoch. As soon as another epoch has begun, nothing is read or written in
    /// this one's name; nor is anything written under a run's number that was [fenced](Consensus::fence).
    pub fn home(self: &Arc<Self>, epoch: u64, run: u64) -> Arc<dyn Site> {
        home::site(self.clone(), epoch, run)
    }

    /// A number that tells the commits of one run of transactions from those of all others, of this node as well.
    pub fn draw_run() -> u64 {
        rand::random()
    }

    /// Has no commit of a run take effect in an epoch from now on. That holds when this returns, unless the epoch is over.
    ///
    /// # Errors
    /// `SiteUnavailable`: it was not done in time, and may still be.
    pub async fn fence(&self, epoch: u64, run: u64) -> Result<()> {
        self.writes.write(Command::Fence { epoch, run }).await?;
        self.caught_up().await
    }

    /// One of the coordinator's own values, as far as this node has applied them.
    pub fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.peer.replica.read(|state| state.values.get(key).map(|value| value.to_vec()))
    }

    /// The index of the last log entry that this node has applied.
    pub fn applied_index(&self) -> u64 {
        *self.peer.replica.index().borrow()
    }

    /// Stops this replica in order. Commits that are still under way end with their fate unknown.
    pub async fn close(&self) {
        if let Err(error) = self.peer.raft.shutdown().await {
            tracing::warn!(%error, "the replica of the cluster's state did not stop in order");
        }
    }

    /// Waits for something to hold that the next entries bring.
    async fn until(&self, holds: impl Fn() -> bool) -> Result<()> {
        let mut index = self.peer.replica.index();
        let applied = async { while !holds() && index.changed().await.is_ok() {} };
        timeout(PATIENCE, applied)
            .await
            .map_err(|_| unavailable("this node does not receive what the others have decided"))
    }
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consensus")
            .field("node", &self.peer.me)
            .field("cluster", &self.cluster())
            .finish_non_exhaustive()
    }
}

#[dyn_async]
impl Answerer for Consensus {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        let Peer { raft, me, .. } = &self.peer;
        let question = wire::decode(&question)?;
        let is_of_raft = matches!(question, Question::Append(_) | Question::Vote(_) | Question::Install(_));
        if is_of_raft && u64::from(from.0) == *me {
            // This node has taken over another member's address. Its vote must not count twice.
            return Err(unavailable("a message for another node has reached its sender"));
        }
        if is_of_raft && self.peer.is_blank() {
            return Err(unavailable("this node has not joined it"));
        }
        if is_of_raft && self.disk.is_full() {
            return Err(unavailable("the disk of this node is full"));
        }
        match question {
            Question::Append(rpc) => wire::encode(&raft.append_entries(rpc).await.map_err(peer::broken)?),
            Question::Vote(rpc) => wire::encode(&raft.vote(rpc).await.map_err(peer::broken)?),
            Question::Install(rpc) => {
                let installed: message::Installed = match raft.install_snapshot(rpc).await {
                    Ok(installed) => Ok(installed),
                    Err(error) => Err(peer::mismatch(error)?),
                };
                wire::encode(&installed)
            }
            Question::Lead(request) => {
                let led = timeout(peer::PATIENCE, self.peer.lead(request)).await;
                wire::encode(&led.unwrap_or_else(|_| Err(unavailable("the leader does not reach a majority")))?)
            }
            Question::Name => wire::encode(me),
            Question::Invite(members) => wire::encode(&self.hear(members)?),
            Question::Cluster => wire::encode(&self.cluster()),
        }
    }
}

#[dyn_async]
impl Registry for Consensus {
    async fn propose(&self, proposal: Proposal) -> Result<()> {
        self.writes.write(Command::Propose(proposal)).await
    }

    fn register(&self) -> watch::Receiver<Option<Register>> {
        self.peer.replica.register()
    }

    fn register_age(&self) -> Duration {
        self.peer.replica.register_age()
    }

    fn position(&self) -> Position {
        let last = self.log.last();
        last.map_or_else(Position::default, |last| Position { epoch: last.leader_id.term, index: last.index })
    }

    fn voters(&self) -> Vec<NodeId> {
        self.members().into_iter().filter(|member| member.voter).map(|member| member.node).collect()
    }
}

/// The coordinator's register, as whoever drives its election sees it.
#[dyn_async]
pub trait Registry: Send + Sync {
    /// Has the register changed, if it is as the proposal expects. Whether it was is seen in [`Registry::register`] alone: returning says only that
    /// the request was passed on.
    ///
    /// # Errors
    /// `SiteUnavailable`: no majority was reached in time. The proposal may still take effect.
    async fn propose(&self, proposal: Proposal) -> Result<()>;

    /// The register as this node has applied it, and each change of it. Values may be skipped, the last one never is.
    fn register(&self) -> watch::Receiver<Option<Register>>;

    /// For how long, at least, this node has had the last change of the register, committed or not.
    fn register_age(&self) -> Duration {
        Duration::ZERO
    }

    /// How far this node's log is.
    fn position(&self) -> Position;

    /// The nodes whose votes count.
    fn voters(&self) -> Vec<NodeId>;
}

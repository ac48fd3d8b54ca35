//! The driver of [`atoll_protocol::marks`]: stores this node's high-water mark and compares marks with its peers.
//!
//! A high-water mark records how far a node's store has advanced. A store that is behind the mark that its peers have
//! recorded was erased or restored from a backup. Marks are exchanged outside Raft, because a node must verify that its
//! store is current before it votes. For the same reason, this exchange finds the peers that run too old a release.
//!
//! Invariant: this node's mark is durable before it is sent to any peer.
//!
//! - Nodes relay each other's marks, so a node that was down also receives them. The last mark of a clean shutdown is
//!   recorded even if no majority remains.
//! - A node publishes a new generation of its mark only after the Raft leader has admitted it. A copy of a running
//!   node's directory is therefore rejected without disturbing the original.
//! - A conflict between forked histories is not stored. It is derived from them, so it is detected again at every start
//!   until the operator has emptied the directories of one side.

mod errors;
mod state;

pub use atoll_protocol::marks::{Phase, StoreStatus};
pub use state::{FormerCluster, Roster};

use crate::activity::WriteActivity;
use crate::consensus::{Consensus, Member, StoredState, UpgradeStage};
use crate::membership::IncarnationRecord;
use crate::records::Records;
use crate::timestamps;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, NodeId, Result};
use atoll_ports::join::join_all;
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_ports::transport::{RpcError, RpcHandler, Service, Transport};
use atoll_storage::Store;
use bytes::Bytes;
use parking_lot::Mutex;
use state::{COMPARISON_TTL, Record, Report, State};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Interval at which the mark advances. Restoring a store to a state that is less than this much older may go
/// undetected.
pub const MARK_INTERVAL: Duration = Duration::from_secs(2);

/// Time for which a node without peers waits to be contacted by a cluster that has it as a member.
pub const CONTACT_WAIT: Duration = Duration::from_secs(1);

/// Interval between two rounds of mark comparisons.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// Time after a comparison or a request for which a running node does not call that peer, unless it has a new mark.
/// Together with [`ROUND_INTERVAL`], it must be well below [`CONTACT_WAIT`].
const RECENT_CONTACT: Duration = Duration::from_millis(300);

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a comparison that delays a request or a shutdown.
const SHORT_TIMEOUT: Duration = Duration::from_millis(700);

/// The name of the record in the store.
const RECORD: &str = "marks";

/// Returns the cluster node to which a store belongs, if any.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn owner_of(store: &Arc<Store>) -> Result<Option<NodeId>> {
    Ok(Records::open(store)?.read::<Record>(RECORD)?.map(|record| record.table.node()))
}

/// This node's high-water marks. It must be registered as the handler of [`Service::HighWaterMarks`].
pub struct HighWaterMarks {
    store: Arc<Store>,
    records: Records,
    transport: Arc<dyn Transport>,
    /// Addresses to call in addition to the members, until the node's incarnation has started.
    seeds: Vec<String>,
    state: Mutex<State>,
    /// The members according to Raft, once it runs.
    members: OnceLock<watch::Receiver<Vec<Member>>>,
    /// Signals changes of the state.
    changed: watch::Sender<()>,
    writing: tokio::sync::Mutex<()>,
    /// Held while a request waits for a comparison, so that a burst of requests causes one call.
    comparing: tokio::sync::Mutex<()>,
}

impl HighWaterMarks {
    /// Reads the marks from a store.
    ///
    /// # Errors
    /// Returns `NotInPrerequisiteState` if the store belongs to another node. Also fails if the store cannot be read.
    pub fn open(
        me: NodeId,
        store: &Arc<Store>,
        stored: &StoredState,
        stage: UpgradeStage,
        transport: Arc<dyn Transport>,
        seeds: Vec<String>,
    ) -> Result<Arc<HighWaterMarks>> {
        let records = Records::open(store)?.periodic();
        let state = Mutex::new(State::new(me, records.read(RECORD)?, stored, stage)?);
        Ok(Arc::new(HighWaterMarks {
            store: store.clone(),
            records,
            transport,
            seeds,
            state,
            members: OnceLock::new(),
            changed: watch::Sender::default(),
            writing: tokio::sync::Mutex::default(),
            comparing: tokio::sync::Mutex::default(),
        }))
    }

    /// Compares marks with all peers once, and then keeps doing so in the background until it is dropped.
    ///
    /// # Errors
    /// See [`HighWaterMarks::wait_for_refusal`].
    pub async fn start(self: &Arc<Self>) -> Result<()> {
        let (is_alone, generation) = self
            .with_state(|state| (state.cluster.is_some() && state.peers().is_empty(), state.record.table.generation()));
        if is_alone {
            // The store may be a backup from before the other nodes joined.
            sleep(CONTACT_WAIT).await;
        }
        self.compare_all(false, RPC_TIMEOUT).await;
        self.with_state(|state| state.record.table.abandon_join_if_superseded(generation));
        spawn_essential(run(Arc::downgrade(self)));
        self.check_refusal()
    }

    /// Replaces the stage that the store had when it was opened.
    pub fn set_upgrade_stage(&self, stage: UpgradeStage) {
        self.state.lock().stage = stage;
    }

    /// Calls all peers, to check that this node may run beside those that respond.
    ///
    /// # Errors
    /// See [`HighWaterMarks::wait_for_refusal`].
    pub async fn check_releases(&self) -> Result<()> {
        self.compare_all(false, RPC_TIMEOUT).await;
        self.check_refusal()
    }

    fn check_refusal(&self) -> Result<()> {
        self.state.lock().refusal.clone().map_or(Ok(()), Err)
    }

    /// Returns the cluster that this node belongs to or is joining.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.lock().cluster
    }

    /// Returns the last known members of the cluster.
    pub fn roster(&self) -> Roster {
        self.state.lock().roster.clone()
    }

    /// Returns the phase of this node's store.
    pub fn phase(&self) -> Phase {
        self.state.lock().record.table.phase()
    }

    /// True if the cluster has recorded a later state of this node's store.
    pub fn is_stale(&self) -> bool {
        self.state.lock().record.table.is_stale()
    }

    /// Returns the voters that prevent a verdict on whether this node's store is current: those whose stores are stale
    /// or empty, and those that have not responded.
    pub fn missing_voters(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        self.state.lock().missing_voters()
    }

    /// True if marks were compared with this peer recently.
    pub fn is_in_contact(&self, peer: NodeId) -> bool {
        self.state.lock().compared_at.get(&peer).is_some_and(|compared_at| compared_at.elapsed() < COMPARISON_TTL)
    }

    /// Returns the verdict on whether this node's store is current or stale, if there is one yet.
    pub fn verdict(&self) -> Option<StoreStatus> {
        self.state.lock().verdict
    }

    /// Waits for the verdict.
    pub async fn wait_for_verdict(&self) -> StoreStatus {
        self.wait_for(|state| state.verdict).await
    }

    /// Returns the cluster that contacted this node as one of its members while the node had no cluster.
    pub fn contacting_cluster(&self) -> Option<FormerCluster> {
        self.state.lock().contacting_cluster.clone()
    }

    /// Waits until a cluster contacts this node as one of its members. Call this only on a node without a cluster.
    pub async fn wait_for_cluster_contact(&self) -> FormerCluster {
        self.wait_for(|state| state.contacting_cluster.clone()).await
    }

    /// Waits until this node must stop serving, and returns the reason.
    pub async fn wait_for_conflict(&self) -> Error {
        self.wait_for(|state| state.conflict.clone()).await
    }

    /// Waits until this node finds during its start that its cluster runs too old a release, and returns the error.
    pub async fn wait_for_refusal(&self) -> Error {
        self.wait_for(|state| state.refusal.clone()).await
    }

    /// Returns the cluster that this node has started to rejoin.
    pub fn rejoining_cluster(&self) -> Option<FormerCluster> {
        self.state.lock().record.rejoining.clone()
    }

    /// Records that this node is creating a cluster.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn begin_cluster_creation(&self, cluster: ClusterId) -> Result<()> {
        self.update(|record| record.is_founder = true).await?;
        self.state.lock().cluster = Some(cluster);
        Ok(())
    }

    /// Records that this node is joining a cluster without any consensus state.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn begin_joining(&self, cluster: ClusterId) -> Result<()> {
        self.update(|record| record.table.begin_joining()).await?;
        self.state.lock().cluster = Some(cluster);
        Ok(())
    }

    /// Discards the state in a stale store that other nodes rely on: the Raft state and the timestamp server's limit
    /// (the stored upper bound of its clock). Rows are retained. `cluster` is the cluster to rejoin, or `None` for the
    /// store's own.
    pub async fn begin_rejoining(&self, cluster: Option<FormerCluster>) -> Result<()> {
        let former = cluster.or_else(|| self.state.lock().former_cluster());
        let former = former.ok_or_else(|| Error::internal("a node without a cluster cannot rejoin one"))?;
        // In this order, a crash at any point leaves a store that is either still stale or has a record of the cluster
        // to rejoin.
        self.update(|record| record.rejoining = Some(former.clone())).await?;
        timestamps::retire(&self.records).await?;
        StoredState::erase(&self.store).await?;
        self.state.lock().roster = Roster::default();
        self.begin_joining(former.id).await
    }

    /// Uses Raft's member list from now on.
    pub fn follow_membership(&self, consensus: &Consensus) {
        self.members.get_or_init(|| consensus.watch_members());
    }

    /// Starts this node's incarnation once it is a member, and sends the new mark to its peers. `index` is the last
    /// entry of the cluster's log that the node has applied.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn begin_incarnation(&self, cluster: ClusterId, index: u64) -> Result<IncarnationRecord> {
        self.state.lock().cluster = Some(cluster);
        if self.phase() == Phase::Joining {
            // Get the number of the previous store's last incarnation from the peers.
            self.compare_all(false, RPC_TIMEOUT).await;
        }
        let last_incarnation = self.state.lock().record.table.last_incarnation();
        let incarnation = IncarnationRecord::begin(&self.store, last_incarnation).await?;
        let id = rand::random();
        let begin = |record: &mut Record| {
            if record.table.phase() == Phase::Joining {
                record.table.mark_joined(index);
            }
            record.table.begin_incarnation(incarnation.number, id);
            record.rejoining = None;
        };
        self.update(begin).await?;
        self.state.lock().is_running = true;
        self.compare_all(true, SHORT_TIMEOUT).await;
        Ok(incarnation)
    }

    /// Records that this store has discarded data on which the catalog may rely. The incarnation must have begun.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn begin_rebuilding(&self) -> Result<()> {
        self.update(|record| record.table.begin_rebuilding()).await
    }

    /// Records that the catalog relies on no stale replica in this store.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn mark_rebuilt(&self) -> Result<()> {
        self.update(|record| record.table.mark_rebuilt()).await
    }

    /// Records the final mark of a clean shutdown and sends it to the peers.
    pub async fn stop(&self) {
        self.advance(true).await;
        self.state.lock().is_running = false;
        self.compare_all(true, SHORT_TIMEOUT).await;
    }

    /// Checks that a member may send requests. After a network partition, this compares marks before the first request
    /// is served, so that two sides with diverged histories cannot overwrite each other.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the marks could not be compared, or the conflict if there is one.
    pub async fn admit(&self, peer: NodeId) -> Result<()> {
        if self.is_admitted(peer)? {
            return Ok(());
        }
        let compare = async {
            let _one_at_a_time = self.comparing.lock().await;
            let address = self.state.lock().peers().remove(&peer);
            if let Some(address) = address.filter(|_| !self.is_in_contact(peer)) {
                self.compare(Some(peer), &address, false, SHORT_TIMEOUT).await;
            }
        };
        // The state shows whether the comparison succeeded.
        let _ = timeout(SHORT_TIMEOUT, compare).await;
        if self.is_admitted(peer)? { Ok(()) } else { Err(errors::not_compared(peer)) }
    }

    fn is_admitted(&self, peer: NodeId) -> Result<bool> {
        let is_member_with_marks = {
            let mut state = self.state.lock();
            state.requested_at.insert(peer, Instant::now());
            state.conflict.clone().map_or(Ok(()), Err)?;
            if state.outdated.contains(&peer) {
                return Err(errors::outdated_peer(peer));
            }
            state.roster.addresses.contains_key(&peer) && state.record.table.histories().contains_key(&peer)
        };
        Ok(!is_member_with_marks || self.is_in_contact(peer))
    }

    async fn wait_for<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        let mut changes = self.changed.subscribe();
        loop {
            if let Some(value) = check(&self.state.lock()) {
                return value;
            }
            // The sender is a field of `self`, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    /// Refreshes the member list and then applies `change` to the state.
    fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let roster = self.members.get().map(|members| Roster::of(&members.borrow()));
        let mut state = self.state.lock();
        if let Some(roster) = roster.filter(|roster| !roster.addresses.is_empty()) {
            state.roster = roster;
        }
        let result = change(&mut state);
        self.changed.send_replace(());
        result
    }

    /// Applies a change to the stored record first, and then to the in-memory record that reports are built from.
    async fn update(&self, change: impl Fn(&mut Record)) -> Result<()> {
        let _one_at_a_time = self.writing.lock().await;
        let mut record = {
            let mut state = self.state.lock();
            state.is_dirty = false;
            state.record.clone()
        };
        change(&mut record);
        let written = self.records.write(RECORD, &record).await;
        let mut state = self.state.lock();
        state.is_dirty |= written.is_err();
        written.map(|()| change(&mut state.record))
    }

    /// Advances this node's mark if it is running and `has_written`, and stores the marks received from its peers.
    async fn advance(&self, has_written: bool) {
        let (should_tick, is_dirty) =
            self.with_state(|state| (has_written && state.is_running && state.conflict.is_none(), state.is_dirty));
        let written = match (should_tick, is_dirty) {
            (true, _) => self.update(|record| record.table.tick()).await,
            (false, true) => self.update(|_| {}).await,
            (false, false) => Ok(()),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "could not store the high-water marks");
        }
    }

    async fn compare_all(&self, flush: bool, time_limit: Duration) {
        self.compare_since(Instant::now(), flush, time_limit).await;
    }

    /// Calls the peers that have not been in contact after `since`.
    async fn compare_since(&self, since: Instant, flush: bool, time_limit: Duration) {
        let targets: Vec<(Option<NodeId>, String)> = self.with_state(|state| {
            let mut peers: Vec<_> = state.peers().into_iter().filter(|(peer, _)| state.is_monitored(*peer)).collect();
            let needs_seeds = !state.is_running;
            let seeds =
                self.seeds.iter().filter(|seed| needs_seeds && peers.iter().all(|(_, address)| address != *seed));
            let seeds: Vec<_> = seeds.map(|seed| (None, seed.clone())).collect();
            let last_contact = |(peer, _): &(NodeId, String)| state.compared_at.get(peer).copied();
            peers.sort_by_key(last_contact);
            // Call one more peer than is due. A node that restarts with an empty store and is about to create a new
            // cluster is then contacted promptly by its old cluster. Such a node sends no requests.
            let due = peers.partition_point(|peer| last_contact(peer) <= Some(since));
            let is_settled = state.is_running && state.verdict.is_some() && !flush;
            let is_silent = |peer: &(NodeId, String)| {
                let heard_at = last_contact(peer).max(state.requested_at.get(&peer.0).copied());
                heard_at.is_none_or(|at| at.elapsed() >= RECENT_CONTACT)
            };
            let further = peers.split_off(due).into_iter().find(|peer| !is_settled || is_silent(peer));
            peers.extend(further);
            peers.into_iter().map(|(peer, address)| (Some(peer), address)).chain(seeds).collect()
        });
        join_all(targets.iter().map(|(peer, address)| self.compare(*peer, address, flush, time_limit))).await;
        self.with_state(State::decide);
    }

    async fn compare(&self, peer: Option<NodeId>, address: &str, flush: bool, time_limit: Duration) {
        let exchange = async {
            let (mut report, is_running) = self.with_state(|state| (state.report(peer, flush), state.is_running));
            // A node that starts or stops exchanges all marks.
            if let Some(peer) = peer.filter(|_| is_running && !flush) {
                report.abridge(peer);
            }
            let request = report.encode().map_err(RpcError::Unreachable)?;
            let response = self.transport.call(address, Service::HighWaterMarks, request, time_limit).await?;
            Report::decode(&response).map_err(RpcError::NoResponse)
        };
        match exchange.await {
            Ok(report) => self.with_state(|state| state.receive(report)),
            Err(RpcError::Outdated(error)) => self.with_state(|state| state.reject_outdated(peer, error)),
            // The peer is called again in the next round.
            Err(_) => {}
        }
    }
}

/// Advances the mark every [`MARK_INTERVAL`], unless the store is idle. In between, it retries the peers that have not
/// received the new mark.
async fn run(marks: Weak<HighWaterMarks>) {
    let mut advanced_at = Instant::now();
    let mut activity = WriteActivity::default();
    loop {
        ticks::pause(ROUND_INTERVAL).await;
        let Some(marks) = marks.upgrade() else { return };
        if advanced_at.elapsed() >= MARK_INTERVAL {
            let advance = marks.advance(activity.check(&marks.store));
            // A large commit can delay the write for longer than a comparison lasts.
            let keep_comparing = async {
                loop {
                    sleep(MARK_INTERVAL).await;
                    marks.compare_all(false, RPC_TIMEOUT).await;
                }
            };
            tokio::select! {
                biased;
                () = advance => {}
                never = keep_comparing => never,
            }
            advanced_at = Instant::now();
        }
        marks.compare_since(advanced_at, false, RPC_TIMEOUT).await;
    }
}

#[dyn_async]
impl RpcHandler for HighWaterMarks {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let report = Report::decode(&request)?;
        let Report { flush, is_abridged, .. } = report;
        self.with_state(|state| state.receive(report));
        if flush {
            self.update(|_| {}).await?;
        }
        let mut response = self.with_state(|state| state.report(None, false));
        if is_abridged {
            response.abridge(from);
        }
        response.encode()
    }
}

//! A term: a period during which a set of nodes runs transactions on the same sites. One of them at a time is the
//! cluster coordinator.
//!
//! Every node coordinates its own transactions. State that a standalone server keeps in memory must be shared among the
//! nodes of a term, with as few messages as possible:
//!
//! - Membership: the coordinator maintains the *view*, the list of current members (`cluster_coordinator`,
//!   [`atoll_protocol::view`]).
//! - Table locks and the catalog lock: each node caches them until another node requests them (`locks`,
//!   [`atoll_protocol::locks`]).
//! - The current catalog: the node that changed it notifies all others, and releases its locks once they acknowledge.
//! - Snapshots: embedded data is read at a timestamp (`timestamps`). For a read that includes an external database,
//!   each node reports whether any of its commits was partially applied meanwhile (`coordinator/reads.rs`).
//! - Acknowledged but unapplied commits: all nodes are notified of such a commit before it is acknowledged to the
//!   client ([`Term::unapplied_version`]).
//! - Sequence positions, backfills and dropped fragments: the coordinator manages them, and other nodes send it
//!   requests.
//!
//! A failed node is fenced at the sites and in the replicated metadata, and the coordinator recovers its unfinished
//! transactions. If the coordinator fails, another member takes over and the term continues. A new term, which is much
//! like a restart, begins if the new coordinator is not a member.
//!
//! Invariant: a node serves requests only while its lease is valid ([`Term::confirm_lease`]), and its locks are not
//! reassigned before the lease has expired.

mod coordinator_role;
mod lease;
mod links;
mod lock_cache;
mod locks;
pub(crate) mod member;
mod reads;
pub(crate) mod record;
pub(crate) mod routing;
mod starvation;
mod timestamps;
mod view;
pub(crate) mod wire;

pub use links::{ElectedCoordinator, Links};
pub(crate) use locks::{ClusterLock, ClusterLockGuard};
pub(crate) use reads::{RemoteReader, RemoteWatch};
pub(crate) use starvation::Starvation;
pub(crate) use timestamps::TimestampHold;
pub(crate) use view::View;
pub(crate) use wire::{NodeRequest, ReadInstruction, Resource, term_ended};

use crate::audit::{self, Audit, Membership};
use crate::metadata::persist::Purge;
use atoll_model::{CommitTime, NodeId, ParticipantId, Result};
use atoll_ports::cluster::Release;
use atoll_ports::join::join_all;
use atoll_ports::transport::RpcHandler;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use coordinator_role::CoordinatorRole;
use lease::{Lease, RETRY_DELAY};
use lock_cache::ClusterLocks;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::MemberMessage;

/// Timeout for a request that only reads in-memory state.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time that a leaving node waits for the other members to acknowledge its departure.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time within which the other members normally remove a node that has dropped out of the term.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct TimestampState {
    /// The time from which commits have timestamps.
    since: OnceLock<CommitTime>,
    /// The highest value that the service has given to this node.
    highest: AtomicU64,
    /// The time at which this node first saw each member, by incarnation number.
    join_times: Mutex<BTreeMap<u32, u64>>,
    /// The timestamps of the [`TimestampHold`]s. The service issues each only once.
    held: Mutex<BTreeSet<CommitTime>>,
}

/// A node's membership in a term.
pub(crate) struct Term {
    links: Arc<dyn Links>,
    me: Incarnation,
    /// The time from which this node has served in the term.
    opened_at: OnceLock<Instant>,
    lease: Lease,
    view: watch::Sender<View>,
    is_leaving: AtomicBool,
    pub(crate) role: CoordinatorRole,
    /// Held while this node, as the coordinator, allocates an incarnation number.
    pub(crate) number_lock: tokio::sync::Mutex<()>,
    /// The handler of the requests that this node sends to itself as the coordinator.
    local_handler: OnceLock<Weak<dyn RpcHandler>>,
    locks: ClusterLocks,
    unapplied: Mutex<UnappliedCommitTracker>,
    timestamps: TimestampState,
    term_ended: watch::Sender<bool>,
}

/// Tracks the participants at which a read may miss acknowledged commits unless it consults all nodes first.
#[derive(Default)]
struct UnappliedCommitTracker {
    /// Version counter, incremented by each event that may leave commits unapplied.
    version: u64,
    /// Version of the last node failure, which affects all participants.
    last_failure: u64,
    last_failure_at: Option<Instant>,
    by_participant: HashMap<ParticipantId, u64>,
    /// For each participant, the last version that all nodes have confirmed as applied.
    confirmed: HashMap<ParticipantId, u64>,
}

impl UnappliedCommitTracker {
    fn outstanding_version(&self, participant: ParticipantId) -> Option<u64> {
        let last =
            self.by_participant.get(&participant).map_or(self.last_failure, |version| self.last_failure.max(*version));
        (last > self.confirmed.get(&participant).copied().unwrap_or(0)).then_some(last)
    }
}

impl Term {
    fn new(links: Arc<dyn Links>, me: Incarnation, coordinator_epoch: u64, locks: ClusterLocks) -> Term {
        Term {
            lease: Lease::new(links.clone()),
            links,
            me,
            opened_at: OnceLock::new(),
            view: watch::Sender::new(View { members: vec![me], leaving: vec![], last_number: 0 }),
            is_leaving: AtomicBool::new(false),
            role: CoordinatorRole::new(coordinator_epoch),
            number_lock: tokio::sync::Mutex::default(),
            local_handler: OnceLock::new(),
            locks,
            unapplied: Mutex::default(),
            timestamps: Default::default(),
            term_ended: watch::Sender::new(false),
        }
    }

    /// Returns this node's current incarnation.
    pub(crate) fn me(&self) -> Incarnation {
        self.me
    }

    /// Returns the time for which this node has served in the term.
    pub(crate) fn serving_time(&self) -> Duration {
        self.opened_at.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// See [`Links::all_nodes_run`]. The result can become true during the term, and on other nodes first.
    pub(crate) fn all_nodes_run(&self, release: Release) -> bool {
        self.links.all_nodes_run(release)
    }

    /// Returns true while this node is the active coordinator.
    pub(crate) fn is_coordinator(&self) -> bool {
        self.role.epoch().is_some()
    }

    /// Returns the latest known coordinator, which may not be active yet.
    pub(crate) fn coordinator_node(&self) -> NodeId {
        self.links.coordinator_node()
    }

    fn local_handler(&self) -> Result<Arc<dyn RpcHandler>> {
        self.local_handler.get().and_then(Weak::upgrade).ok_or_else(term_ended)
    }

    pub(crate) fn links(&self) -> &dyn Links {
        &*self.links
    }

    /// Ends this node's membership in the term.
    pub(crate) fn end(&self) {
        self.lease.surrender();
        self.term_ended.send_replace(true);
        self.role.end();
    }

    /// Announces that this node is about to shut down, so that it is given no new work.
    pub(crate) fn mark_leaving(&self) {
        if !self.is_leaving.swap(true, Ordering::SeqCst) {
            self.view.send_modify(|view| view.leaving.push(self.me));
            self.locks.send(MemberMessage::Leaving);
        }
    }

    /// Leaves the term cleanly. Call it when this node has no work in progress.
    pub(crate) async fn leave(&self) {
        self.lease.surrender();
        self.locks.send(MemberMessage::Leave);
        // The coordinator closes the stream once all members have acknowledged the departure.
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, self.ended()).await;
    }

    /// Removes a node from the term because this node, as the coordinator, has removed it from the cluster.
    pub(crate) fn expel(&self, node: NodeId) {
        self.locks.send(MemberMessage::Expel(node));
    }

    pub(crate) fn has_ended(&self) -> bool {
        *self.term_ended.borrow()
    }

    /// Resolves when this node is no longer a member of the term.
    pub(crate) async fn ended(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.term_ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }

    /// Checks that this node's lease is valid now.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the lease has expired or the term has ended.
    pub(crate) fn check_lease(&self) -> Result<()> {
        if self.has_lease() { Ok(()) } else { Err(term_ended()) }
    }

    /// Checks that this node has been a member until now, and waits for a renewal if its lease has expired. Call it
    /// after a read, whose result may otherwise be stale.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the node is no longer a member.
    pub(crate) async fn confirm_lease(&self) -> Result<()> {
        while !self.has_lease() {
            if !Box::pin(self.lease.wait_for_renewal()).await {
                return Err(term_ended());
            }
        }
        Ok(())
    }

    fn has_lease(&self) -> bool {
        let Some(audit) = self.audit() else { return self.lease.is_valid() };
        let member = self.membership();
        let was_superseded = audit.is_superseded(member);
        drop(audit);
        let is_valid = self.lease.is_valid();
        if is_valid {
            audit::report(|audit| audit.record_lease(member, was_superseded));
        }
        is_valid
    }

    /// Returns the audit if it is enabled. It ignores a node in minority mode, which grants itself leases and locks.
    pub(crate) fn audit(&self) -> Option<MutexGuard<'static, Audit>> {
        audit::lock().filter(|_| self.uses_timestamps())
    }

    fn membership(&self) -> Membership {
        Membership { me: self.me, term: self.links.epoch(), coordinator: self.role.epoch() }
    }

    /// Returns the mode in which this node holds a cluster-wide lock, whether in use or only cached.
    pub(crate) fn held_mode(&self, resource: Resource) -> Option<Mode> {
        self.locks.held_mode(resource)
    }

    pub(crate) fn starvation(&self) -> Arc<Starvation> {
        self.lease.starvation.clone()
    }

    /// Returns the expiry of this node's lease.
    pub(crate) fn lease_expiry(&self) -> Instant {
        self.lease.expiry()
    }

    pub(crate) fn watch_view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Resolves when the view satisfies `condition`.
    pub(crate) async fn wait_for_view(&self, condition: impl FnMut(&View) -> bool) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.watch_view().wait_for(condition).await;
    }

    /// Returns the other current members of the term.
    pub(crate) fn other_members(&self) -> Vec<Incarnation> {
        self.view.borrow().members.iter().copied().filter(|member| *member != self.me).collect()
    }

    /// Returns true if a node has left the term since `instant`. That node can no longer be asked whether its commits
    /// were partially applied.
    pub(crate) fn has_member_left_since(&self, instant: Instant) -> bool {
        self.unapplied.lock().last_failure_at.is_some_and(|last| last >= instant)
    }

    pub(crate) fn includes(&self, member: Incarnation) -> bool {
        self.view.borrow().members.contains(&member)
    }

    /// Sends a request to a node and returns its response.
    ///
    /// # Errors
    /// The remote error, or a transport error.
    pub(crate) async fn call<T: DeserializeOwned>(&self, node: NodeId, request: &NodeRequest) -> Result<T> {
        self.call_with_timeout(node, request, RPC_TIMEOUT).await
    }

    /// Like [`Term::call`], with the given timeout.
    pub(crate) async fn call_with_timeout<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &NodeRequest,
        timeout: Duration,
    ) -> Result<T> {
        let epoch = self.links.epoch();
        let response = self.links.call(node, wire::encode_request(epoch, request)?, timeout).await?;
        wire::decode(epoch, &response)
    }

    /// Sends a request to all other members, and waits until each has acknowledged it or left the term.
    pub(crate) async fn broadcast(&self, request: &NodeRequest) {
        self.multicast::<()>(self.other_members(), request).await;
    }

    /// Like [`Term::broadcast`], for some of the members. Returns the responses of those that have not left.
    pub(crate) async fn multicast<T: DeserializeOwned + Send>(
        &self,
        members: Vec<Incarnation>,
        request: &NodeRequest,
    ) -> Vec<T> {
        let calls = join_all(members.into_iter().map(|member| self.call_while_member::<T>(member, request)));
        let responses = calls.await;
        if self.has_ended() {
            // The members that missed the request make up for it when they remove this node.
            let _ = tokio::time::timeout(REMOVAL_TIMEOUT, self.links.wait_until_superseded()).await;
        }
        responses.into_iter().flatten().collect()
    }

    /// Repeats a request until the member responds. Returns `None` if either node leaves the term first.
    async fn call_while_member<T: DeserializeOwned>(&self, member: Incarnation, request: &NodeRequest) -> Option<T> {
        while self.includes(member) && !self.has_ended() {
            match self.call::<T>(member.node, request).await {
                Ok(response) => return Some(response),
                Err(error) => {
                    tracing::debug!(node = %member.node, %error, "a node has not acknowledged a broadcast yet")
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Records that commits may be unapplied at the given participants, or at all of them if `None`. Reads at those
    /// participants then consult every node first.
    pub(crate) fn mark_unapplied(&self, participants: Option<&[ParticipantId]>) {
        let mut tracker = self.unapplied.lock();
        tracker.version += 1;
        let version = tracker.version;
        match participants {
            None => (tracker.last_failure, tracker.last_failure_at) = (version, Some(Instant::now())),
            Some(participants) => tracker.by_participant.extend(participants.iter().map(|p| (*p, version))),
        }
    }

    /// Returns the version of the last event that may have left other nodes' acknowledged commits unapplied at
    /// `participant`, or 0 if none is outstanding. Pass it to [`Term::mark_applied`].
    pub(crate) fn unapplied_version(&self, participant: ParticipantId) -> u64 {
        self.unapplied.lock().outstanding_version(participant).unwrap_or(0)
    }

    /// Records that all nodes have confirmed that `participant` has no unapplied commits, as of `version`.
    pub(crate) fn mark_applied(&self, participant: ParticipantId, version: u64) {
        let mut tracker = self.unapplied.lock();
        let confirmed = tracker.confirmed.entry(participant).or_default();
        *confirmed = version.max(*confirmed);
    }

    /// Notifies all other members of purged replicas.
    pub(crate) async fn broadcast_purged(&self, purged: &[Purge]) {
        self.broadcast(&NodeRequest::Purged(purged.to_vec())).await;
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Term").field("epoch", &self.links.epoch()).field("me", &self.me).finish_non_exhaustive()
    }
}

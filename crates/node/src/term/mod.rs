//! A term: the period during which one node is the cluster coordinator, and a set of nodes runs transactions on the
//! same sites.
//!
//! Every node coordinates its own transactions. State that a standalone server keeps in memory must be shared among the
//! nodes of a term, with as few messages as possible:
//!
//! - Membership: the coordinator maintains the *view*, the list of current members (`cluster_coordinator`,
//!   [`atoll_protocol::view`]).
//! - Table locks and the catalog lock: each node caches them until another node requests them (`locks`,
//!   [`atoll_protocol::locks`]).
//! - The current catalog: the node that changed it notifies all others, and releases its locks once they acknowledge.
//! - Reads across participants: each node reports whether any of its own commits was applied at only some of the
//!   participants during the read (`coordinator/reads.rs`).
//! - Acknowledged but unapplied commits: all nodes are notified of such a commit before it is acknowledged to the
//!   client ([`Term::unapplied_version`]).
//! - Sequence positions, backfills and dropped fragments: the coordinator manages them, and other nodes send it
//!   requests.
//!
//! A failed node is fenced at the sites and in the replicated metadata, and the coordinator recovers its unfinished
//! transactions. If the coordinator fails, a new term starts, much like a restart.
//!
//! Invariant: a node serves requests only while its lease is valid ([`Term::check_lease`]), and its locks are not
//! reassigned before the lease has expired.

mod locks;
mod member;
mod reads;
pub(crate) mod wire;

pub(crate) use locks::{ClusterLock, ClusterLockGuard};
pub(crate) use reads::{RemoteReader, RemoteWatch};
pub(crate) use wire::{NodeRequest, ReadInstruction, Resource};

use crate::persist::Purge;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, ParticipantId, Result, Timestamp};
use atoll_ports::transport::RpcStream;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use bytes::Bytes;
use futures::future::join_all;
use locks::ClusterLocks;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Timeout for a request that only reads in-memory state.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Time within which a node is certain to detect the failure of the coordinator.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before retrying a request to an unresponsive node.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Communication between the nodes of a term, and fencing of failed nodes. The server implements it when it wires up a
/// node.
#[dyn_async]
pub trait Links: Send + Sync {
    /// Returns this node's ID.
    fn me(&self) -> NodeId;

    /// Returns the coordinator of the term.
    fn coordinator_node(&self) -> NodeId;

    /// Returns the term's number, which increases from term to term.
    fn epoch(&self) -> u64;

    /// Sends a request to the [`crate::Node`] on another node and returns its response.
    ///
    /// # Errors
    /// The remote error, or a transport error.
    async fn call(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes>;

    /// Opens a stream to the [`crate::Node`] on another node.
    ///
    /// # Errors
    /// A transport error.
    async fn open_stream(&self, node: NodeId, request: Bytes) -> Result<RpcStream>;

    /// Returns the remaining time during which no other node can become the coordinator. Meaningful only on the
    /// coordinator.
    fn remaining_lease(&self) -> Duration;

    /// Returns the remaining time during which nodes may still be active in earlier terms. Meaningful only on the
    /// coordinator.
    fn remaining_grace(&self) -> Duration;

    /// Resolves when a later term has started and no node is active in this term any more.
    async fn wait_until_superseded(&self);

    /// Waits until this node has applied all earlier commits to the replicated metadata.
    ///
    /// # Errors
    /// `SiteUnavailable` if it cannot catch up.
    async fn wait_until_caught_up(&self) -> Result<()>;

    /// Returns the writer ID under which this node commits to the replicated metadata.
    fn writer_id(&self) -> u64;

    /// Returns a timestamp that is unique in the cluster and greater than every timestamp generated before this call.
    ///
    /// # Errors
    /// `SiteUnavailable` if no timestamp is available now.
    async fn timestamp(&self) -> Result<Timestamp>;

    /// Makes the replicated metadata reject further commits from `writer`.
    ///
    /// # Errors
    /// `SiteUnavailable`, after which the call can be retried.
    async fn fence(&self, writer: u64) -> Result<()>;

    /// Makes this node's sites reject all incarnations numbered up to `up_to`, except those in `incarnations`.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the term has ended.
    async fn admit_only(&self, incarnations: &[Incarnation], up_to: u32) -> Result<()>;

    /// Adds the spare node at `address` (`host:port`) to the cluster, and waits until it has a site.
    ///
    /// # Errors
    /// - `DuplicateObject` if a node with its ID already exists.
    /// - `NotInPrerequisiteState` if the node is not waiting to join.
    /// - `SiteUnavailable` if it is unreachable or takes too long.
    async fn add_node(&self, address: &str) -> Result<()>;

    /// Permanently removes a drained node from the cluster.
    ///
    /// # Errors
    /// `ObjectInUse` if it is the last node, or `SiteUnavailable`, after which the call can be retried.
    async fn remove_node(&self, node: NodeId) -> Result<()>;
}

/// A node's membership in a term.
pub(crate) struct Term {
    links: Arc<dyn Links>,
    me: Incarnation,
    started_at: Instant,
    /// Expiry of this node's lease, in microseconds since `started_at`.
    lease_expiry: AtomicU64,
    view: Mutex<Vec<Incarnation>>,
    locks: ClusterLocks,
    unapplied: Mutex<UnappliedCommitTracker>,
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
    fn new(links: Arc<dyn Links>, me: Incarnation, locks: ClusterLocks) -> Term {
        Term {
            links,
            me,
            started_at: Instant::now(),
            lease_expiry: AtomicU64::new(0),
            view: Mutex::new(vec![me]),
            locks,
            unapplied: Mutex::default(),
            term_ended: watch::Sender::new(false),
        }
    }

    /// Returns this node's current incarnation.
    pub(crate) fn me(&self) -> Incarnation {
        self.me
    }

    pub(crate) fn is_coordinator(&self) -> bool {
        self.links.coordinator_node() == self.me.node
    }

    pub(crate) fn links(&self) -> &dyn Links {
        &*self.links
    }

    /// Ends this node's membership in the term.
    pub(crate) fn end(&self) {
        self.term_ended.send_replace(true);
    }

    fn has_ended(&self) -> bool {
        *self.term_ended.borrow()
    }

    /// Resolves when this node is no longer a member of the term.
    pub(crate) async fn ended(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.term_ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Extends this node's lease to `lease` after the time `since`.
    fn extend_lease(&self, since: u64, lease: Duration) {
        let lease = u64::try_from(lease.as_micros()).unwrap_or(u64::MAX);
        self.lease_expiry.fetch_max(since.saturating_add(lease), Ordering::Relaxed);
    }

    /// Checks that this node's lease is still valid. Call it after a read: if the lease has expired, the result may be
    /// stale.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the lease has expired or the term has ended.
    pub(crate) fn check_lease(&self) -> Result<()> {
        if self.has_ended() {
            return Err(term_ended());
        }
        let now = self.now();
        if now < self.lease_expiry.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.is_coordinator() {
            self.extend_lease(now, self.links.remaining_lease());
        }
        if now < self.lease_expiry.load(Ordering::Relaxed) { Ok(()) } else { Err(term_ended()) }
    }

    /// Returns the mode in which this node holds a cluster-wide lock, whether in use or only cached.
    pub(crate) fn held_mode(&self, resource: Resource) -> Option<Mode> {
        self.locks.held_mode(resource)
    }

    /// Returns the expiry of this node's lease, or `None` if it is the coordinator.
    pub(crate) fn follower_lease_expiry(&self) -> Option<Instant> {
        (!self.is_coordinator())
            .then(|| self.started_at + Duration::from_micros(self.lease_expiry.load(Ordering::Relaxed)))
    }

    /// Returns the other current members of the term.
    pub(crate) fn other_members(&self) -> Vec<Incarnation> {
        self.view.lock().iter().copied().filter(|member| *member != self.me).collect()
    }

    /// Returns true if a node has left the term since `instant`. That node can no longer be asked whether its commits
    /// were partially applied.
    pub(crate) fn has_member_left_since(&self, instant: Instant) -> bool {
        self.unapplied.lock().last_failure_at.is_some_and(|last| last >= instant)
    }

    pub(crate) fn includes(&self, member: Incarnation) -> bool {
        self.view.lock().contains(&member)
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

    /// Sends a request to the coordinator and returns its response.
    ///
    /// # Errors
    /// As for [`Term::call`], or `CoordinatorChanged` if the coordinator has failed and the term has ended.
    pub(crate) async fn call_coordinator<T: DeserializeOwned>(&self, request: &NodeRequest) -> Result<T> {
        match self.call_with_timeout(self.links.coordinator_node(), request, Duration::from_secs(30)).await {
            Err(error) if matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::CannotConnectNow) => {
                // The error may be about a site rather than the coordinator, so wait to see whether the term ends.
                let ended = tokio::time::timeout(LEASE_TIMEOUT, self.ended()).await;
                Err(if ended.is_ok() { term_ended() } else { error })
            }
            response => response,
        }
    }

    /// Sends a request to all other members, and waits until each has acknowledged it or left the term.
    pub(crate) async fn broadcast(&self, request: &NodeRequest) {
        let notify = async |member: Incarnation| {
            while self.includes(member) && !self.has_ended() {
                match self.call::<()>(member.node, request).await {
                    Ok(()) => return,
                    // A node of an earlier version has no listeners.
                    Err(error)
                        if matches!((request, error.kind()), (NodeRequest::Notify(..), ErrorKind::NotSupported)) =>
                    {
                        return;
                    }
                    Err(error) => {
                        tracing::debug!(node = %member.node, %error, "a node has not acknowledged a broadcast yet")
                    }
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        join_all(self.other_members().into_iter().map(notify)).await;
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

/// Returns the error for a node that is no longer a member of its term, and may neither read nor write.
pub(crate) fn term_ended() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "this node has lost contact with the cluster coordinator")
        .hint("Retry the transaction.")
}

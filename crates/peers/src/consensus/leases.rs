//! The driver of [`atoll_protocol::lease`]: renews this node's lease, grants those of other nodes, and revokes them.
//!
//! Invariant: a request carries an applied index, and goes to the voters as of exactly that index.

use super::entry::Membership;
use super::log::Log;
use super::message::{ConsensusRequest, LEASE_VERSION, LeaderReply, LeaderRequest, LeaseRequest};
use super::peer::{LEADER_REQUEST_TIMEOUT, Peer, unavailable};
use super::state::State;
use crate::wire;
use atoll_model::{NodeId, Result};
use atoll_ports::ticks;
use atoll_ports::transport::Service;
use atoll_protocol::Time;
use atoll_protocol::lease::{self, Grantor};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The durations of the protocol.
struct Timing {
    lease: Duration,
    renewal_interval: Duration,
    /// Delay after which a renewal that has not succeeded is repeated, with all voters.
    retry_delay: Duration,
    /// How long a majority must not have heard from a node that refuses connections before it counts as stopped.
    stopped_silence: Duration,
}

const NEAR: Timing = Timing {
    lease: lease::DURATION,
    renewal_interval: Duration::from_millis(150),
    retry_delay: Duration::from_millis(60),
    stopped_silence: Duration::from_millis(300),
};

const DISTANT: Timing = Timing {
    lease: lease::LONG_DURATION,
    renewal_interval: Duration::from_millis(450),
    retry_delay: Duration::from_millis(300),
    stopped_silence: Duration::from_secs(1),
};

/// Interval between checks of whether a node has stopped.
const STOPPED_CHECK_INTERVAL: Duration = Duration::from_millis(30);

/// This node's part in the lease protocol.
pub(super) struct Leases {
    me: NodeId,
    peer: Peer,
    log: Log,
    started_at: Instant,
    grantor: Mutex<Grantor>,
    /// The expiry of this node's lease.
    expiry: watch::Sender<Instant>,
    /// The index of the last applied membership change, and the time at which it was first observed.
    observed_change: Mutex<(u64, Instant)>,
}

/// The responses of a quorum of the voters.
struct QuorumResponse {
    voters: BTreeSet<u64>,
    /// The shortest time since a grant that any of them reported.
    silence: Duration,
}

impl Leases {
    /// Starts granting and renewing leases as soon as the node has a cluster, until the replica stops.
    pub(super) fn start(me: NodeId, peer: Peer, log: Log) -> Arc<Leases> {
        let now = Instant::now();
        let leases = Arc::new(Leases {
            me,
            peer,
            log,
            started_at: now,
            grantor: Mutex::new(Grantor::new(Time::default())),
            expiry: watch::Sender::new(now),
            observed_change: Mutex::new((0, now)),
        });
        let this = leases.clone();
        leases.peer.tasks.spawn(async move {
            this.peer.wait_for_cluster().await;
            this.catch_up().await;
            this.keep_renewing().await;
        });
        leases
    }

    fn timing(&self) -> &'static Timing {
        if self.peer.replica.read(State::is_distant) { &DISTANT } else { &NEAR }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.expiry.borrow().saturating_duration_since(Instant::now())
    }

    pub(super) async fn wait_until_valid(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.expiry.subscribe().wait_for(|expiry| Instant::now() < *expiry).await;
    }

    /// Waits until no lease remains that was obtained without an entry that this node has applied.
    pub(super) async fn revoke(&self, node: Option<NodeId>) -> Result<()> {
        let (index, membership) = self.peer.replica.applied_membership();
        // Read this after the index, so that no lease with a lower index is longer.
        let duration = self.timing().lease;
        let changed_at = self.voters_changed_at();
        let response = self.call_quorum(&membership, None, LeaseRequest::Revoke { node, index }).await;
        let response = response.ok_or_else(|| unavailable("too few voters responded to the revocation of a lease"))?;
        sleep(lease::revocation_delay(duration, response.silence, changed_at.elapsed())).await;
        Ok(())
    }

    /// Returns true if the node refuses connections and has stopped renewing its lease. A refusal alone may come from a
    /// firewall between the two nodes.
    pub(super) async fn has_stopped(&self, node: NodeId) -> bool {
        if !self.peer.refuses_connections(u64::from(node.0)).await {
            return false;
        }
        let (_, membership) = self.peer.replica.applied_membership();
        // Index 0 revokes nothing.
        let response = self.call_quorum(&membership, None, LeaseRequest::Revoke { node: Some(node), index: 0 }).await;
        response.is_some_and(|response| response.silence >= self.timing().stopped_silence)
    }

    pub(super) async fn wait_until_stopped(&self, node: NodeId) {
        while !self.has_stopped(node).await {
            sleep(STOPPED_CHECK_INTERVAL).await;
        }
    }

    /// Handles a request that is addressed to `voter`. Returns the time since the last grant, or `None` to reject it.
    pub(super) fn handle(&self, from: NodeId, voter: u64, request: LeaseRequest) -> Option<Duration> {
        if voter != self.peer.node_id {
            // This node has taken over another member's address, and must not count twice.
            return None;
        }
        let voters_index = self.log.membership_index().max(self.peer.membership_index());
        let mut grantor = self.grantor.lock();
        let now = Time::default() + self.started_at.elapsed();
        match request {
            LeaseRequest::Renew { applied } => {
                grantor.grant(now, from, applied, voters_index).then_some(Duration::ZERO)
            }
            LeaseRequest::Revoke { node, index } => Some(grantor.revoke(now, node, index)),
        }
    }

    /// Learns the commit index, which covers the revocations that an earlier process of this node has received.
    async fn catch_up(&self) {
        loop {
            match self.peer.call_leader(&LeaderRequest::ReadIndex, LEADER_REQUEST_TIMEOUT).await {
                Ok(LeaderReply::Index(index)) => return self.grantor.lock().mark_caught_up(index),
                _ => sleep(NEAR.retry_delay).await,
            }
        }
    }

    /// Renews the lease with the voters that granted it last. Attempts overlap, so that an unresponsive voter delays
    /// nothing. Each times out after one lease duration, which bounds their number.
    async fn keep_renewing(&self) {
        let mut attempts = FuturesUnordered::new();
        let mut last_quorum = None;
        let mut due = Instant::now();
        loop {
            tokio::select! {
                () = sleep_until(due) => {
                    attempts.push(self.renew(last_quorum.take()));
                    let timing = self.timing();
                    let has_lost_majority = self.expiry.borrow().elapsed() > timing.lease;
                    due = Instant::now() + if has_lost_majority { timing.renewal_interval } else { timing.retry_delay };
                }
                Some(renewed) = attempts.next() => {
                    if let Some((sent_at, timing, voters)) = renewed {
                        self.expiry.send_modify(|expiry| *expiry = Instant::max(*expiry, sent_at + timing.lease));
                        last_quorum = Some(voters);
                        due = due.max(ticks::end_of_pause(sent_at, timing.renewal_interval));
                    }
                }
            }
        }
    }

    /// Requests a lease. Returns its start, its durations and the voters that granted it.
    async fn renew(&self, only: Option<BTreeSet<u64>>) -> Option<(Instant, &'static Timing, BTreeSet<u64>)> {
        // Observe changes early, so that a later revocation need not wait for them.
        self.voters_changed_at();
        let sent_at = Instant::now();
        // Read this before the index, so that a lease is long only if its index includes the entry that allows that.
        let timing = self.timing();
        let (applied, membership) = self.peer.replica.applied_membership();
        // A removed node gets no lease. If it has not applied its removal, the voters reject its index.
        membership.membership().get_node(&self.peer.node_id)?;
        let response = self.call_quorum(&membership, only, LeaseRequest::Renew { applied }).await?;
        Some((sent_at, timing, response.voters))
    }

    /// Returns a time at which this node had already applied its current set of voters.
    fn voters_changed_at(&self) -> Instant {
        let index = self.peer.replica.membership_index();
        let mut observed = self.observed_change.lock();
        if observed.0 < index {
            *observed = (index, Instant::now());
        }
        observed.1
    }

    /// Sends a request to the voters, or `only` to some, and returns as soon as a quorum has accepted it.
    async fn call_quorum(
        &self,
        membership: &Membership,
        only: Option<BTreeSet<u64>>,
        request: LeaseRequest,
    ) -> Option<QuorumResponse> {
        let membership = membership.membership();
        let mut calls = FuturesUnordered::new();
        for voter in only.unwrap_or_else(|| membership.voter_ids().collect()) {
            calls.push(async move { (voter, self.call_voter(voter, request).await) });
        }
        let mut response = QuorumResponse { voters: BTreeSet::new(), silence: Duration::MAX };
        while !lease::is_quorum(membership.get_joint_config(), &response.voters) {
            if let (voter, Some(silence)) = calls.next().await? {
                response.voters.insert(voter);
                response.silence = response.silence.min(silence);
            }
        }
        Some(response)
    }

    async fn call_voter(&self, voter: u64, request: LeaseRequest) -> Option<Duration> {
        if voter == self.peer.node_id {
            return self.handle(self.me, voter, request);
        }
        let address = self.peer.address_of(voter)?;
        let request = wire::encode_since(LEASE_VERSION, &ConsensusRequest::Lease { voter, request }).ok()?;
        let response =
            self.peer.transport.call(&address, Service::Consensus, request, self.timing().lease).await.ok()?;
        wire::decode::<Option<Duration>>(&response).ok()?
    }
}

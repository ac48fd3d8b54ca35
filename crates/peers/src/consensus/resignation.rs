//! Hands the Raft leadership to another voter if the leader shuts down or its disk is degraded (Ongaro, *Consensus:
//! Bridging Theory and Practice*, 2014, section 3.10).
//!
//! The leader stops appending, waits until a voter has its whole log, and asks that voter to start an election. Other
//! followers reject candidates during the leader's lease, so this works only if the two nodes are a majority.
//! Otherwise `failover` replaces the leader when its lease ends, or the leader [stays silent](transfer) for that long.
//!
//! Invariant: the successor wins an ordinary election, so safety does not depend on this module.

use super::message::{ConsensusRequest, LEASE_VERSION};
use super::peer::Peer;
use crate::wire;
use atoll_ports::transport::Service;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The only number of voters at which two are a majority, and a majority remains without the leader.
const VOTERS: usize = 3;

/// Time after which the leader shuts down without a successor.
const RESIGNATION_TIMEOUT: Duration = Duration::from_millis(300);

/// Time for which a leader that steps down stays silent. It exceeds the followers' election timeout.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_millis(1500);

/// Allows for the messages that the leader has sent after its last heartbeat.
const SILENCE_MARGIN: Duration = Duration::from_millis(100);

/// Interval between checks of the followers' logs. The first check is delayed too, for the appends in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Gives up the leadership if this node has it. The replica appends no commands afterwards.
pub(super) async fn resign(peer: &Peer) {
    peer.is_resigning.store(true, Ordering::Relaxed);
    let mut voters: BTreeSet<u64> =
        peer.raft.server_metrics().borrow().membership_config.membership().voter_ids().collect();
    if peer.is_leader() && voters.len() == VOTERS && voters.remove(&peer.node_id) {
        let _ = timeout(RESIGNATION_TIMEOUT, hand_over(peer, voters)).await;
    }
}

/// Like [`resign`], for a replica that keeps running. It stays the leader if no other is elected.
pub(super) async fn step_down(peer: &Peer) {
    if !peer.is_leader() {
        return;
    }
    peer.raft.runtime_config().heartbeat(false);
    resign(peer).await;
    let mut metrics = peer.raft.server_metrics();
    let _ = timeout(STEP_DOWN_TIMEOUT, metrics.wait_for(|metrics| metrics.current_leader != Some(peer.node_id))).await;
    peer.raft.runtime_config().heartbeat(true);
    peer.is_resigning.store(false, Ordering::Relaxed);
}

/// Hands the leadership to one voter, among any number. This node stays the leader if no other is elected.
pub(super) async fn transfer(peer: &Peer, successor: u64) {
    if !peer.is_leader() || peer.is_resigning.swap(true, Ordering::Relaxed) {
        return;
    }
    let caught_up = async {
        sleep(POLL_INTERVAL).await;
        while !has_whole_log(peer, successor) {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(STEP_DOWN_TIMEOUT, caught_up).await.is_ok() {
        peer.raft.runtime_config().heartbeat(false);
        // The other voters wait for a random time beyond the lease, and then poll. The successor is therefore first.
        sleep(peer.leader_lease + SILENCE_MARGIN).await;
        request_election(peer, successor).await;
        let mut metrics = peer.raft.server_metrics();
        let elected = metrics.wait_for(|metrics| metrics.current_leader == Some(successor));
        if timeout(STEP_DOWN_TIMEOUT, elected).await.is_ok() {
            tracing::info!(successor, "handed over the leadership of the cluster's log");
        }
        peer.raft.runtime_config().heartbeat(true);
    }
    peer.is_resigning.store(false, Ordering::Relaxed);
}

async fn hand_over(peer: &Peer, candidates: BTreeSet<u64>) {
    while peer.is_leader() {
        sleep(POLL_INTERVAL).await;
        let Some(successor) = candidates.iter().copied().find(|voter| has_whole_log(peer, *voter)) else { continue };
        // If the successor is stopping too, no majority remains.
        if request_election(peer, successor).await == Some(true) {
            let mut metrics = peer.raft.server_metrics();
            if metrics.wait_for(|metrics| metrics.current_leader == Some(successor)).await.is_ok() {
                tracing::info!(successor, "handed over the leadership of the cluster's log");
            }
        }
        return;
    }
}

fn has_whole_log(peer: &Peer, voter: u64) -> bool {
    let metrics = peer.raft.metrics();
    let metrics = metrics.borrow();
    let matched = metrics.replication.as_ref().and_then(|replication| *replication.get(&voter)?);
    matched.map(|log_id| log_id.index) == metrics.last_log_index
}

async fn request_election(peer: &Peer, voter: u64) -> Option<bool> {
    let address = peer.address_of(voter)?;
    let request = wire::encode_since(LEASE_VERSION, &ConsensusRequest::TakeOver);
    let response = peer.transport.call(&address, Service::Consensus, request.ok()?, RESIGNATION_TIMEOUT).await.ok()?;
    wire::decode(&response).ok()
}

/// Starts an election if the request is from the current leader. Returns true if it did.
pub(super) async fn take_over(peer: &Peer, from: u64) -> bool {
    let is_from_leader = peer.raft.server_metrics().borrow().current_leader == Some(from);
    is_from_leader && !peer.is_resigning.load(Ordering::Relaxed) && peer.raft.trigger().elect().await.is_ok()
}

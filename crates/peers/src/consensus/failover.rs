//! Starts a Raft election early if the leader's process has exited.
//!
//! Followers reject candidates until the leader's lease has ended, and `candidacy` then waits for a random timeout,
//! because the leader may only be slow. That wait is unnecessary if the leader's host refuses connections.
//!
//! Invariant: a leader that accepts connections is never replaced sooner than by that timeout.

use super::peer::Peer;
use atoll_ports::ticks;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Allows for the leader's last heartbeat to have reached the other followers slightly later.
const LEASE_MARGIN: Duration = Duration::from_millis(15);

/// Delay between the candidacies of successive voters. A later one is needed if an earlier one has a shorter log.
const CANDIDACY_INTERVAL: Duration = Duration::from_millis(50);

/// Watches the leader until the replica stops.
pub(super) async fn run(peer: Peer) {
    let mut roles = peer.raft.server_metrics();
    loop {
        roles.mark_unchanged();
        let heard_at = *peer.leader_heard_at.lock();
        let followed = followed_leader(&peer);
        let Some((leader, rank)) = followed else {
            if roles.changed().await.is_err() {
                return;
            }
            continue;
        };
        let due = heard_at + peer.leader_lease + LEASE_MARGIN + CANDIDACY_INTERVAL * rank;
        let due = due.max(Instant::now() + CANDIDACY_INTERVAL);
        let is_silent = || heard_at == *peer.leader_heard_at.lock() && followed == followed_leader(&peer);
        sleep_until(ticks::last_before(due)).await;
        if Instant::now() < due && is_silent() {
            sleep_until(due).await;
        }
        if is_silent() && peer.refuses_connections(leader).await && still_follows(&peer, leader).await && is_silent() {
            tracing::info!(leader, "the leader of the cluster's log has stopped; starting an election");
            if peer.raft.trigger().elect().await.is_err() {
                return;
            }
        }
    }
}

/// Asks Raft itself, which reports no metrics while it has queued requests. If storing a vote is slow, candidacies that
/// relied on the metrics would keep that queue filled, and each would cancel the one before.
async fn still_follows(peer: &Peer, leader: u64) -> bool {
    peer.standing()
        .await
        .is_ok_and(|standing| standing.vote.is_committed() && standing.vote.leader_id.node_id == leader)
}

/// Returns the leader and this node's rank among the other voters, if this node is a voter that follows a leader.
fn followed_leader(peer: &Peer) -> Option<(u64, u32)> {
    let metrics = peer.raft.server_metrics().borrow().clone();
    let leader = metrics.current_leader?;
    let followers = metrics.membership_config.membership().voter_ids().filter(|voter| *voter != leader);
    let (_, rank) = followers.zip(0..).find(|(voter, _)| *voter == peer.node_id)?;
    Some((leader, rank))
}

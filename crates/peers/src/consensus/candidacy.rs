//! Starts a Raft election if the leader is silent and this node could win (*pre-vote*: Ongaro, *Consensus: Bridging
//! Theory and Practice*, 2014, section 9.6). It replaces openraft's election timer.
//!
//! A candidate raises the term, which deposes the leader even if the candidate loses. A node that was only paused or
//! cut off would thus cause an election on its return, and a distant candidate would give up before its votes arrive.
//! A node therefore first *polls* the voters, which changes nothing.
//!
//! A poll is a request for a vote in term 0, which no voter can grant. The response has the end of the voter's log, and
//! is followed by a flag that says whether the voter has a leader.
//!
//! Invariant: the candidate wins an ordinary election, so safety does not depend on this module.

use super::entry::LogId;
use super::message::{ConsensusRequest, VoteReply};
use super::peer::{Peer, fatal_error};
use super::quorum::Standing;
use crate::wire;
use atoll_model::Result;
use atoll_ports::ticks;
use atoll_protocol::lease::is_quorum;
use bytes::Bytes;
use openraft::Vote;
use openraft::raft::VoteRequest;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Runs until the replica stops. Election timeouts range from `min_timeout` to the leader's lease.
pub(super) async fn run(peer: Peer, min_timeout: Duration) {
    loop {
        let timeout = rand::random_range(min_timeout..peer.leader_lease);
        match run_round(&peer, timeout).await {
            // The random delay keeps the candidates apart.
            Ok(true) => sleep(timeout).await,
            Ok(false) => sleep_until(ticks::last_before(Instant::now() + timeout)).await,
            Err(_) => return,
        }
    }
}

/// Waits until the leader is overdue, and starts an election if a quorum would vote for this node. Returns false at
/// once if this node cannot be a candidate.
async fn run_round(peer: &Peer, timeout: Duration) -> Result<bool> {
    let standing = loop {
        let standing = peer.standing().await?;
        let is_voter = standing.voter_sets.iter().any(|voters| voters.contains(&peer.node_id));
        if standing.is_leader || !is_voter || !peer.is_candidate.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let lease = if standing.vote.is_committed() { peer.leader_lease } else { Duration::ZERO };
        let remaining = (lease + timeout).saturating_sub(standing.silence);
        if remaining.is_zero() || is_quorum(&standing.voter_sets, &BTreeSet::from([peer.node_id])) {
            break standing;
        }
        sleep_until(ticks::last_before(Instant::now() + remaining)).await;
    };
    if would_win(peer, &standing).await? {
        // A leader or another candidate may have called during the poll.
        let current = peer.standing().await?;
        if current.vote == standing.vote && current.silence >= standing.silence {
            // This fails only if the replica has stopped, which the next round notices.
            let _ = peer.raft.trigger().elect().await;
        }
    }
    Ok(true)
}

async fn would_win(peer: &Peer, standing: &Standing) -> Result<bool> {
    let last_entry = peer.raft.vote(poll()).await.map_err(fatal_error)?.last_log_id;
    let request = wire::encode(&ConsensusRequest::Vote(poll()))?;
    let agrees = |response: &[u8]| would_vote(response, last_entry);
    Ok(peer.ask_voters(&standing.voter_sets, request, peer.leader_lease, agrees).await)
}

fn poll() -> VoteRequest<u64> {
    VoteRequest { vote: Vote::new(0, 0), last_log_id: None }
}

pub(super) fn is_poll(request: &VoteRequest<u64>) -> bool {
    request.vote == poll().vote
}

/// Returns the response to a poll.
///
/// # Errors
/// Fails if the replica has stopped.
pub(super) async fn answer_poll(peer: &Peer) -> Result<Bytes> {
    let reply = peer.raft.vote(poll()).await.map_err(fatal_error)?;
    let Standing { vote, mut silence, .. } = peer.standing().await?;
    // A leader hears no heartbeats. It supports a candidate only if a quorum has stopped responding to its own.
    if let Some(millis) = peer.raft.metrics().borrow().millis_since_quorum_ack {
        silence = silence.min(Duration::from_millis(millis));
    }
    let has_leader = vote.is_committed() && silence < peer.leader_lease;
    wire::encode(&(reply, has_leader))
}

/// Returns true if the sender of this response would vote for a candidate whose log ends with `last_entry`.
fn would_vote(response: &[u8], last_entry: Option<LogId>) -> bool {
    let decoded = wire::decode::<(VoteReply, bool)>(response);
    decoded.is_ok_and(|(reply, has_leader)| !has_leader && reply.last_log_id <= last_entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    #[test]
    fn voter_supports_a_candidate_unless_it_has_a_leader_or_a_longer_log() -> Result<()> {
        let entry = |index| Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        let reply = VoteReply { vote: Vote::new_committed(1, 1), vote_granted: false, last_log_id: entry(5) };
        assert!(!would_vote(&wire::encode(&(&reply, true))?, entry(5)));
        let response = wire::encode(&(&reply, false))?;
        assert_eq!([4, 5, 6].map(|index| would_vote(&response, entry(index))), [false, true, true]);
        Ok(())
    }
}

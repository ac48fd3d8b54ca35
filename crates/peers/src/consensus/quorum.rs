//! Asks the voters outside Raft's own rounds, for a linearizable read or before an election.
//!
//! Openraft can confirm a leader for a read too, but it waits for only one heartbeat interval, which is shorter than a
//! round trip between distant nodes.
//!
//! Invariant: a read index covers every entry that was committed before the request (Ongaro, *Consensus: Bridging
//! Theory and Practice*, 2014, section 6.4).

use super::entry::LogId;
use super::message::{AppendResponse, ConsensusRequest, LeaderReply};
use super::network::EMPTY_APPEND_TIMEOUT;
use super::peer::{Peer, stopped, unavailable};
use crate::wire;
use atoll_model::Result;
use atoll_ports::transport::Service;
use atoll_protocol::lease::is_quorum;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::raft::AppendEntriesRequest;
use openraft::{ServerState, Vote};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between checks of whether a new leader has learned the commit index.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of this node's Raft replica at one instant. Raft's metrics may be older.
pub(super) struct Standing {
    pub(super) vote: Vote<u64>,
    /// The time since the vote changed, or since its leader was last heard.
    pub(super) silence: Duration,
    pub(super) is_leader: bool,
    /// The sets of voters. There are two while the voters change.
    pub(super) voter_sets: Vec<BTreeSet<u64>>,
    committed: Option<LogId>,
}

impl Standing {
    /// A new leader knows the commit index once it has committed an entry of its own. A leader that has restarted
    /// continues its term without an election, and must first commit its stored log again.
    fn knows_commit_index(&self, last_entry_at_start: Option<LogId>) -> bool {
        let has_own_entry = self.committed.is_some_and(|entry| entry.leader_id == self.vote.leader_id);
        has_own_entry && self.committed >= last_entry_at_start
    }
}

impl Peer {
    /// # Errors
    /// Fails if the replica has stopped.
    pub(super) async fn standing(&self) -> Result<Standing> {
        let standing = self.raft.with_raft_state(|state| Standing {
            vote: *state.vote_ref(),
            silence: state.vote_last_modified().map_or(Duration::MAX, |time| time.elapsed()),
            is_leader: state.server_state == ServerState::Leader,
            voter_sets: state.membership_state.effective().membership().get_joint_config().clone(),
            committed: state.committed,
        });
        standing.await.map_err(|fatal| stopped(&fatal))
    }

    /// Sends a request to the other voters. Returns true as soon as those that agree are a quorum with this node.
    pub(super) async fn ask_voters(
        &self,
        voter_sets: &[BTreeSet<u64>],
        request: Bytes,
        time_limit: Duration,
        agrees: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let mut voters: BTreeSet<u64> = voter_sets.iter().flatten().copied().collect();
        voters.remove(&self.node_id);
        let mut calls = FuturesUnordered::new();
        for voter in voters {
            calls.push(self.ask_voter(voter, request.clone(), time_limit));
        }
        let mut agreeing = BTreeSet::from([self.node_id]);
        while !is_quorum(voter_sets, &agreeing) {
            match calls.next().await {
                Some(Some((voter, response))) if agrees(&response) => agreeing.extend([voter]),
                Some(_) => {}
                None => return false,
            }
        }
        true
    }

    async fn ask_voter(&self, voter: u64, request: Bytes, time_limit: Duration) -> Option<(u64, Bytes)> {
        let address = self.address_of(voter)?;
        let response = self.transport.call(&address, Service::Consensus, request, time_limit).await.ok()?;
        Some((voter, response))
    }

    /// Returns the commit index once a quorum has confirmed that this node is still the leader.
    ///
    /// # Errors
    /// `SiteUnavailable` if no quorum does.
    pub(super) async fn read_index(&self) -> Result<LeaderReply> {
        let no_majority = || unavailable("the leader cannot reach a majority");
        let deadline = Instant::now() + EMPTY_APPEND_TIMEOUT;
        let mut standing = self.standing().await?;
        while standing.is_leader && !standing.knows_commit_index(self.last_entry_at_start) {
            if Instant::now() >= deadline {
                return Err(no_majority());
            }
            sleep(POLL_INTERVAL).await;
            standing = self.standing().await?;
        }
        let Standing { vote, is_leader, voter_sets, committed, .. } = standing;
        if !is_leader {
            return Ok(LeaderReply::NotLeader(self.leader_address()));
        }
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None };
        let request = wire::encode(&ConsensusRequest::Append(heartbeat))?;
        let follows = |response: &[u8]| matches!(wire::decode(response), Ok(AppendResponse::Success));
        if !self.ask_voters(&voter_sets, request, EMPTY_APPEND_TIMEOUT, follows).await {
            return Err(no_majority());
        }
        Ok(LeaderReply::Index(committed.map_or(0, |committed| committed.index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    #[test]
    fn restarted_leader_gives_no_read_index_before_it_has_committed_its_stored_log() {
        let entry = |term, index| Some(LogId::new(CommittedLeaderId::new(term, 1), index));
        let leader = |committed| Standing {
            vote: Vote::new_committed(2, 1),
            silence: Duration::ZERO,
            is_leader: true,
            voter_sets: vec![],
            committed,
        };
        assert!(!leader(entry(1, 5)).knows_commit_index(None), "a new leader has committed no entry of its own");
        assert!(leader(entry(2, 6)).knows_commit_index(entry(1, 5)));
        assert!(!leader(entry(2, 6)).knows_commit_index(entry(2, 9)), "its stored state is behind its stored log");
        assert!(leader(entry(2, 9)).knows_commit_index(entry(2, 9)));
    }
}

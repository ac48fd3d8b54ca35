//! The requests that commit a transaction in groups of embedded members, and that recover its outcome.
//!
//! Invariant: a [`VoteRequest`] is sent once. A [`ResolveRequest`] can be repeated at any leader.

use atoll_model::{CommitId, CommitOutcome, CommitTime, ParticipantId, SiteId, VoteStatus};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Ends a branch. See [`Voting::vote`](crate::site::Voting::vote).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The commit.
    pub id: CommitId,
    /// A value of the timestamp service that was requested after the transaction's last read and lock. It is zero
    /// if a leader without peers is to request that value itself.
    pub floor: CommitTime,
    /// The other participants.
    pub peers: Vec<ParticipantId>,
    /// True to prepare, as the peers do. False to commit, after all peers have prepared.
    pub is_parallel: bool,
    /// The sequence number up to which the coordinator no longer inquires about its commits.
    pub finished_through: u64,
    /// The [further time](crate::site::LargeCommits::commit_allowance) that all votes may need. Reads wait that much longer.
    pub allowance: Duration,
}

/// A request to a group's leader. See [`ReplicaGroup::resolve`](crate::site::ReplicaGroup::resolve).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ResolveRequest {
    /// Rejects a late vote, and returns the `Status` of the commit.
    Inquire(CommitId),
    /// Finishes the group's branch of a parallel commit by inquiring of its peers, and returns the `Status`.
    Recover(CommitId),
    /// Returns the `Outcomes` that other participants may need. Fails while a parallel commit is prepared.
    Outcomes,
    /// Makes all further commits exceed a timestamp, and returns `Closed`. Only release 0.5.0 sends it, until it has
    /// learned that no node runs 0.4.0.
    Close(CommitTime),
    /// Like `Close`, for the reads of one member. Fails unless that member votes.
    CloseFor(CommitTime, SiteId),
    /// Returns the `Origins` of the transactions that can still commit. Needs release 0.6.0.
    Origins,
}

/// The response to a [`ResolveRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ResolveResponse {
    /// The state of the commit.
    Status(VoteStatus),
    /// The outcomes.
    Outcomes(Vec<CommitOutcome>),
    /// The index of a committed batch. A member that has applied it has all commits up to the timestamp.
    Closed(u64),
    /// The incarnation numbers of the nodes whose branches are open, committing or prepared. Held branches are omitted.
    Origins(Vec<u32>),
}

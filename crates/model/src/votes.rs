//! What a replica group knows about the commits in which it takes part.
//!
//! Invariant: the order of fields and variants is part of the log format and of the protocol between nodes.

use crate::{CommitTime, NodeId, ParticipantId};
use serde::{Deserialize, Serialize};

/// Identifies a commit within its cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct CommitId {
    /// The node that coordinates the commit, and its incarnation number.
    pub coordinator: (NodeId, u32),
    /// The sequence number within that incarnation.
    pub sequence: u64,
}

/// The state of a commit at one replica group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VoteStatus {
    /// The group is still logging its vote.
    Pending,
    /// The group has replicated the prepare, with this proposal for the timestamp.
    Prepared(CommitTime),
    /// The transaction has committed at this timestamp.
    Committed(CommitTime),
    /// The group has neither a prepare nor an outcome, and rejects a late vote.
    Aborted,
}

/// A group's record that a transaction has committed. Aborts are not recorded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitOutcome {
    /// The commit.
    pub id: CommitId,
    /// Its timestamp.
    pub at: CommitTime,
    /// The other participants that may still have a prepared branch.
    pub peers: Vec<ParticipantId>,
    /// True if the prepares have decided the transaction, and false if this group's commit has.
    pub is_parallel: bool,
}

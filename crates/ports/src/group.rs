//! The status of replica groups, and the interface to their embedded members.
//!
//! A group's *driver* is the component that appends commits to the group's log and replicates them to the members.

mod batch;
mod copy;
mod log;
mod votes;
mod watch;

pub use batch::{BATCH_FORMAT, Blob, CommitMarker, LogEntry, LogHeader, LoggedCommit, Pieces, Vote};
pub use copy::{CopiedPiece, CopyRange, FragmentOutline};
pub use log::{
    Applied, Fence, LogCommand, LogRequest, LogResponse, LogState, MemberId, PART_BYTES, PIECE_BYTES, PhysicalRequest,
    PhysicalResponse, TRANSFER_BYTES, UNSURE_BIT,
};
pub use votes::{ResolveRequest, ResolveResponse, VoteRequest};
pub use watch::{MemberPosition, MemberWatch};

use atoll_model::{FragmentId, SiteId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A reserved fragment ID. On an embedded site, reading any of its keys returns the store's *restore count* as a row
/// with one `Int8`, or no row if the count is zero. The count increases whenever the store is found to be empty or
/// rolled back. A group member that was built under a different count is stale.
pub const RESTORE_COUNT: FragmentId = FragmentId(0);

/// The bit that is set in the IDs that a group's tables have on its members. No catalog assigns such an ID.
pub const MEMBER_TABLE_BIT: u32 = 1 << 31;

/// The name of a member's log table, without the name of its group.
pub const LOG_TABLE_PREFIX: &str = "log of replica group ";

/// The status of a replica group, as reported by its driver.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GroupInfo {
    /// The group's site ID.
    pub site: SiteId,
    /// The group's name.
    pub name: String,
    /// The reason why the group does not accept commits, if any.
    pub problem: Option<String>,
    /// The leader, which executes transactions.
    pub leader: Option<String>,
    /// The time at which the leader took over, in microseconds since the Unix epoch.
    pub leader_since: Option<i64>,
    /// The number of times that a leader has taken over since the driver's node started.
    pub elections: u64,
    /// The driver's epoch.
    pub epoch: u64,
    /// The index of the last committed batch in the log.
    pub committed: u64,
    /// `majority` or `cabinet`.
    pub quorum: String,
    /// The number of members needed to commit a batch.
    pub commit_quorum: usize,
    /// The number of members needed to open the group after a restart.
    pub seal_quorum: usize,
    /// The election policy.
    pub election: String,
    /// The number of prepared transactions.
    pub in_doubt: usize,
    /// The members in the order of the `members` option, followed by those that are leaving.
    pub members: Vec<MemberInfo>,
}

/// The status of a group member.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The name of the member's site.
    pub name: String,
    /// The member's role.
    pub role: Role,
    /// The member's most recent error, if it has not recovered.
    pub problem: Option<String>,
    /// The last batch that the member has stored.
    pub stored: u64,
    /// The last batch that the member has applied.
    pub applied: u64,
    /// The number of committed batches that the member has not applied yet.
    pub lag: u64,
    /// The recent latency of a durable write.
    pub latency: Option<Duration>,
    /// The time for which the member has been responsive.
    pub uptime: Duration,
    /// The number of times that the member has stopped responding.
    pub crashes: u32,
}

impl MemberInfo {
    /// Returns true if the member stores the log but fails to apply it, so it cannot lead or serve reads.
    pub fn is_stuck(&self) -> bool {
        self.problem.is_some() && matches!(self.role, Role::Leader | Role::Follower | Role::Learner)
    }
}

/// The role of a group member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Executes transactions.
    Leader,
    /// Stores and applies the log, and counts toward the commit quorum.
    Follower,
    /// Has been rebuilt, but does not count toward the quorum until it has caught up.
    Learner,
    /// Is being rebuilt from another member.
    Rebuilding,
    /// Is unresponsive or unusable.
    Down,
}

impl Role {
    /// Returns the name shown in system views.
    pub fn name(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Learner => "learner",
            Role::Rebuilding => "rebuilding",
            Role::Down => "down",
        }
    }

    /// Returns true if the member counts toward the commit quorum.
    pub fn votes(self) -> bool {
        matches!(self, Role::Leader | Role::Follower)
    }
}

/// The result of a requested election.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GroupElection {
    /// The election policy that was used.
    pub policy: String,
    /// The previous leader.
    pub previous_leader: Option<String>,
    /// The new leader.
    pub leader: String,
    /// Each member with its score, or the reason why it was not eligible.
    pub candidates: Vec<(String, String)>,
}

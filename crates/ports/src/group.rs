//! What is shown of replica groups.

use atoll_model::{FragmentId, SiteId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A fragment id that no catalog assigns. At an embedded site, reading any key of it returns the *restore count* of the
/// store as a row with one `Int8`, or no row if it is zero. The count grows each time the store is found blank or rolled
/// back. A group member that was built under another count is stale.
pub const RESTORE_COUNT: FragmentId = FragmentId(0);

/// A replica group, as its driver knows it now.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GroupInfo {
    /// Its id as a site.
    pub site: SiteId,
    /// Its name.
    pub name: String,
    /// Why it does not take commits, if it does not.
    pub problem: Option<String>,
    /// The member at which transactions run.
    pub leader: Option<String>,
    /// Since when, in microseconds since 1970.
    pub leader_since: Option<i64>,
    /// How often a leader has begun to serve since the driver's node was started.
    pub elections: u64,
    /// The driver's epoch.
    pub epoch: u64,
    /// The last batch of the log that is committed.
    pub committed: u64,
    /// `majority` or `cabinet`.
    pub quorum: String,
    /// How many members commit a batch.
    pub commit_quorum: usize,
    /// How many members it takes to begin after a restart.
    pub seal_quorum: usize,
    /// The policy of its elections.
    pub election: String,
    /// Transactions that are prepared there.
    pub in_doubt: usize,
    /// In the order of the option `members`, then those that are leaving.
    pub members: Vec<MemberInfo>,
}

/// A member of a group.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The name of its site.
    pub name: String,
    /// What it does.
    pub role: Role,
    /// What went wrong there last, if that has not passed.
    pub problem: Option<String>,
    /// The last batch that it has stored.
    pub stored: u64,
    /// The last batch that its rows show.
    pub applied: u64,
    /// Committed batches that its rows do not show yet.
    pub lag: u64,
    /// What a durable write takes there, of late.
    pub latency: Option<Duration>,
    /// For how long it has been answering.
    pub uptime: Duration,
    /// How often it has stopped answering.
    pub crashes: u32,
}

impl MemberInfo {
    /// Returns true if the member stores the log but fails to apply it, so it cannot lead or serve reads.
    pub fn is_stuck(&self) -> bool {
        self.problem.is_some() && matches!(self.role, Role::Leader | Role::Follower | Role::Learner)
    }
}

/// What a member does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Transactions run there.
    Leader,
    /// It stores the log, counts for commits, and applies them.
    Follower,
    /// It has been built, and does not count until it has caught up.
    Learner,
    /// It is being built from another member.
    Rebuilding,
    /// It does not answer, or cannot be used.
    Down,
}

impl Role {
    /// As views show it.
    pub fn name(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Learner => "learner",
            Role::Rebuilding => "rebuilding",
            Role::Down => "down",
        }
    }

    /// Whether it counts for commits.
    pub fn votes(self) -> bool {
        matches!(self, Role::Leader | Role::Follower)
    }
}

/// An election that was asked for.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GroupElection {
    /// By which policy.
    pub policy: String,
    /// Who has led before.
    pub before: Option<String>,
    /// Who leads now.
    pub leader: String,
    /// The members, each with its score or why it has none.
    pub candidates: Vec<(String, String)>,
}

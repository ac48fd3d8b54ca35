//! The options with which a transaction and its branches begin.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Isolation levels. `READ UNCOMMITTED` is `ReadCommitted`, as in PostgreSQL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Isolation {
    /// A new snapshot for every statement.
    #[default]
    ReadCommitted,
    /// One snapshot; first updater wins (snapshot isolation).
    RepeatableRead,
    /// Equivalent to some serial execution of the transactions.
    Serializable,
}

/// The consistency guarantee of a read that spans several sites.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ReadConsistency {
    /// A multi-participant commit is seen either completely or not at all.
    #[default]
    Cluster,
    /// Each site is read independently, so a multi-participant commit may be only partly visible.
    Site,
    /// Like `Cluster`, but a read-only, single-snapshot transaction reads from a caught-up follower of a replica group.
    /// Other sites are unaffected.
    Follower,
}

/// The options of a branch.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BranchOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// True if writes are rejected.
    pub read_only: bool,
    /// How long to wait for a lock. Zero means indefinitely.
    pub lock_timeout: Duration,
    /// True if a commit waits until it is durable.
    pub synchronous_commit: bool,
    /// The consistency of reads across participants. Has no effect on a single participant.
    pub read_consistency: ReadConsistency,
    /// The incarnation number of the node that runs the transaction, or zero for this node. The server of a remote
    /// branch fills it in.
    #[serde(skip)]
    pub origin: u32,
    /// True if the transaction may write on a standby, because it repeats or reverses the changes of a log.
    #[serde(skip)]
    pub is_replay: bool,
}

impl BranchOptions {
    /// The default lock timeout.
    pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
}

impl Default for BranchOptions {
    fn default() -> Self {
        BranchOptions {
            isolation: Isolation::default(),
            read_only: false,
            lock_timeout: Self::LOCK_TIMEOUT,
            synchronous_commit: true,
            read_consistency: ReadConsistency::default(),
            origin: 0,
            is_replay: false,
        }
    }
}

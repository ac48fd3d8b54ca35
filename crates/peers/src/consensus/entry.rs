//! Log entries, each of which is a batch of state machine commands.
//!
//! Every append costs a disk sync on the leader and then on the followers, regardless of its size. Commands that are
//! waiting at the same time therefore share an entry.

use super::record::Value;
use super::runtime::TickingRuntime;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_protocol::election::holder::Proposal;
use serde::{Deserialize, Serialize};
use std::io::Cursor;
use std::sync::Arc;

openraft::declare_raft_types!(
    /// The Raft type configuration. A node is identified by the number of its [`atoll_model::NodeId`] and has an
    /// address.
    pub(super) Types:
        D = Batch,
        R = (),
        NodeId = u64,
        Node = openraft::BasicNode,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = TickingRuntime,
);

/// Maximum size of one command in bytes. It must fit in one message with room to spare.
const MAX_COMMAND_BYTES: usize = 32 << 20;

pub(super) type Raft = openraft::Raft<Types>;
pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Membership = openraft::StoredMembership<u64, openraft::BasicNode>;
pub(super) type StorageError = openraft::StorageError<u64>;

/// The commands of one entry, in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Batch(pub(super) Vec<Command>);

/// A conditional change of the state. It has no effect if its condition does not hold.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Command {
    /// Creates the cluster with its initial values, unless it already exists.
    CreateCluster(Arc<InitialState>),
    /// Applies a transaction's writes atomically, at most once, and only in the epoch in which they were made.
    Commit(Arc<Commit>),
    /// Changes the register that names the coordinator, if it has the expected value.
    Propose(Proposal),
    /// Rejects all further commits of `incarnation_id`. Applies only in `epoch`.
    Fence { epoch: u64, incarnation_id: u64 },
    /// Converts the state of release 0.2.0, so that terms outlive their coordinator from the next term on.
    Convert,
    /// Begins a term, if the register has this epoch.
    BeginTerm(u64),
    /// Records a node's failure domain.
    SetZone { node: NodeId, zone: Option<String> },
    /// Raises the [format version](crate::wire) that every member must support.
    RequireVersion(u8),
    /// Sets a key, if it has the expected value.
    Replace { key: Vec<u8>, expected: Option<Value>, value: Value },
    /// Like `RequireVersion`, for an offline upgrade. Releases before 0.6.0 cannot decode it. It therefore commits only
    /// if a majority runs a later one, and no other node gets past it in the log.
    ForceVersion(u8),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InitialState {
    pub(super) cluster: ClusterId,
    pub(super) values: Vec<(Vec<u8>, Value)>,
}

/// The ID of a commit, which stays the same when it is resubmitted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct CommitId {
    /// The term's epoch.
    pub(super) epoch: u64,
    /// A random ID of the node's incarnation, generated each time that the node starts to run transactions. A
    /// coordinator's own commits carry its epoch instead, so that the next change of coordinator fences them.
    pub(super) incarnation_id: u64,
    /// The sequence number of the commit within the incarnation.
    pub(super) number: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Commit {
    pub(super) id: CommitId,
    /// No commit with a lower number will be resubmitted, so their IDs can be discarded.
    pub(super) completed_below: u64,
    /// The keys with their new values. `None` deletes the key.
    pub(super) changes: Vec<(Vec<u8>, Option<Value>)>,
}

impl Command {
    /// Returns the approximate size in bytes.
    pub(super) fn size(&self) -> usize {
        const FRAME: usize = 64;
        FRAME
            + match self {
                Command::CreateCluster(initial_state) => {
                    initial_state.values.iter().map(|(key, value)| key.len() + value.len()).sum()
                }
                Command::Commit(commit) => size(&commit.changes),
                Command::SetZone { zone, .. } => zone.as_ref().map_or(0, String::len),
                Command::Replace { key, expected, value } => {
                    key.len() + expected.as_ref().map_or(0, Value::len) + value.len()
                }
                Command::Propose(_) | Command::Fence { .. } | Command::BeginTerm(_) => 0,
                Command::Convert | Command::RequireVersion(_) | Command::ForceVersion(_) => 0,
            }
    }
}

/// Returns the total size of the keys and values in bytes.
pub(super) fn size(changes: &[(Vec<u8>, Option<Value>)]) -> usize {
    changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Value::len)).sum()
}

/// Rejects a command that would not fit in one message.
pub(super) fn check_size(bytes: usize) -> Result<()> {
    if bytes <= MAX_COMMAND_BYTES {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::ProgramLimit,
        format!(
            "write of {bytes} bytes to the cluster's replicated state exceeds the maximum of {MAX_COMMAND_BYTES} bytes"
        ),
    ))
}

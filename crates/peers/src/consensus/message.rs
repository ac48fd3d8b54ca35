//! The messages between replicas. See `wire` for the rules on changing them.

use super::entry::{Batch, Types};
use atoll_model::{ClusterId, Error, NodeId};
use openraft::error::SnapshotMismatch;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The protocol version that introduced [`ConsensusRequest::Invite`] and [`ConsensusRequest::Cluster`].
pub(super) const INVITE_VERSION: u8 = 2;

/// The protocol version that introduced [`ConsensusRequest::Lease`] and [`ConsensusRequest::TakeOver`].
pub(super) const LEASE_VERSION: u8 = 3;

/// The protocol version that introduced [`ConsensusRequest::MayBeFenced`].
pub(super) const REGIONS_VERSION: u8 = 6;

/// A request from one replica to another.
#[derive(Serialize, Deserialize)]
pub(super) enum ConsensusRequest {
    /// Raft's `AppendEntries`. The response is an [`AppendResponse`].
    Append(AppendEntriesRequest<Types>),
    /// Raft's `RequestVote`. The response is a [`VoteReply`].
    Vote(VoteRequest<u64>),
    /// Raft's `InstallSnapshot`. The response is an [`InstallResponse`].
    Install(InstallSnapshotRequest<Types>),
    /// A request that only the leader can handle. The response is a [`LeaderReply`].
    ToLeader(LeaderRequest),
    /// Requests the node's ID.
    Identify,
    /// Invites the node to join the cluster of the nodes at these addresses. The response is the address that the node
    /// will advertise.
    Invite(Vec<String>),
    /// Requests the ID of the node's cluster, if it has one yet.
    Cluster,
    /// A request about leases to the given voter. The response is the time since that voter's last grant, or `None` if
    /// it rejects the request.
    Lease { voter: u64, request: LeaseRequest },
    /// The leader's request to start an election now. The response is true if the node has done so.
    TakeOver,
    /// Asks whether the node has applied the fence of an incarnation, or the end of its term. The response is false
    /// only if it certainly never has. Only the nodes of a distant cluster send this.
    MayBeFenced { epoch: u64, incarnation_id: u64 },
}

/// A request of [`atoll_protocol::lease`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum LeaseRequest {
    /// Renews the lease of the sender, which has applied the log up to this index.
    Renew { applied: u64 },
    /// Rejects further renewals below `index`, by one node or by all.
    Revoke { node: Option<NodeId>, index: u64 },
}

pub(super) type AppendResponse = AppendEntriesResponse<u64>;
pub(super) type VoteReply = VoteResponse<u64>;
pub(super) type InstallResponse = Result<InstallSnapshotResponse<u64>, SnapshotMismatch>;

/// A request to the Raft leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum LeaderRequest {
    /// Append these commands to the log.
    Write(Batch),
    /// Return the index that a reader must have applied for a linearizable read.
    ReadIndex,
    /// Add this node as a member.
    Join(Candidate),
    /// Remove this member.
    Remove(u64),
    /// Return the members and their replication lag.
    Lags,
}

/// The replication lag of each member in log entries, or `None` if the leader has not reached it.
pub(super) type Lags = BTreeMap<u64, Option<u64>>;

/// A node that requests to join.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) node: u64,
    pub(super) address: String,
    /// The cluster that the node already belongs to, if any.
    pub(super) cluster: Option<ClusterId>,
    /// True if the node has no log. If it is a member, it has lost the entries and votes that it acknowledged.
    pub(super) is_blank: bool,
}

/// The response to a [`LeaderRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum LeaderReply {
    /// The entries are committed, or the member is removed.
    Done,
    /// The read index.
    Index(u64),
    /// The node is a member of this cluster, and has caught up.
    Joined(ClusterId),
    /// The node is not a member. It may participate in Raft from now on, and must repeat its request.
    Cleared,
    /// The request is in progress and must be repeated.
    Wait,
    /// The request is rejected permanently.
    Rejected(Error),
    /// Another node is the leader. Contains its address, if known.
    NotLeader(Option<String>),
    /// The members and their replication lag.
    Lags(Lags),
}

#[cfg(test)]
mod tests {
    use super::super::entry::{Command, Commit, CommitId, InitialState};
    use super::super::state::State;
    use super::*;
    use crate::wire;
    use atoll_protocol::Incarnation;
    use atoll_protocol::election::holder::{Proposal, Register};
    use openraft::{
        BasicNode, CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, SnapshotSegmentId, Vote,
    };
    use std::collections::BTreeSet;
    use std::sync::Arc;

    /// Returns a batch with one command of each kind.
    fn commands() -> Batch {
        let value = Register {
            epoch: 2,
            holder: Incarnation { node: NodeId(3), number: 4 },
            renewal: 5,
            proposed_by: Incarnation { node: NodeId(6), number: 7 },
        };
        let change = |key: &[u8], value: Option<&[u8]>| (key.to_vec(), value.map(|value| value.to_vec().into()));
        Batch(vec![
            Command::CreateCluster(Arc::new(InitialState {
                cluster: ClusterId(9),
                values: vec![(vec![1], vec![2, 3].into())],
            })),
            Command::Commit(Arc::new(Commit {
                id: CommitId { epoch: 2, incarnation_id: 300, number: 4 },
                completed_below: 3,
                changes: vec![change(b"a", Some(b"1")), change(b"b", None)],
            })),
            Command::Propose(Proposal { expected: None, value }),
            Command::Fence { epoch: 2, incarnation_id: 300 },
        ])
    }

    /// Compares a sample of each message and log entry with its released encoding. Only add lines to the expected
    /// output, never change them: nodes that are not upgraded yet, and nodes that restart with an older log, depend on
    /// these encodings.
    #[test]
    fn wire_format_is_stable() -> Result<(), Error> {
        let id = |index| LogId::new(CommittedLeaderId::new(8, 1), index);
        let nodes: BTreeMap<u64, BasicNode> = [(1, BasicNode::new("a:1")), (2, BasicNode::new("b:2"))].into();
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes);
        let payloads = [EntryPayload::Blank, EntryPayload::Normal(commands()), EntryPayload::Membership(membership)];
        let entries = payloads.into_iter().zip(10..).map(|(payload, index)| Entry { log_id: id(index), payload });
        let vote = Vote::new_committed(8, 1);
        let leader_commit = Some(id(9));
        let candidate = Candidate { node: 4, address: "d:4".into(), cluster: Some(ClusterId(9)), is_blank: true };
        let meta =
            SnapshotMeta { last_log_id: Some(id(9)), last_membership: Default::default(), snapshot_id: "s".into() };
        let rejection = || Error::new(atoll_model::ErrorKind::ObjectInUse, "no").hint("h");
        let requests = [
            ConsensusRequest::Append(AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: entries.collect(),
                leader_commit,
            }),
            ConsensusRequest::Vote(VoteRequest { vote, last_log_id: Some(id(9)) }),
            ConsensusRequest::Install(InstallSnapshotRequest { vote, meta, offset: 5, data: vec![1, 2], done: true }),
            ConsensusRequest::ToLeader(LeaderRequest::Write(commands())),
            ConsensusRequest::ToLeader(LeaderRequest::ReadIndex),
            ConsensusRequest::ToLeader(LeaderRequest::Join(candidate)),
            ConsensusRequest::ToLeader(LeaderRequest::Remove(2)),
            ConsensusRequest::ToLeader(LeaderRequest::Lags),
            ConsensusRequest::Identify,
            ConsensusRequest::Invite(vec!["a:1".into()]),
            ConsensusRequest::Cluster,
        ];
        let replies = [
            LeaderReply::Done,
            LeaderReply::Index(300),
            LeaderReply::Joined(ClusterId(9)),
            LeaderReply::Cleared,
            LeaderReply::Wait,
            LeaderReply::Rejected(rejection()),
            LeaderReply::NotLeader(Some("a:1".into())),
            LeaderReply::Lags([(1, None), (2, Some(3))].into()),
        ];
        let appended = [
            AppendResponse::Success,
            AppendResponse::PartialSuccess(Some(id(9))),
            AppendResponse::Conflict,
            AppendResponse::HigherVote(Vote::new(8, 1)),
        ];
        let segment = |offset| SnapshotSegmentId { id: "s".into(), offset };
        let installed: [InstallResponse; 2] =
            [Ok(InstallSnapshotResponse { vote }), Err(SnapshotMismatch { expect: segment(1), got: segment(2) })];
        let mut state = State::default();
        commands().0.iter().for_each(|command| state.apply(command, |_| {}));
        let encoded = requests.iter().map(wire::encode).chain(replies.iter().map(wire::encode));
        let encoded = encoded.chain(appended.iter().map(wire::encode)).chain(installed.iter().map(wire::encode));
        let encoded = encoded.chain([
            wire::encode(&VoteReply { vote, vote_granted: true, last_log_id: Some(id(9)) }),
            // The content of a snapshot.
            wire::encode(&state),
        ]);
        let hex = |message: bytes::Bytes| message.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let encoded = encoded.map(|message| message.map(hex)).collect::<Result<Vec<_>, _>>()?;
        assert_eq!(encoded.join("\n"), include_str!("message.hex").trim_end());
        Ok(())
    }
}

//! What the replicas say to each other. How it may grow, `wire` says.

use super::entry::{Batch, Types};
use atoll_model::{ClusterId, Error};
use openraft::error::SnapshotMismatch;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The version that has brought [`Question::Invite`] and [`Question::Cluster`].
pub(super) const SINCE: u8 = 2;

/// What one is asked by another.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Raft's own: the answer is an [`Appended`].
    Append(AppendEntriesRequest<Types>),
    /// Raft's own: the answer is a [`Voted`].
    Vote(VoteRequest<u64>),
    /// Raft's own: the answer is an [`Installed`].
    Install(InstallSnapshotRequest<Types>),
    /// What the leader alone can do: the answer is a [`Reply`].
    Lead(Request),
    /// Who are you? The answer is the node's number.
    Name,
    /// Join the cluster of the nodes at these addresses. The answer is the address by which the node will be known there.
    Invite(Vec<String>),
    /// Of which cluster are you? The answer is its id, if there is one yet.
    Cluster,
}

pub(super) type Appended = AppendEntriesResponse<u64>;
pub(super) type Voted = VoteResponse<u64>;
pub(super) type Installed = Result<InstallSnapshotResponse<u64>, SnapshotMismatch>;

/// A wish to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Put these into the log.
    Write(Batch),
    /// Up to which entry has whoever reads now to have applied the log?
    ReadIndex,
    /// Make this node a member.
    Join(Candidate),
    /// This node is to be a member no more.
    Remove(u64),
    /// Who is a member, and how far behind?
    Lags,
}

/// All members, and by how many entries of the log each is behind that the leader has reached.
pub(super) type Lags = BTreeMap<u64, Option<u64>>;

/// A node that wants to be a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) node: u64,
    pub(super) address: String,
    /// The cluster that it belongs to already.
    pub(super) cluster: Option<ClusterId>,
    /// It has no log: if it is known as a member, it has lost what it had said yes to.
    pub(super) is_blank: bool,
}

/// What comes of a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    /// It is done: the entries are committed; the node is a member no more.
    Done,
    /// Up to this entry.
    Index(u64),
    /// The node is a voter of this cluster.
    Joined(ClusterId),
    /// The node is not a member; it may take part in Raft from now on, and is to ask again.
    Cleared,
    /// It is under way: ask again.
    Wait,
    /// It never will be.
    Refused(Error),
    /// Another leads, at this address if it is known.
    Elsewhere(Option<String>),
    /// These, and so far.
    Lags(Lags),
}

#[cfg(test)]
mod tests {
    use super::super::entry::{Command, Commit, CommitId, Founding};
    use super::super::state::State;
    use super::*;
    use crate::wire;
    use atoll_model::NodeId;
    use atoll_protocol::Incarnation;
    use atoll_protocol::election::holder::{Proposal, Register};
    use openraft::{
        BasicNode, CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, SnapshotSegmentId, Vote,
    };
    use std::collections::BTreeSet;
    use std::sync::Arc;

    /// One of each command.
    fn commands() -> Batch {
        let value = Register {
            epoch: 2,
            holder: Incarnation { node: NodeId(3), run: 4 },
            renewal: 5,
            proposed_by: Incarnation { node: NodeId(6), run: 7 },
        };
        let change = |key: &[u8], value: Option<&[u8]>| (key.to_vec(), value.map(|value| value.to_vec().into()));
        Batch(vec![
            Command::Found(Arc::new(Founding { cluster: ClusterId(9), values: vec![(vec![1], vec![2, 3].into())] })),
            Command::Commit(Arc::new(Commit {
                id: CommitId { epoch: 2, run: 300, number: 4 },
                settled: 3,
                changes: vec![change(b"a", Some(b"1")), change(b"b", None)],
            })),
            Command::Propose(Proposal { expected: None, value }),
            Command::Fence { epoch: 2, run: 300 },
        ])
    }

    /// A sample of each message in the form that its version has given it, what stands in the log among them. Lines are added here, never changed: nodes that are not upgraded yet read
    /// them, and so do those that start again with an older log.
    #[test]
    fn what_was_once_written_is_written_in_the_same_way() -> Result<(), Error> {
        let id = |index| LogId::new(CommittedLeaderId::new(8, 1), index);
        let nodes: BTreeMap<u64, BasicNode> = [(1, BasicNode::new("a:1")), (2, BasicNode::new("b:2"))].into();
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes);
        let payloads = [EntryPayload::Blank, EntryPayload::Normal(commands()), EntryPayload::Membership(membership)];
        let entries = payloads.into_iter().zip(10..).map(|(payload, index)| Entry { log_id: id(index), payload });
        let (vote, leader_commit) = (Vote::new_committed(8, 1), Some(id(9)));
        let candidate = Candidate { node: 4, address: "d:4".into(), cluster: Some(ClusterId(9)), is_blank: true };
        let meta =
            SnapshotMeta { last_log_id: Some(id(9)), last_membership: Default::default(), snapshot_id: "s".into() };
        let refusal = || Error::new(atoll_model::ErrorKind::ObjectInUse, "no").hint("h");
        let questions = [
            Question::Append(AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: entries.collect(),
                leader_commit,
            }),
            Question::Vote(VoteRequest { vote, last_log_id: Some(id(9)) }),
            Question::Install(InstallSnapshotRequest { vote, meta, offset: 5, data: vec![1, 2], done: true }),
            Question::Lead(Request::Write(commands())),
            Question::Lead(Request::ReadIndex),
            Question::Lead(Request::Join(candidate)),
            Question::Lead(Request::Remove(2)),
            Question::Lead(Request::Lags),
            Question::Name,
            Question::Invite(vec!["a:1".into()]),
            Question::Cluster,
        ];
        let replies = [
            Reply::Done,
            Reply::Index(300),
            Reply::Joined(ClusterId(9)),
            Reply::Cleared,
            Reply::Wait,
            Reply::Refused(refusal()),
            Reply::Elsewhere(Some("a:1".into())),
            Reply::Lags([(1, None), (2, Some(3))].into()),
        ];
        let appended = [
            Appended::Success,
            Appended::PartialSuccess(Some(id(9))),
            Appended::Conflict,
            Appended::HigherVote(Vote::new(8, 1)),
        ];
        let segment = |offset| SnapshotSegmentId { id: "s".into(), offset };
        let installed: [Installed; 2] =
            [Ok(InstallSnapshotResponse { vote }), Err(SnapshotMismatch { expect: segment(1), got: segment(2) })];
        let mut state = State::default();
        commands().0.iter().for_each(|command| state.apply(command, |_| {}));
        let written = questions.iter().map(wire::encode).chain(replies.iter().map(wire::encode));
        let written = written.chain(appended.iter().map(wire::encode)).chain(installed.iter().map(wire::encode));
        let written = written.chain([
            wire::encode(&Voted { vote, vote_granted: true, last_log_id: Some(id(9)) }),
            // What snapshots are made of.
            wire::encode(&state),
        ]);
        let hex = |message: bytes::Bytes| message.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let written = written.map(|message| message.map(hex)).collect::<Result<Vec<_>, _>>()?;
        assert_eq!(written.join("\n"), include_str!("message.hex").trim_end());
        Ok(())
    }
}

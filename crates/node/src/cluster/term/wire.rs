//! Messages between the nodes of a term.
//!
//! Every message starts with a version and the term's epoch. The rest is encoded with `postcard`, so the order of enum
//! variants is part of the format.
//!
//! Two releases must interoperate during a rolling upgrade, so existing messages never change. New variants are
//! appended, and [`NodeRequest::min_version`] returns the version that introduced each. A message carries the oldest
//! version that supports it, so an older node rejects only the requests that it does not support, and the sender
//! proceeds without them. A variant that neither release sends is *retired*, and only keeps its position.
//!
//! Invariant: a message sent in one term is never accepted in another.

use crate::metadata::persist::Purge;
use atoll_model::{
    CatalogVersion, CommitTime, Error, ErrorKind, FragmentId, NodeId, ParticipantId, RelationId, Result, SiteId,
};
use atoll_ports::advisory::AdvisoryLock;
use atoll_ports::mailbox::Notification;
use atoll_ports::monitor::Signal;
use atoll_ports::repair::{LossScope, Repair};
use atoll_ports::slots::{SlotDefinition, SlotTotals};
use atoll_protocol::Incarnation;
use atoll_protocol::locks::{LockNotification, LockReport, Mode};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The newest version of this format.
const VERSION: u8 = 14;
const FIRST_VERSION: u8 = 1;

/// The object of a cluster-wide lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) enum Resource {
    /// The catalog. The lock's attached value is the next free object ID.
    Catalog,
    /// The set of serving replicas, locked exclusively while it changes.
    Serving,
    /// A table: shared while a node's transactions write to it, exclusive while one changes its definition.
    Table(RelationId),
    /// Held exclusively by the node that writes a backup.
    Backup,
}

impl Resource {
    /// The right to begin a commit, which a backup withholds while it takes its snapshots. It has an ID that no table
    /// has, because a coordinator of an earlier release would not understand a new variant.
    pub(crate) const COMMITS: Resource = Resource::Table(RelationId(2));
}

/// The first message of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StreamRequest {
    /// Requests admission to the term, with the node's writer ID for the replicated metadata. The node then sends
    /// [`MemberMessage`]s and receives [`CoordinatorMessage`]s.
    Enter { writer: u64 },
    /// Registers a read on these participants. The reader receives [`ReadInstruction`]s, and responds to each
    /// [`ReadInstruction::Open`] with `()` once it has taken its snapshots.
    Read(Vec<ParticipantId>),
    /// Like [`StreamRequest::Enter`], for a member that has lost its stream.
    Resume(Resumption),
}

/// The state with which a member reconnects to a coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Resumption {
    pub(crate) member: Incarnation,
    pub(crate) coordinator_epoch: u64,
    /// Increases with each stream of the member, so that a delayed request cannot replace a newer one.
    pub(crate) attempt: u64,
    pub(crate) locks: LockReport<Resource>,
}

/// A message from a member to the coordinator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum MemberMessage {
    /// Requests a lock.
    RequestLock(Resource, Mode),
    /// Releases or downgrades a lock, with the mode that remains and the attached value.
    ReleaseLock(Resource, Option<Mode>, u64),
    /// A heartbeat. The number is ignored.
    Heartbeat(u64),
    /// Acknowledges this version of the view, the list of the term's current members.
    AckView(u64),
    /// The member has finished all its work and is leaving.
    Leave,
    /// The member is about to shut down.
    Leaving,
    /// This node was removed from the cluster. Sent only by a node that has been the coordinator.
    Expel(NodeId),
}

/// A message from the coordinator to a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum CoordinatorMessage {
    /// The member is admitted with this incarnation.
    Admitted(Incarnation),
    /// The version and the members of the view.
    View(u64, Vec<Incarnation>),
    /// A lock grant or recall.
    Lock(LockNotification<Resource>),
    /// Never sent.
    RetiredLease,
    /// The members that have sent [`MemberMessage::Leaving`].
    Leaving(Vec<Incarnation>),
}

/// An instruction that a node sends to a reader whose read spans several participants.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReadInstruction {
    /// Take the snapshots.
    Open,
    /// Use the snapshots. No commit of this node was partially applied in the meantime.
    Use,
    /// Consistent snapshots cannot be taken.
    Fail(Error),
}

/// A request to another node. Each variant documents its response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    /// Never sent.
    RetiredCatalog,
    /// Announces that these replicas were purged. Response: `()`.
    Purged(Vec<Purge>),
    /// Announces acknowledged commits that these participants have not applied yet. Response: `()`.
    UnappliedCommits(Vec<ParticipantId>),
    /// Checks that none of the node's commits spanning `new` and one of `others` was partially applied within
    /// `max_age`. Response: `bool`.
    CheckConsistency { others: Vec<ParticipantId>, new: ParticipantId, max_age: Duration },
    /// Requests the oldest catalog version that a transaction still uses. Response: `CatalogVersion`.
    OldestCatalog,
    /// Reports that a site is down, so that its replicas are marked stale. Response: `()`.
    MarkStale(SiteId),
    /// Requests the error that stopped a replica's backfill. Response: `Option<Error>`.
    BackfillError(FragmentId, SiteId),
    /// Lists the moves. Response: `Vec<MoveInfo>`.
    Moves,
    /// Runs a [`RebalanceRequest`](atoll_ports::cluster::RebalanceRequest). Response: `()`.
    Rebalance { leaving: Option<NodeId>, remove: bool, wait: bool },
    /// Lists the node's open transactions. Response: `Vec<TransactionInfo>`.
    Transactions,
    /// Lists the node's recently finished transactions. Response: `Vec<EndedTransaction>`.
    EndedTransactions,
    /// Lists the lock waits of the node's transactions. Response: `Vec<TxnWaits>`.
    Waits,
    /// Manually resolves a transaction. Response: `u64`, the number of branches resolved.
    Resolve(String, bool),
    /// Allocates this many values of a sequence. Response: `i64`, the first value.
    NextValues(RelationId, u32),
    /// Sets a sequence's position. Response: `()`.
    SetSequence(RelationId, i64, bool),
    /// Requests a sequence's position. Response: `(i64, bool)`.
    SequencePosition(RelationId),
    /// Checks that none of the node's commits spanning two of `participants` was partially applied within `max_age`.
    /// Response: `bool`.
    CheckMutualConsistency { participants: Vec<ParticipantId>, max_age: Duration },
    /// Lists the cluster-wide locks that the node's transactions hold and wait for. Response: `Vec<TxnClusterLocks>`.
    ClusterLocks,
    /// Lists the commit timestamps of the transactions in [`NodeRequest::EndedTransactions`], by name. Response:
    /// `Vec<(String, Timestamp)>`.
    CommitTimestamps,
    /// Tries to acquire an advisory lock for a session of this incarnation. Response: `bool`.
    AcquireAdvisory(Incarnation, AdvisoryLock),
    /// Releases advisory locks of this incarnation. Response: `()`.
    ReleaseAdvisory(Incarnation, Vec<AdvisoryLock>),
    /// Never sent.
    RetiredGroups,
    /// Never sent.
    RetiredElect,
    /// Requests the node's fragment loads: with key samples for the given tables, or without for all tables. Response:
    /// `Vec<LoadReading>`.
    Loads(Option<Vec<RelationId>>),
    /// Resets the load counters. Response: `()`.
    ResetLoads,
    /// Runs a repair. Response: `Vec<String>`, which describes the results.
    Repair(Repair),
    /// Never sent.
    RetiredCatalogFormat,
    /// Delivers a numbered batch of notifications from this incarnation. Response: `Option<Incarnation>`, the recipient
    /// if it needs no more until it sends [`NodeRequest::Listening`]. That of release 0.5.0 is `()`.
    Notify(Incarnation, u64, Vec<Arc<Notification>>),
    /// Makes a layout change release its table locks. Response: `()`.
    InterruptLayoutChange(FragmentId),
    /// Observes or signals the node's SQL engine.
    Monitor(MonitorRequest),
    /// Issues a stamp of the change log. Response: `Stamp`.
    Stamp,
    /// Waits for the node's logged commits. Response: `(u32, Vec<SiteId>)`, its incarnation number and the sites at
    /// which an outcome is unknown.
    DrainCommits,
    /// Checks whether a transaction writes without capturing its changes for this change log. Response: `bool`.
    UncapturedWriters(Option<RelationId>),
    /// Assigns, hands over or operates a replica group.
    Hosts(atoll_protocol::hosts::HostRequest),
    /// Checks that the node responds. Response: [`Links::is_store_busy`](super::Links::is_store_busy).
    Ping,
    /// Runs an encoded request if the node is the active coordinator. Response: `Option<Result<Vec<u8>>>`.
    ForCoordinator(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Applies the stored catalog and purge list, after the failure of a node that was changing them. Response: `()`.
    ReloadCatalog,
    /// Lists the advisory locks of this incarnation's sessions. Response: `Vec<AdvisoryLock>`.
    AdvisoryLocks(Incarnation),
    /// Announces a committed change of the catalog and the replicas that it dropped. Response: `()`, once the catalog
    /// is current.
    CatalogDelta(#[serde(with = "serde_bytes")] Vec<u8>, Vec<Purge>),
    /// Discards the node's unused values of a sequence. Response: `()`.
    DiscardSequenceRange(RelationId),
    /// Uses the node's directory of waiting transactions. Response: `Vec<NodeId>`.
    Waiters(DirectoryRequest),
    /// Closes the node's gate for new writers of these tables, and opens it for all others. Response: `()`.
    StopWriters(Vec<RelationId>),
    /// Requests the node's processor counters, if it has any. Response: `Vec<(NodeId, CpuCounters)>`.
    CpuCounters,
    /// Never sent.
    RetiredDrainUntimedCommits,
    /// Reports the sender's oldest open snapshot, whose row versions the node must keep. Response: `()`.
    HoldSnapshot(Option<CommitTime>),
    /// Requests a transaction's exported snapshot, for a node that has the catalog `known`. Response:
    /// `Option<SnapshotMessage>`.
    ExportedSnapshot { transaction: u64, number: u32, known: CatalogVersion },
    /// Stops a relation's new readers or writers. Response: `bool`, true if the node has earlier ones.
    CloseReaderGate(Gate),
    /// Waits briefly for a gate of one of the node's transactions. Response: `bool`, true if it is open.
    AwaitReaderGate(Gate),
    /// Lists the closed gates. Response: `(bool, Vec<Gate>)`, with false if gates of other nodes may be missing.
    ReaderGates,
    /// Asks about one of the node's public transaction IDs. Response: `transaction_status::Status`.
    TransactionStatus(u64),
    /// Uses the replication slots. Response: `u64`.
    Slots(SlotRequest),
    /// Orders the transaction IDs of this incarnation with those of the others.
    TransactionIds(Incarnation, IdRequest),
    /// Prepares or confirms a read of the node's member of a group.
    Member(SiteId, MemberRequest),
    /// Stops the node's commits, because this other cluster has been promoted.
    Superseded(atoll_model::ClusterId),
    /// Announces that a session of this incarnation has run LISTEN. Response: `()`.
    Listening(Incarnation),
}

/// A request of a node that reads another node's member of a group.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum MemberRequest {
    /// Has a timestamp closed for this member. Response: `Option<ClosedPosition>`, once it has applied the batch.
    Close(SiteId, CommitTime),
    /// Checks that the member has stayed complete. Response: `bool`.
    Holds(ClosedPosition),
}

/// A closed timestamp, and the state in which a member has all of its commits.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ClosedPosition {
    /// The member's node.
    pub(crate) holder: Incarnation,
    pub(crate) member: SiteId,
    pub(crate) revision: u64,
    pub(crate) time: CommitTime,
    /// The batch that completes the timestamp.
    pub(crate) index: atoll_protocol::group::Index,
}

/// A request about a node's transaction IDs. Each can be repeated.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum IdRequest {
    /// Requests the highest ID that the node has assigned or skipped. Response: `u64`.
    Last,
    /// Makes all later IDs exceed this one. Response: `()`.
    SkipThrough(u64),
    /// Skips through `last`, and lists the IDs that the snapshot at `at` does not see. Response: `Option<Vec<u64>>`,
    /// with `None` if they are not known.
    Hidden { last: u64, at: CommitTime },
}

/// A request to the coordinator about replication slots. Each can be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SlotRequest {
    /// Returns the end of the change stream. With `is_current`, that is after all acknowledged commits.
    End { is_current: bool },
    /// Acts on one slot.
    Slot { name: String, holder: SlotHolder, action: SlotAction },
}

/// One use of a slot by a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotHolder {
    pub(crate) node: Incarnation,
    /// Unique within the incarnation.
    pub(crate) token: u64,
    pub(crate) pid: i32,
}

/// What a holder does with a slot. The result is an LSN where one is named, and otherwise zero.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SlotAction {
    Create(SlotDefinition),
    Acquire,
    /// Makes a new slot keep the stream from its current end, and returns that.
    Pin,
    /// Advances the position and the totals, and returns the position. The first confirmation is the slot's start.
    Confirm(u64, SlotTotals),
    /// Returns the position, unless the slot is invalidated.
    Check,
    /// Waits briefly for the stream to pass an LSN, and returns its end.
    Await(u64),
    Release,
    Remove,
}

/// A use of a relation that a gate can stop.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Access {
    Read(RelationId),
    Write(RelationId),
}

impl Access {
    pub(crate) fn relation(self) -> RelationId {
        let (Access::Read(relation) | Access::Write(relation)) = self;
        relation
    }
}

/// An access, and the transaction that excludes others from it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Gate {
    pub(crate) access: Access,
    pub(crate) node: Incarnation,
    pub(crate) transaction: u64,
    /// Distinguishes the attempts of a transaction, so that a gate never closes again on its own node.
    pub(crate) attempt: u64,
}

/// A request to the directory of waiting transactions, about the IDs of lock owners at participants.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum DirectoryRequest {
    /// Records that these owners belong to a waiting transaction on the sender.
    Register(Vec<(ParticipantId, u64)>),
    /// Returns the nodes that have registered any of these owners.
    Find(Vec<(ParticipantId, u64)>),
}

/// A request for a node's [`LocalMonitor`](atoll_ports::monitor::LocalMonitor).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum MonitorRequest {
    /// Lists the session with this process ID, or all. Response: `Vec<SessionInfo>`.
    Sessions(Option<i32>),
    /// Response: `bool`, true if the session exists.
    Signal { process_id: i32, started_at: i64, signal: Signal },
    /// Response: `Resources`.
    Resources,
    /// Response: `Vec<HistoryPeriod>`.
    History,
    /// Response: `Vec<JobStatus>`.
    Jobs,
    /// Response: `Option<StatementHistory>`.
    StatementHistory,
    /// Response: `CounterReport`.
    Counters,
    /// Response: `()`.
    ResetCounters(atoll_ports::counters::ResetTarget),
    /// Response: `Vec<SessionDetails>`.
    SessionDetails,
    /// Response: `BTreeMap<i32, SenderState>`.
    Senders,
    /// Response: `BTreeMap<i32, WaitEvent>`.
    Waits,
    /// Response: `Vec<RoleUsage>`.
    RoleUsage,
    /// Response: `BTreeMap<u64, LongCall>`, by transaction.
    LongCalls,
    /// Response: `NodeWork`.
    Work,
    /// Response: `BTreeMap<i32, ClientCertificate>`.
    Certificates,
    /// Lists the files of this extension, or of all. Response: `Result<Vec<ExtensionFiles>>`.
    ExtensionFiles(Option<String>),
    /// Response: `Vec<u8>`.
    ExtensionScript { extension: String, versions: String },
}

impl NodeRequest {
    /// Returns the format version that introduced this request.
    fn min_version(&self) -> u8 {
        match self {
            NodeRequest::CheckMutualConsistency { .. } | NodeRequest::ClusterLocks => 2,
            NodeRequest::CommitTimestamps => 3,
            NodeRequest::AcquireAdvisory(..) | NodeRequest::ReleaseAdvisory(..) => 4,
            NodeRequest::Loads(_) | NodeRequest::ResetLoads => 6,
            NodeRequest::Repair(Repair::AcceptLoss(LossScope::Region(_))) => 14,
            NodeRequest::Repair(_) => 7,
            NodeRequest::Notify(..) => 9,
            NodeRequest::CatalogDelta(..) | NodeRequest::DiscardSequenceRange(_) | NodeRequest::Waiters(_) => 11,
            NodeRequest::Monitor(
                MonitorRequest::Jobs
                | MonitorRequest::SessionDetails
                | MonitorRequest::StatementHistory
                | MonitorRequest::Counters
                | MonitorRequest::ResetCounters(_),
            ) => 12,
            NodeRequest::Monitor(MonitorRequest::Senders) => 13,
            NodeRequest::Monitor(MonitorRequest::Waits | MonitorRequest::RoleUsage | MonitorRequest::Work) => 14,
            NodeRequest::Monitor(MonitorRequest::LongCalls | MonitorRequest::Certificates) => 14,
            NodeRequest::Monitor(MonitorRequest::ExtensionFiles(_) | MonitorRequest::ExtensionScript { .. }) => 14,
            NodeRequest::InterruptLayoutChange(_) | NodeRequest::Monitor(_) => 10,
            NodeRequest::Stamp | NodeRequest::DrainCommits | NodeRequest::UncapturedWriters(_) => 10,
            NodeRequest::Ping | NodeRequest::ForCoordinator(_) => 11,
            NodeRequest::Superseded(_) | NodeRequest::Listening(_) => 14,
            NodeRequest::ReloadCatalog | NodeRequest::AdvisoryLocks(_) => 11,
            NodeRequest::Hosts(atoll_protocol::hosts::HostRequest::Demand(_)) => 13,
            NodeRequest::Hosts(_) => 11,
            NodeRequest::Slots(_) => 13,
            NodeRequest::TransactionIds(..) | NodeRequest::Member(..) => 14,
            NodeRequest::StopWriters(_) | NodeRequest::CpuCounters | NodeRequest::TransactionStatus(_) => 12,
            NodeRequest::HoldSnapshot(_) | NodeRequest::ExportedSnapshot { .. } => 12,
            NodeRequest::CloseReaderGate(_) | NodeRequest::AwaitReaderGate(_) | NodeRequest::ReaderGates => 12,
            _ => FIRST_VERSION,
        }
    }

    /// Returns true if the request may be sent again although a coordinator may have executed it.
    pub(super) fn is_repeatable(&self) -> bool {
        use NodeRequest::{Rebalance, Repair, Resolve, SetSequence};
        !matches!(self, SetSequence(..) | Resolve(..) | Repair(_) | Rebalance { .. })
    }
}

/// Encodes a request for a term.
pub(crate) fn encode_request(epoch: u64, request: &NodeRequest) -> Result<Bytes> {
    encode_with_version(request.min_version(), epoch, request)
}

/// Encodes any other message for a term.
pub(crate) fn encode(epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    encode_with_version(FIRST_VERSION, epoch, message)
}

fn encode_with_version(version: u8, epoch: u64, message: &impl Serialize) -> Result<Bytes> {
    let mut bytes = vec![version];
    postcard::to_extend(&(epoch, message), &mut bytes)
        .map_err(|error| Error::internal(format!("could not encode message: {error}")))?;
    Ok(bytes.into())
}

/// Decodes a message of the term `epoch`.
///
/// # Errors
/// - `CoordinatorChanged` if the message belongs to another term.
/// - `NotSupported` if it requires a later version.
/// - `ProtocolViolation` if it is malformed.
pub(crate) fn decode<T: DeserializeOwned>(epoch: u64, message: &[u8]) -> Result<T> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("malformed message: {error}"));
    match message.split_first() {
        Some((FIRST_VERSION..=VERSION, rest)) => {
            let (message_epoch, rest) = postcard::take_from_bytes::<u64>(rest).map_err(malformed)?;
            if message_epoch != epoch {
                return Err(term_ended());
            }
            postcard::from_bytes(rest).map_err(malformed)
        }
        _ => {
            Err(Error::unsupported("message from a node of a later version is not supported")
                .hint("Upgrade this node."))
        }
    }
}

/// Returns the error for a node that is no longer a member of its term, and may neither read nor write.
pub(crate) fn term_ended() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "this node has lost contact with the cluster coordinator")
        .hint("Retry the transaction.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::advisory::AdvisoryKey;

    #[test]
    fn rejects_message_from_another_term() -> Result<()> {
        let message = encode(3, &NodeRequest::OldestCatalog)?;
        assert!(matches!(decode(3, &message)?, NodeRequest::OldestCatalog));
        let error_kind = |message: &[u8]| decode::<NodeRequest>(4, message).map(drop).map_err(|error| error.kind());
        assert_eq!(error_kind(&message), Err(ErrorKind::CoordinatorChanged));
        assert_eq!(error_kind(&[VERSION]), Err(ErrorKind::ProtocolViolation));
        assert_eq!(error_kind(&[VERSION + 1, 0]), Err(ErrorKind::NotSupported));
        Ok(())
    }

    /// Checks a sample of each message against its released encoding. Add lines but never change them, because nodes
    /// that are not upgraded yet must decode them.
    #[test]
    fn message_encoding_is_stable() -> Result<()> {
        let site = SiteId(3);
        let table = RelationId(300);
        let incarnation = Incarnation { node: NodeId(2), number: 5 };
        let participants = || vec![ParticipantId(1), ParticipantId(200)];
        let text = "atoll_1".to_owned();
        let max_age = Duration::from_millis(7);
        let advisory = AdvisoryLock { key: AdvisoryKey::Two(-1, 300), shared: true, session: 4, number: 5 };
        let messages = [
            encode_request(9, &NodeRequest::Purged(vec![(site, FragmentId(4))])),
            encode_request(9, &NodeRequest::UnappliedCommits(participants())),
            encode_request(
                9,
                &NodeRequest::CheckConsistency { others: participants(), new: ParticipantId(3), max_age },
            ),
            encode_request(9, &NodeRequest::OldestCatalog),
            encode_request(9, &NodeRequest::MarkStale(site)),
            encode_request(9, &NodeRequest::BackfillError(FragmentId(4), site)),
            encode_request(9, &NodeRequest::Moves),
            encode_request(9, &NodeRequest::Rebalance { leaving: Some(NodeId(2)), remove: true, wait: false }),
            encode_request(9, &NodeRequest::Transactions),
            encode_request(9, &NodeRequest::EndedTransactions),
            encode_request(9, &NodeRequest::Waits),
            encode_request(9, &NodeRequest::Resolve(text, true)),
            encode_request(9, &NodeRequest::NextValues(table, 10)),
            encode_request(9, &NodeRequest::SetSequence(table, -1, true)),
            encode_request(9, &NodeRequest::SequencePosition(table)),
            encode_request(9, &NodeRequest::CheckMutualConsistency { participants: participants(), max_age }),
            encode_request(9, &NodeRequest::ClusterLocks),
            encode_request(9, &NodeRequest::CommitTimestamps),
            encode_request(9, &NodeRequest::AcquireAdvisory(incarnation, advisory)),
            encode_request(9, &NodeRequest::ReleaseAdvisory(incarnation, vec![advisory])),
            encode(9, &StreamRequest::Enter { writer: 6 }),
            encode(9, &StreamRequest::Read(participants())),
            encode(9, &MemberMessage::RequestLock(Resource::Table(table), Mode::Exclusive)),
            encode(9, &MemberMessage::ReleaseLock(Resource::Serving, Some(Mode::Shared), 8)),
            encode(9, &MemberMessage::Heartbeat(8)),
            encode(9, &MemberMessage::AckView(8)),
            encode(9, &MemberMessage::Leave),
            encode(9, &CoordinatorMessage::Admitted(incarnation)),
            encode(9, &CoordinatorMessage::View(8, vec![incarnation])),
            encode(9, &CoordinatorMessage::Lock(LockNotification::Granted(Resource::Catalog, Mode::Exclusive, 8))),
            encode(9, &CoordinatorMessage::Lock(LockNotification::Recalled(Resource::Catalog, None))),
            encode(9, &ReadInstruction::Open),
            encode(9, &ReadInstruction::Use),
            encode_request(9, &NodeRequest::Loads(Some(vec![table]))),
            encode_request(9, &NodeRequest::ResetLoads),
            encode(9, &CoordinatorMessage::Leaving(vec![incarnation])),
        ];
        let hex = |message: Bytes| message.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let messages = messages.into_iter().map(|message| message.map(hex)).collect::<Result<Vec<_>>>()?;
        assert_eq!(messages.join("\n"), include_str!("wire.hex").trim_end());
        Ok(())
    }
}

//! The protocol for accessing another node's sites.
//!
//! An RPC stream carries one branch of a transaction. The client's first frame is a [`StreamHeader`], and all others
//! are [`Command`]s, which the server starts in order. Each request has a number. Responses are sent as they become
//! ready, and consist of that number (`u64`), the branch's [`BranchStatus`], and the result type that the request
//! documents. An unsolicited message from the server has the number 0 and is a [`Notification`]. Everything is encoded
//! with `postcard`, so the order of enum variants is part of the format.
//!
//! Nodes of different versions must interoperate during a rolling upgrade. The types here, and those that they contain,
//! must therefore never change. Add new variants at the end of an enum, or new data after the end of a message, where
//! earlier versions ignore it. Each addition increments [`VERSION`], and a node is sent only what its
//! [version](super::peer::Peer::protocol_version) supports. Table definitions may gain fields; see [`Definition`].
//!
//! Invariant: a table definition is sent to a node once and is referred to by its number afterwards.

use atoll_model::{ColumnMask, CommitTime, Error, ErrorKind, FragmentId, IndexId, Result, SiteId, Table, Value};
use atoll_ports::calls::{CallCommit, ShippedCall};
use atoll_ports::group::{Blob, LogRequest, MemberId, PhysicalRequest, ResolveRequest, VoteRequest};
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::site::{
    BranchOptions, CommitTiming, GuardedInsert, IndexStep, KeyRange, LockMode, LockWait, PreparedName, RangeEnd,
    RangeScan, RowChange, ScanRequest, SkipScan, StepAction,
};
use atoll_ports::statistics::SampleEffort;
use atoll_ports::work::WorkCounts;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The current protocol version. That of release 0.5.0 is 12.
pub(super) const VERSION: u16 = 13;

/// The first version with [`SiteRequest::BeginPurge`].
pub(super) const PURGE_TICKET_VERSION: u16 = 13;

/// The first version with [`SiteRequest::ReadUnlessPrepared`].
pub(super) const CHECKED_READ_VERSION: u16 = 13;

/// The first version with [`Command::Release`].
pub(super) const RELEASE_VERSION: u16 = 13;

/// The first version with [`Command::ReportRowsRead`].
pub(super) const ROWS_READ_VERSION: u16 = 13;

/// The first version with [`Request::ScanFirstRows`].
pub(super) const FIRST_ROWS_VERSION: u16 = 13;

/// The first version with [`Request::SkipScan`] and [`Request::DistinctScan`].
pub(super) const SKIP_SCAN_VERSION: u16 = 13;

/// The version in every [`SenderHeader`].
pub(super) const MIN_VERSION: u16 = 2;

/// The flow control window: the number of a scan's batches that may be sent but not yet consumed.
pub(super) const SCAN_WINDOW: u32 = 4;

/// The byte that follows a successful response if the branch is [large](atoll_ports::site::LargeCommits::is_large).
/// Versions before 13 neither send nor read it.
pub(super) const LARGE_BRANCH: u8 = 1;

/// The request number of unsolicited messages from the server.
pub(super) const NOTIFICATION_NUMBER: u64 = 0;

/// The header that precedes every probe and stream. It comes first, so that a node of any version can read it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct SenderHeader {
    /// The oldest protocol version that can read the start of the message.
    pub(super) version: u16,
    /// The coordinator's epoch.
    pub(super) epoch: u64,
    /// The sender's incarnation number. Its requests are rejected once that incarnation has ended.
    pub(super) incarnation: u32,
}

impl SenderHeader {
    /// Checks that the sender's protocol version is supported.
    ///
    /// # Errors
    /// `NotSupported` if it is not.
    pub(super) fn check(self) -> Result<()> {
        if (MIN_VERSION..=VERSION).contains(&self.version) {
            return Ok(());
        }
        let message = format!(
            "unsupported site protocol version {}: this node supports versions {MIN_VERSION} to {VERSION}",
            self.version
        );
        Err(Error::unsupported(message).hint("Upgrade the node that has the older version."))
    }
}

/// The site id of a shared stream, which has no branch and carries only site requests.
pub(super) const NO_BRANCH: SiteId = SiteId(0);

/// The start of a stream, after its [`SenderHeader`]. If the branch works for a role, the frame then ends with its
/// [`RoleTerms`](atoll_ports::scheduler::RoleTerms) and the optional process ID of its session, which versions before
/// 13 ignore.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct StreamHeader {
    /// One of the participant's sites, or [`NO_BRANCH`].
    pub(super) site: SiteId,
    /// The options of the branch.
    pub(super) options: BranchOptions,
}

/// A message from the client on a stream.
#[derive(Serialize, Deserialize)]
pub(super) enum Command<'a> {
    /// Starts a new statement.
    BeginStatement,
    /// Creates a savepoint. Savepoints are numbered consecutively from 0.
    Savepoint,
    /// Rolls back to the given savepoint and keeps it.
    RollbackTo(u64),
    /// Cancels a request. The server need not execute it.
    Cancel(u64),
    /// Grants a scan credit for the given number of consumed batches.
    Credit(u64, u32),
    /// A request and its number.
    Request(u64, Request<'a>),
    /// Applies changes before any later command starts. If that fails, the branch is rolled back, and the error is the
    /// response to every later request.
    Write(ReplicaRef, Cow<'a, [RowChange]>),
    /// Sets the timestamp of later reads.
    ReadAt(CommitTime),
    /// Decides the timestamp of the commit.
    SetCommitTiming(CommitTiming),
    /// Changes the timeout of later lock waits.
    SetLockTimeout(std::time::Duration),
    /// Asks for a [`Notification::Work`] before each response to the request that follows with this number.
    CountWork(u64),
    /// Frees the given savepoint and all later ones. The next savepoint gets its number.
    Release(u64),
    /// Asks for [`Notification::RowsRead`] while a later query, whose work is counted, returns nothing.
    ReportRowsRead,
}

/// A request on a stream. Each variant documents the `Ok` type of its response.
#[derive(Serialize, Deserialize)]
pub(super) enum Request<'a> {
    /// `()`
    TakeSnapshot,
    /// `Option<Row>`
    Get(ReplicaRef, Cow<'a, [Value]>),
    /// A sequence of [`ScanFrameKind`]s. Each [`ScanFrameKind::Batch`] is followed by a piece of an Arrow IPC stream.
    Scan(ReplicaRef, ScanRequest),
    /// `Vec<LockedRow>`
    Lock(ReplicaRef, Cow<'a, [Vec<Value>]>, LockMode, LockWait),
    /// `Option<Row>`
    FindUnique(ReplicaRef, Option<IndexId>, Cow<'a, [Value]>, LockMode),
    /// `()`
    Apply(ReplicaRef, Cow<'a, [RowChange]>),
    /// Only releases up to 0.5.0 send it. The response is `NotSupported`, after which they lock and write the row.
    UpdateRow(ReplicaRef, Cow<'a, [Value]>, Cow<'a, [(usize, SiteExpr)]>),
    /// `()`
    BuildIndex(ReplicaRef, IndexId),
    /// `()`
    Define(ReplicaRef, Definition),
    /// `PlacementCheck`
    Misplaced(ReplicaRef),
    /// `Digest`
    Digest(ReplicaRef, Cow<'a, KeyRange>),
    /// `Vec<Drift>`
    Drift(ReplicaRef),
    /// `()`
    Clear(ReplicaRef),
    /// `Timestamp`. The number identifies the commit for a later [`SiteRequest::Outcome`].
    Commit(u64),
    /// `()`
    Prepare(Cow<'a, PreparedName>),
    /// The response that the [`SiteRequest`] documents.
    Site(SiteRequest<'a>),
    /// The same response as for [`Request::Scan`], but with batches of any size.
    Query(Box<SiteQuery<ReplicaRef>>),
    /// `Option<u64>`.
    Version(ReplicaRef),
    /// `()`.
    ApplyOnce(ReplicaRef, Cow<'a, [RowChange]>, Cow<'a, str>),
    /// Like [`Request::UpdateRow`].
    UpdateReturning(ReplicaRef, Cow<'a, [Value]>, Cow<'a, [(usize, SiteExpr)]>),
    /// `Option<(ParticipantId, Vec<ViewToken>)>`, for the given plan format. The tokens are valid until the request is
    /// cancelled, or until an error follows as a second response.
    ShareViews(Vec<ReplicaRef>, Cow<'a, str>),
    /// `PhysicalResponse`.
    Physical(MemberId, PhysicalRequest),
    /// [`DECLINED_PLAN`]. Only release 0.5.0 sends it.
    RunPlan(Vec<ReplicaRef>, Box<EncodedPlan>),
    /// Never sent.
    RetiredApplyAndLockParents(Retired),
    /// `CommitTime`.
    Vote(VoteRequest),
    /// `CallOutcome`.
    Call(Box<Cow<'a, ShippedCall>>),
    /// Like [`Request::UpdateRow`].
    UpdateAndRead(ReplicaRef, Cow<'a, [Value]>, Cow<'a, [(usize, SiteExpr)]>),
    /// Like [`Request::Scan`], but the response may also have [`ScanFrameKind::Rows`].
    ScanRows(ReplicaRef, ScanRequest),
    /// Like [`Request::ScanRows`]. If the scan may stop early, its second batch is read only after a
    /// [`Command::Credit`].
    ScanRanges(ReplicaRef, Box<RangeScan>),
    /// `Vec<StepResult>`.
    Steps(Vec<(ReplicaRef, Cow<'a, StepAction>)>),
    /// `Option<CommitTime>`. It concerns the next [`Request::Call`].
    CommitNextCall(VoteRequest, CallCommit),
    /// `Option<LockedRow>`.
    LockExisting(ReplicaRef, Cow<'a, [Value]>, LockMode, LockWait),
    /// `()`. It is sent only after a response has ended with [`LARGE_BRANCH`].
    BuildCommit { may_prepare: bool },
    /// `IndexStepResult`.
    IndexStep(ReplicaRef, IndexId, IndexStep),
    /// Like [`Request::ScanRanges`], with [`RangeScan::rows_per_range`].
    ScanFirstRows(ReplicaRef, Box<RangeScan>, usize),
    /// Like [`Request::ScanRanges`], with [`RangeScan::skip_scan`].
    SkipScan(ReplicaRef, Box<RangeScan>, SkipScan),
    /// Like [`Request::SkipScan`], with [`SkipScan::only_entry`].
    DistinctScan(ReplicaRef, Box<RangeScan>, SkipScan, RangeEnd),
}

impl Request<'_> {
    /// Returns false if the request certainly leaves all rows as they are.
    pub(super) fn may_write(&self) -> bool {
        if let Request::Call(call) = self {
            return call.scope.may_write();
        }
        !matches!(
            self,
            Request::TakeSnapshot
                | Request::Get(..)
                | Request::Lock(..)
                | Request::LockExisting(..)
                | Request::FindUnique(..)
                | Request::RunPlan(..)
        )
    }
}

/// A query that a node of release 0.5.0 asks a group's host to run.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedPlan {
    id: [u8; 16],
    plan: Option<Blob>,
    arguments: Blob,
    /// Present if the query locks rows. The sender then counts on the definitions being pinned.
    pub(super) lock_wait: Option<LockWait>,
}

/// The response after which that node runs the query itself: the first variant of an enum, and three empty lists.
pub(super) const DECLINED_PLAN: [u8; 4] = [0; 4];

/// A request that belongs to no branch. Each variant documents the `Ok` type of its response.
#[derive(Serialize, Deserialize)]
pub(super) enum SiteRequest<'a> {
    /// `Vec<Result<Option<Row>>>`: committed rows.
    Read(Vec<RowRequest<'a>>),
    /// `FragmentStatistics`
    Statistics(SiteId, FragmentId),
    /// `()`
    Purge(SiteId, FragmentId),
    /// `Vec<PreparedBranch>`
    Prepared(SiteId),
    /// `FinishOutcome`
    Finish(SiteId, Cow<'a, PreparedName>, bool),
    /// The [`Outcome`] of a commit that was sent to the given server process.
    Outcome { server_process_id: u64, commit: u64 },
    /// Never sent.
    RetiredCommitActivity(Retired),
    /// `bool`.
    InsertGuarded(ReplicaRef, Cow<'a, GuardedInsert>),
    /// `ReplicaSample`.
    Sample(ReplicaRef, SampleEffort),
    /// `Vec<SegmentUsage>`.
    SegmentUsage(SiteId),
    /// `LogResponse`.
    MemberLog(MemberId, LogRequest),
    /// `FinishOutcome`.
    FinishAt(SiteId, Cow<'a, PreparedName>, CommitTime),
    /// `ResolveResponse`.
    Resolve(SiteId, ResolveRequest),
    /// `Vec<GraphStatus>`.
    GraphStatuses(SiteId),
    /// `u64`: the ticket for a purge at an embedded site. Earlier tickets for the replica become invalid.
    BeginPurge(SiteId, FragmentId),
    /// `()`. Unlike `Purge`, it has no effect if it arrives after a later attempt.
    PurgeWithTicket(SiteId, FragmentId, u64),
    /// Like `Read`, at embedded sites. A row gets `LockTimeout` if a prepared transaction has written its fragment.
    ReadUnlessPrepared(Vec<RowRequest<'a>>),
}

/// A request to read one committed row.
#[derive(Serialize, Deserialize)]
pub(super) struct RowRequest<'a> {
    pub(super) replica_ref: ReplicaRef,
    pub(super) key: Cow<'a, [Value]>,
    /// The required columns. The others may be returned as NULL.
    pub(super) columns: ColumnMask,
}

/// A reference to one replica of a fragment.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReplicaRef {
    pub(super) site: SiteId,
    pub(super) fragment: FragmentId,
    /// The number of the table's definition.
    pub(super) table: u64,
    /// The definition, unless the node already has it.
    pub(super) definition: Definition,
}

/// An optional table definition. It omits the list of fragments, which a replica does not need.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Definition {
    None,
    /// Never sent.
    RetiredPositional(Retired),
    /// The catalog's JSON storage format, which tolerates added and missing fields.
    Json(#[serde(with = "stored")] Box<Table>),
    /// The same JSON, which the node parses only if it lacks the definition.
    Unparsed(String),
    /// `None` or `Json`, with the replica's [needed](atoll_ports::site::Replica::needed) columns.
    Projected(ColumnMask, Option<JsonTable>),
}

/// A table in the format of [`Definition::Json`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct JsonTable(#[serde(with = "stored")] pub(super) Box<Table>);

impl Definition {
    pub(super) fn new(table: &Table) -> Definition {
        let table = Table { fragments: Default::default(), repartitioning: Default::default(), ..table.clone() };
        Definition::Json(Box::new(table))
    }

    pub(super) fn table(self) -> Option<Box<Table>> {
        match self {
            Definition::None => None,
            Definition::RetiredPositional(retired) => match retired {},
            Definition::Json(table) => Some(table),
            Definition::Unparsed(json) => Table::from_json(&json).ok().map(Box::new),
            Definition::Projected(_, table) => table.map(|table| table.0),
        }
    }

    pub(super) fn needed(&self) -> ColumnMask {
        if let Definition::Projected(needed, _) = self { *needed } else { ColumnMask::ALL }
    }
}

/// The content of a variant that only keeps the positions of the later ones. A message with it fails to decode.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Retired {}

/// Serializes a table as a JSON string inside a message.
mod stored {
    use super::Table;
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(table: &Table, serializer: S) -> Result<S::Ok, S::Error> {
        table.to_json().map_err(S::Error::custom)?.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Table>, D::Error> {
        Table::from_json(&String::deserialize(deserializer)?).map(Box::new).map_err(D::Error::custom)
    }
}

/// The kind of a scan's response frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum ScanFrameKind {
    Batch,
    End,
    /// A `Vec<Row>` follows. No `End` follows the last one.
    Rows {
        is_last: bool,
    },
}

/// The state of a branch, reported with each response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct BranchStatus {
    /// The value of [`atoll_ports::site::Branch::has_writes`].
    pub(super) writes: bool,
    /// The value of [`atoll_ports::site::Branch::has_locks`].
    pub(super) locks: bool,
}

/// The outcome of a commit whose response was lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The commit succeeded or failed with this result.
    Completed(Result<atoll_model::Timestamp>),
    /// The commit has not arrived, and will be rejected if it does.
    NotReceived,
    /// The outcome is no longer recorded.
    Unknown,
}

/// An unsolicited message from the server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Notification {
    /// Sent first, when the branch starts.
    Greeting(Greeting),
    /// The lock owners that the branch is waiting for.
    Blocked(Vec<u64>),
    /// The work for a request since its previous response.
    Work(u64, WorkCounts),
    /// Rows that a query has read for its next response. The [`Notification::Work`] of that response omits them.
    RowsRead(u64, u64),
}

/// Identifies the server's process and the branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    /// A random id generated at process start. The server's in-memory state is valid only while this id is unchanged.
    pub(super) process_id: u64,
    /// The id of the branch as a lock owner at the participant.
    pub(super) owner: u64,
}

/// Appends an encoded value.
pub(super) fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    postcard::to_extend(value, out)
        .map_err(|e| Error::internal(format!("could not encode message for another node: {e}")))
}

/// Decodes a value and advances `bytes` past it.
pub(super) fn read<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|e| malformed_message(&e))?;
    *bytes = rest;
    Ok(value)
}

/// Returns the error for a malformed message.
pub(super) fn malformed_message(reason: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::ProtocolViolation, format!("invalid message from another node: {reason}"))
}

#[cfg(test)]
mod tests;

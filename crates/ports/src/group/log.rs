//! The requests that a group's driver sends to an embedded member, which keeps the group's batches in its node log.
//!
//! A member's state is in two places, which lose unflushed writes independently:
//!
//! - The node log has the promised epoch, the driver's opaque metadata and the batches.
//! - The store has the rows, the [`Applied`] position, the commit markers, and one opaque *definition* for each
//!   fragment that belongs to the group.
//!
//! The member reports both as they are, and the driver decides whether they match. [Purging](crate::site::Site::purge)
//! the fragment that has the group's ID stops the applier, and removes all of this state except the rows.
//!
//! Invariants:
//! - The member applies each committed entry once and in order, atomically with the applied position. If an entry's
//!   marker exists, only the marker is deleted. The applier first waits for a branch that has written that marker.
//! - It applies only batches that are durable in its own log, and that a request has declared committed.
//! - It deletes batches only up to the checkpoint of an applied position that is durable in the store.

use super::batch::{Blob, CommitMarker, Pieces};
use super::copy::{CopiedPiece, CopyRange, FragmentOutline};
use atoll_model::{FragmentId, SiteId};
use serde::{Deserialize, Serialize};

/// The size at which a piece is full, in bytes. Only a single large value makes it much larger.
pub const PIECE_BYTES: usize = 1 << 20;

/// The same for the pieces of a transaction after its first. A small commit can wait for one of them to be replicated.
/// It fits the flow-control window of a stream between nodes.
pub const PART_BYTES: usize = 240 << 10;

/// The number of bytes of batches that are read or appended at a time, unless a single batch is larger.
pub const TRANSFER_BYTES: usize = 4 << 20;

/// The bit that is set in [`LogState::restore_count`] while a member is *unsure*: its log may have lost acknowledged
/// writes.
pub const UNSURE_BIT: u64 = 1 << 63;

/// A member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberId {
    /// The group.
    pub group: SiteId,
    /// The embedded site.
    pub site: SiteId,
}

/// Identifies one seal. A member forgets the session when it restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The driver's epoch.
    pub epoch: u64,
    /// A random number.
    pub session: u64,
}

/// The last batch that a member has applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The batch's index. It exceeds the end of the log while a rebuilt member catches up.
    pub index: u64,
    /// The epoch in its header.
    pub epoch: u64,
    /// The checkpoint in its header.
    pub checkpoint: u64,
}

/// The state of a member. The first four fields have their defaults if the node log has nothing for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    /// The promised epoch.
    pub epoch: u64,
    /// The driver's metadata.
    pub metadata: Blob,
    /// The last batch that is deleted, or that a `Trim` has released. A crash can lower it.
    pub trimmed: u64,
    /// The last batch, or `trimmed` if there is none.
    pub last: u64,
    /// The position in the store, if it has one and no copy is unfinished. It is read after `trimmed` and before `last`.
    pub applied: Option<Applied>,
    /// The store's [restore count](super::RESTORE_COUNT), and the [`UNSURE_BIT`].
    pub restore_count: u64,
    /// True if the fragment with the group's ID has any key. Earlier releases kept the log there.
    pub has_table: bool,
}

/// A request to a member. See [`EmbeddedStore::member_log`](crate::site::EmbeddedStore::member_log).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LogRequest {
    /// Returns `State`, and writes nothing.
    Inspect,
    /// Returns `Batches`: at least one, and about [`TRANSFER_BYTES`] at most. Fails with `DataCorrupted` if `first`
    /// is missing.
    Read {
        /// The first batch.
        first: u64,
        /// The last batch that may be returned.
        last: u64,
    },
    /// Durably promises the epoch, in a new empty log if there is none, and returns `State`. A command with another
    /// fence takes effect before that state is read, or never. The applier may keep running.
    Seal(Fence),
    /// Runs a command if the fence is that of the last seal, and returns `Done`.
    Fenced(Fence, LogCommand),
    /// Returns `LastLost`. Send it only to a member that has reported the [`UNSURE_BIT`], and so knows this request.
    LastLost,
    /// Returns the `Outline` of a donor, if the fence is that of its last seal. Release 0.5.0 lacks this request, and
    /// the following ones.
    Outline(Fence),
    /// Returns the first piece of a range as `Copied`, if the fence is that of the last seal.
    Copy(Fence, CopyRange),
    /// Returns the `CopyCheckpoint`.
    CopyCheckpoint,
}

/// A request that needs a seal. Its effect is durable when it returns, unless stated otherwise.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LogCommand {
    /// Does nothing, and waits neither for the disk nor for other commands.
    Probe,
    /// Appends batches. Fails with `DataCorrupted` unless `first` follows the last batch.
    Append {
        /// The index of the first batch.
        first: u64,
        /// The batches.
        batches: Vec<Blob>,
        /// Lets the member apply its log up to this index, or to its new end if that is lower. It does so in the
        /// background, within about 50 ms.
        committed: u64,
    },
    /// Applies the log at once. Returns when that is done or after about a second, and does not delay other commands.
    /// Fails with the applier's error if an attempt fails. Each `Apply` allows another attempt.
    Apply {
        /// As in `Append`.
        committed: u64,
        /// True to make the returned position durable.
        sync: bool,
    },
    /// Atomically replaces the metadata and deletes the end of the log.
    Update {
        /// The new metadata.
        metadata: Blob,
        /// The last batch to keep, or `None` for all. The command fails with `DataCorrupted` if it would delete a batch
        /// that was declared committed.
        keep: Option<u64>,
    },
    /// Releases the batches up to this index, or up to the applied checkpoint if that is lower. It does not wait for
    /// the disk: the member deletes them later.
    Trim(u64),
    /// Stops the applier and waits for it, forgets the commit index, and deletes the applied position. No copy
    /// can resume afterwards.
    Invalidate,
    /// Stores a piece from [`PhysicalRequest::Copy`]. It need not be durable before the next `Restart`.
    Load(Blob),
    /// Stops the applier as `Invalidate` does. Then stores the position and the definitions, and syncs the store. Then
    /// atomically replaces the metadata, and the batches with an empty log that is trimmed up to the checkpoint.
    Restart {
        /// The position that the rows have.
        applied: Applied,
        /// Definitions to add.
        definitions: Vec<(FragmentId, String)>,
        /// The new metadata.
        metadata: Blob,
    },
    /// Deletes the keys of the fragment with the group's ID, and nothing else. See [`LogState::has_table`].
    DropTable,
    /// Clears the [`UNSURE_BIT`]. Send it only to a member that has reported that bit.
    Confirm,
    /// Deletes the keys of a fragment. That need not be durable before `Remove`. Release 0.5.0 lacks this command.
    Purge(FragmentId),
    /// Removes the member's log and its own keys, which ends the seal. Release 0.5.0 lacks this command.
    Remove,
    /// Stores the definitions and sizes of a donor on an empty member. That need not be durable before the next
    /// `Restart`. Release 0.5.0 lacks this command, and the following ones.
    BeginCopy {
        /// The donor's fragments.
        fragments: Vec<FragmentOutline>,
        /// The driver's opaque record of the progress.
        checkpoint: Blob,
    },
    /// Keeps a [`CopiedPiece`] for the next `SaveCopy`. A seal or a failed command discards all staged pieces.
    Stage(Blob),
    /// Atomically stores the staged pieces and a new checkpoint. That need not be durable before the next `Restart`.
    SaveCopy(Blob),
    /// Deletes the checkpoint.
    EndCopy,
    /// Builds the commit of a transaction that has no entry yet, while the applier continues. Returns once the member
    /// could apply that commit quickly. Fails with `NotInPrerequisiteState` unless it has applied the parts.
    ///
    /// The build is not durable, and changes no rows. It continues if the request is cancelled. If the last piece is
    /// empty, the commit may have further pieces. Release 0.5.0 lacks this command, and the following one.
    Build(Pieces),
    /// Fails with `DiskFull` unless the member's disk has room for this many bytes.
    CheckSpace(u64),
}

/// The response to a [`LogRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LogResponse {
    /// The member's state.
    State(LogState),
    /// Consecutive batches.
    Batches(Vec<Blob>),
    /// The position that new snapshots see, or the default if there is none.
    Done(Applied),
    /// The last batch that the member is known to have lost, or 0.
    LastLost(u64),
    /// The position of a snapshot, and the fragments that are defined in it, in ascending order.
    Outline(Applied, Vec<FragmentOutline>),
    /// A piece of a copy.
    Copied(CopiedPiece),
    /// The last checkpoint of an unfinished copy, if there is one.
    CopyCheckpoint(Option<Blob>),
}

/// A request to a branch on a member. See [`EmbeddedWrites::physical`](crate::site::EmbeddedWrites::physical).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PhysicalRequest {
    /// Ends the branch's statements, does what `Mark` does, and returns the first `Piece` of its writes and size
    /// changes. Pieces name no site, and contain neither the marker nor its lock. Fails if the branch has failed.
    ///
    /// It [protects](crate::site::EmbeddedWrites::protect_commit) the commit and validates a serializable branch, so
    /// that no conflict can make the commit fail. The branch must not be prepared afterwards.
    Export {
        /// The branch's marker.
        marker: CommitMarker,
        /// Definitions to write first, without locks. They are part of the pieces.
        definitions: Vec<(FragmentId, String)>,
        /// True to include the locks. A table has the same ID on all members.
        with_locks: bool,
    },
    /// Returns the next `Piece` of the export.
    ExportNext,
    /// Repeats the writes and acquires the locks of an exported piece, to recreate a prepared branch. Returns `Done`.
    Import(Blob),
    /// Locks and writes a marker, and returns `Done`. Fails if the branch has lost its locks.
    Mark(CommitMarker),
    /// Makes the branch read the writes of a piece, and returns `Done`. It takes no lock. The pieces may come from
    /// many transactions, in the order of the log. The branch may commit only if another one holds their locks.
    Overlay(Blob),
    /// Returns the next `Piece` of a copy of the branch's snapshot: first the definitions and the markers, then the
    /// keys and sizes of all defined fragments. It is used only while a node runs release 0.5.0.
    Copy,
    /// Returns the `Applied` position in the branch's view.
    Applied,
    /// Returns the `Definitions` in the branch's view, in the order of their fragments.
    Definitions,
    /// Returns the `Markers` in the branch's view.
    Markers,
    /// Does the long part of an exported branch's commit, and returns `Done`. Release 0.5.0 lacks this request.
    Build,
}

/// The response to a [`PhysicalRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PhysicalResponse {
    /// The request succeeded.
    Done,
    /// A piece, which has at least one byte.
    Piece {
        /// The encoded piece.
        piece: Blob,
        /// True if no piece follows.
        is_last: bool,
    },
    /// The applied position, if there is one.
    Applied(Option<Applied>),
    /// The group's fragments and their definitions.
    Definitions(Vec<(FragmentId, String)>),
    /// The commit markers.
    Markers(Vec<CommitMarker>),
}

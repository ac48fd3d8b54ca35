//! What nodes say to each other about sites.
//!
//! A conversation is a transaction's branch: the client's first frame is an [`Opening`], all others are [`Command`]s, which the server takes in
//! their order. Each request has a number, under which it is answered; answers come when they are there. What the server says of its own accord has
//! the number 0 and is a [`Note`]. An answer is a `u64`, the request's number, and behind it what the request's documentation names, with the
//! [`Standing`] of the branch. Everything is written by `postcard`, so what an enum's variants are is the format.
//!
//! Nodes of two versions work together while a cluster is upgraded one node at a time. So nothing that is here changes any more, nor what it is made of: what is new is another variant
//! behind the others, or stands behind a message's end, where earlier versions do not look; it raises [`VERSION`], and a node is only sent what it
//! [understands](super::peer::Peer::understands). Tables' definitions may grow: see [`Definition`].
//!
//! Invariant: a table's definition goes to a node once; from then on it is meant by its number.

mod early;

use atoll_model::{Error, ErrorKind, FragmentId, IndexId, Result, SiteId, Table, Value};
use atoll_ports::query::{SiteExpr, SiteQuery};
use atoll_ports::site::{BranchOptions, KeyRange, LockMode, LockWait, PreparedName, RowChange, ScanRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The newest version of this format, and the first one that is understood.
pub(super) const VERSION: u16 = 5;
pub(super) const FIRST: u16 = 2;

/// Batches of a scan that are sent before the first of them is used up.
pub(super) const WINDOW: u32 = 4;

/// The number of what the server says of its own accord.
pub(super) const NOTE: u64 = 0;

/// What stands before everything else, so that it can be read whatever comes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Sender {
    /// The oldest version that understands how this begins.
    pub(super) version: u16,
    /// The epoch in whose name it does.
    pub(super) epoch: u64,
    /// The number of its run. Once it was lost, nothing is taken from it any more.
    pub(super) run: u32,
}

impl Sender {
    /// Whether what follows can be understood.
    ///
    /// # Errors
    /// `NotSupported`: only other versions do.
    pub(super) fn check(self) -> Result<()> {
        if (FIRST..=VERSION).contains(&self.version) {
            return Ok(());
        }
        let message =
            format!("version {} of what nodes say of sites, where this one speaks {FIRST} to {VERSION}", self.version);
        Err(Error::unsupported(message).hint("Upgrade the node of the older version."))
    }
}

/// In the place of a site's number, in a conversation that is about no branch.
pub(super) const BESIDE: SiteId = SiteId(0);

/// How a conversation begins, behind its [`Sender`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Opening {
    /// A site of the participant's, or [`BESIDE`].
    pub(super) site: SiteId,
    /// How the branch behaves.
    pub(super) options: BranchOptions,
}

/// What a client says in a conversation.
#[derive(Serialize, Deserialize)]
pub(super) enum Command<'a> {
    /// A new statement begins.
    BeginStatement,
    /// A savepoint, whose number is that of savepoints that there are.
    Savepoint,
    /// Back to the savepoint of this number, which stays.
    RollbackTo(u64),
    /// Nobody waits for the answer to a request any more: it need not be carried out.
    Cancel(u64),
    /// So many batches of a scan were used up.
    More(u64, u32),
    /// A request, with its number.
    Ask(u64, Request<'a>),
}

/// What is asked; behind each, what `Ok` of its answer holds.
#[derive(Serialize, Deserialize)]
pub(super) enum Request<'a> {
    /// `()`
    TakeSnapshot,
    /// `Option<Row>`
    Get(At, Cow<'a, [Value]>),
    /// [`Part`]s, each [`Part::Batch`] with a portion of an Arrow stream behind it.
    Scan(At, ScanRequest),
    /// `Vec<LockedRow>`
    Lock(At, Cow<'a, [Vec<Value>]>, LockMode, LockWait),
    /// `Option<Row>`
    FindUnique(At, Option<IndexId>, Cow<'a, [Value]>, LockMode),
    /// `()`
    Apply(At, Cow<'a, [RowChange]>),
    /// `bool`
    UpdateRow(At, Cow<'a, [Value]>, Cow<'a, [(usize, SiteExpr)]>),
    /// `()`
    BuildIndex(At, IndexId),
    /// `()`
    Define(At, Definition),
    /// `Belonging`
    Misplaced(At),
    /// `Digest`
    Digest(At, Cow<'a, KeyRange>),
    /// `Vec<Drift>`
    Drift(At),
    /// `()`
    Clear(At),
    /// `Timestamp`. The number is drawn for this commit, to ask for it later by [`Question::Outcome`].
    Commit(u64),
    /// `()`
    Prepare(Cow<'a, PreparedName>),
    /// What a [`Question`] is answered by.
    Beside(Question<'a>),
    /// As [`Request::Scan`], without attention to the batches' size.
    Query(Box<SiteQuery<At>>),
    /// `Option<u64>`. As of version 4.
    Version(At),
    /// `()`. As of version 5.
    ApplyOnce(At, Cow<'a, [RowChange]>, Cow<'a, str>),
}

/// What is about no branch of the conversation's; behind each, what `Ok` of its answer holds.
#[derive(Serialize, Deserialize)]
pub(super) enum Question<'a> {
    /// `Vec<Result<Option<Row>>>`: committed rows, all in one snapshot.
    Read(Vec<Wanted<'a>>),
    /// `FragmentStatistics`
    Statistics(SiteId, FragmentId),
    /// `()`
    Purge(SiteId, FragmentId),
    /// `Vec<PreparedBranch>`
    Prepared(SiteId),
    /// `Finished`
    Finish(SiteId, Cow<'a, PreparedName>, bool),
    /// [`Outcome`] of the commit of this number, which this process was asked for.
    Outcome { run: u64, commit: u64 },
}

/// A committed row that somebody wants.
#[derive(Serialize, Deserialize)]
pub(super) struct Wanted<'a> {
    pub(super) at: At,
    pub(super) key: Cow<'a, [Value]>,
    /// What is not among them may come as NULL.
    pub(super) columns: Columns,
}

/// Positions of columns: a bit for each of the first 63, and one for all others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Columns(u64);

impl Columns {
    pub(super) fn new(positions: &[usize]) -> Self {
        Columns(positions.iter().fold(0, |bits, position| bits | 1 << (*position).min(63)))
    }

    pub(super) fn has(self, position: usize) -> bool {
        self.0 >> position.min(63) & 1 == 1
    }
}

/// One copy of one fragment.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct At {
    pub(super) site: SiteId,
    pub(super) fragment: FragmentId,
    /// The number of the table's definition.
    pub(super) table: u64,
    /// The definition, unless the node has it.
    pub(super) definition: Definition,
}

/// A table's definition, if there is one: without the list of fragments, of which a copy knows nothing.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Definition {
    None,
    /// For nodes of version 2, which read the fields of [`Table`] that there were then, and no others.
    Early(#[serde(with = "early")] Box<Table>),
    /// As catalogs are stored, so that nodes understand each other whose tables have more properties, or fewer.
    Stored(#[serde(with = "stored")] Box<Table>),
}

impl Definition {
    /// For a node that understands this version.
    pub(super) fn new(table: &Table, version: u16) -> Definition {
        let table = Box::new(Table { fragments: Default::default(), splitting: Default::default(), ..table.clone() });
        if version < 3 { Definition::Early(table) } else { Definition::Stored(table) }
    }

    pub(super) fn table(self) -> Option<Box<Table>> {
        match self {
            Definition::None => None,
            Definition::Early(table) | Definition::Stored(table) => Some(table),
        }
    }
}

/// JSON within a message.
mod stored {
    use super::Table;
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(table: &Table, to: S) -> Result<S::Ok, S::Error> {
        serde_json::to_string(table).map_err(S::Error::custom)?.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Box<Table>, D::Error> {
        serde_json::from_str(&String::deserialize(from)?).map_err(D::Error::custom)
    }
}

/// What is behind the answers to a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Part {
    Batch,
    End,
}

/// What a branch has done so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Standing {
    /// As [`atoll_ports::site::Branch::has_writes`].
    pub(super) writes: bool,
    /// As [`atoll_ports::site::Branch::has_locks`].
    pub(super) locks: bool,
}

/// What became of a commit whose answer was lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// It was made, or refused.
    Ended(Result<atoll_model::Timestamp>),
    /// It has not arrived, and will be refused if it does.
    Never,
    /// That is not remembered any more.
    Forgotten,
}

/// What a server says of its own accord.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Note {
    /// Comes first.
    Greeting(Greeting),
    /// The owners of locks for which the branch waits.
    Blocked(Vec<u64>),
}

/// Whom the client speaks to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    /// Drawn when the server's process began: what only lives in its memory is known to those of the same number.
    pub(super) run: u64,
    /// The number under which the participant knows the owner of the branch's locks.
    pub(super) owner: u64,
}

/// Writes a value.
pub(super) fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    *out = postcard::to_extend(value, std::mem::take(out))
        .map_err(|e| Error::internal(format!("a message to another node: {e}")))?;
    Ok(())
}

/// Reads a value, and moves on to what is behind it.
pub(super) fn read<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|e| damaged(&e))?;
    *bytes = rest;
    Ok(value)
}

/// A message that cannot be one.
pub(super) fn damaged(why: &dyn std::fmt::Display) -> Error {
    Error::new(ErrorKind::ProtocolViolation, format!("a message of another node cannot be read: {why}"))
}

#[cfg(test)]
mod tests;

//! The entries of a group's log, and their format in the log table. [`encode_physical`] converts them for the node log.
//!
//! A batch consists of a format byte, a [`Header`] and entries, encoded with `postcard`. The order of enum variants is
//! therefore part of the format.
//!
//! A large transaction logs its operations in [`Part`]s while it runs. Each part is a batch without entries.
//!
//! Invariant: in the table, an [`Entry::Commit`] lists all of its operations and parts, even if it was prepared earlier,
//! so applying it needs no other entry. Test: `large_transaction_in_the_log_table_is_atomic_after_crash_at_any_step`.

pub(crate) use atoll_ports::group::CommitMarker;

use super::clock::Writes;
use super::footprint::Footprint;
use atoll_model::{
    CommitId, CommitOutcome, CommitTime, Error, ErrorKind, FragmentId, IndexId, ParticipantId, Result, Row, SiteId,
    Table, Value,
};
use atoll_ports::group::{BATCH_FORMAT, Blob, LogEntry, LogHeader, LoggedCommit, Pieces, Vote};
use atoll_ports::site::{LockMode, PreparedName, RowChange};
use atoll_protocol::Gid;
use atoll_protocol::group::{Epoch, Index};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Format version of everything that members store.
const FORMAT: u8 = 1;
/// Format version of a batch whose header is followed by a [`HeaderExtension`].
const EXTENDED_FORMAT: u8 = 2;

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The epoch in which the batch was first written.
    pub(crate) epoch: Epoch,
    /// The current or incoming leader at that time.
    pub(crate) leader: Option<SiteId>,
    /// An index that precedes the prepare entry and the parts of every transaction that can commit after this batch.
    pub(crate) checkpoint: Index,
    /// True if the batch's only entry may contain DDL, which some servers run outside transactions.
    pub(crate) has_ddl: bool,
    /// Present while the log retains parts.
    #[serde(skip)]
    pub(crate) extension: Option<HeaderExtension>,
}

/// The header fields that only a log with parts needs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct HeaderExtension {
    /// See [`Header::resolved_through`].
    pub(crate) resolved_through: Index,
    /// True if the batch holds a [`Part`].
    pub(crate) is_part: bool,
}

impl Header {
    /// Returns an index that precedes the prepare entry of every transaction that is still in doubt after this batch.
    pub(crate) fn resolved_through(&self) -> Index {
        self.extension.map_or(self.checkpoint, |extension| extension.resolved_through)
    }

    fn is_part(&self) -> bool {
        self.extension.is_some_and(|extension| extension.is_part)
    }
}

/// Consecutive operations and locks of a transaction. They have no effect until an entry refers to them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) ops: Vec<Op>,
    pub(crate) locks: Vec<Lock>,
}

/// A number of operations and locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) ops: usize,
    pub(crate) locks: usize,
}

impl Part {
    pub(crate) fn extent(&self) -> Extent {
        Extent { ops: self.ops.len(), locks: self.locks.len() }
    }

    pub(crate) fn truncate(&mut self, extent: Extent) {
        self.ops.truncate(extent.ops);
        self.locks.truncate(extent.locks);
    }
}

/// Keeps the batches after an index in the log until it is dropped.
pub(crate) type LogPin = Arc<Index>;

/// A state change of one transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// Commits a transaction that ran on the member `origin`.
    Commit {
        marker: CommitMarker,
        origin: SiteId,
        ops: Arc<Vec<Op>>,
        resolves: Option<PreparedName>,
        #[serde(skip)]
        last_piece: Blob,
        #[serde(skip)]
        at: Option<CommitTime>,
        /// The record for inquiries, which the node log stores as a separate entry.
        #[serde(skip)]
        outcome: Option<CommitOutcome>,
    },
    /// Prepares a transaction.
    Prepare(PreparedName, Arc<TransactionWork>),
    /// Rolls back a prepared transaction.
    Abort(PreparedName),
    /// Records commits for inquiries. Only the node log has it.
    Outcomes(Vec<CommitOutcome>),
}

/// The vote of a transaction, with the marker that it has written on the leader that cast the vote.
#[derive(Clone, Debug)]
pub(crate) struct Ballot {
    pub(crate) vote: Vote,
    pub(crate) marker: CommitMarker,
}

/// The operations and locks that a new leader needs to recreate a transaction.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct TransactionWork {
    pub(crate) ops: Arc<Vec<Op>>,
    pub(crate) locks: Vec<Lock>,
    pub(crate) footprint: Footprint,
    #[serde(skip)]
    pub(crate) pin: Option<LogPin>,
    /// For the node log, the fragments that the transaction has changed. Its only operations are then parts.
    #[serde(skip)]
    pub(crate) written: Vec<WrittenFragment>,
    /// The piece that follows those parts.
    #[serde(skip)]
    pub(crate) last_piece: Blob,
    /// The fragments whose definitions the pieces contain.
    #[serde(skip)]
    pub(crate) defines: Vec<FragmentId>,
    #[serde(skip)]
    pub(crate) writes: Writes,
    /// Present once the transaction is staged, if commits have timestamps.
    #[serde(skip)]
    pub(crate) ballot: Option<Ballot>,
}

/// A fragment whose rows or definition a transaction has changed.
#[derive(Debug)]
pub(crate) struct WrittenFragment {
    pub(crate) fragment: FragmentId,
    pub(crate) table: Arc<Table>,
    pub(crate) is_redefined: bool,
}

impl TransactionWork {
    /// Returns the ballot if the transaction is a parallel commit.
    pub(crate) fn parallel_ballot(&self) -> Option<&Ballot> {
        self.ballot.as_ref().filter(|ballot| !ballot.vote.participants.is_empty())
    }

    /// Returns the record that `group` keeps if the transaction is a parallel commit, and commits at this timestamp.
    pub(crate) fn parallel_outcome(&self, group: SiteId, name: &PreparedName, at: CommitTime) -> Option<CommitOutcome> {
        let participants = self.parallel_ballot()?.vote.participants.iter();
        let peers = participants.filter(|id| **id != group).map(|id| ParticipantId(id.0));
        Some(CommitOutcome { id: parallel_commit(name)?, at, peers: peers.collect(), is_parallel: true })
    }

    /// Returns the lowest index of a batch that holds one of the transaction's parts.
    pub(crate) fn first_part(&self) -> Option<Index> {
        self.ops.iter().map_while(|op| if let Op::Part(index, _) = op { Some(*index) } else { None }).min()
    }
}

/// A change to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Op {
    /// Row changes, in the layout of the fragment's latest definition.
    Write(FragmentId, Vec<Image>),
    /// A table definition, in the catalog's storage format.
    Define {
        fragment: FragmentId,
        table: String,
        is_new: bool,
    },
    BuildIndex(FragmentId, IndexId),
    Clear(FragmentId),
    Purge(FragmentId),
    /// The start of the part in an earlier batch. The rest was rolled back. Parts precede an entry's other operations.
    Part(Index, Extent),
}

/// The change to one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Image {
    /// A new row for a key that had none.
    Insert(Row),
    /// A row that replaces the key's existing row.
    Replace(Row),
    /// The key of an existing row to delete.
    Delete(Vec<Value>),
}

/// A lock that a transaction has acquired.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Lock {
    Rows(FragmentId, Vec<Vec<Value>>, LockMode),
    Value(FragmentId, Option<IndexId>, Vec<Value>, LockMode),
}

impl Entry {
    /// Returns true if the entry commits or prepares a transaction that has logged parts.
    pub(crate) fn has_parts(&self) -> bool {
        let ops = match self {
            Entry::Commit { ops, .. } => ops,
            Entry::Prepare(_, work) => &work.ops,
            Entry::Abort(_) | Entry::Outcomes(_) => return false,
        };
        matches!(ops.first(), Some(Op::Part(..)))
    }

    /// Returns true if applying the entry may run DDL.
    pub(crate) fn has_ddl(&self) -> bool {
        matches!(self, Entry::Commit { ops, .. } if ops.iter().any(|op| !matches!(op, Op::Write(..))))
    }
}

impl Image {
    /// Converts row changes to images. Deletions come first, because another row in the same call may reuse a freed
    /// key.
    pub(crate) fn from_changes(table: &Table, changes: &[RowChange]) -> Vec<Image> {
        let key = table.key_positions();
        let deleted = |row: &Row| Image::Delete(key.iter().map(|position| row[*position].clone()).collect());
        let mut removed = vec![];
        let mut added = vec![];
        for change in changes {
            match change {
                RowChange::Insert(new) => added.push(Image::Insert(new.clone())),
                RowChange::Delete(old) => removed.push(deleted(old)),
                RowChange::Update { old, new }
                    if key.iter().all(|position| old[*position].matches(&new[*position])) =>
                {
                    added.push(Image::Replace(new.clone()));
                }
                RowChange::Update { old, new } => {
                    removed.push(deleted(old));
                    added.push(Image::Insert(new.clone()));
                }
            }
        }
        removed.append(&mut added);
        removed
    }

    /// Returns the size in memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        let (Image::Insert(values) | Image::Replace(values) | Image::Delete(values)) = self;
        values.iter().map(Value::size).sum()
    }
}

/// A batch in its stored form.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) index: Index,
    pub(crate) body: Bytes,
}

impl Batch {
    /// Builds a batch from entries that were already encoded with [`encode_into`].
    pub(crate) fn new<'a>(index: Index, header: &Header, entries: impl Iterator<Item = &'a [u8]>) -> Result<Batch> {
        let mut body = match &header.extension {
            Some(extension) => encode_into(&(header, extension), vec![EXTENDED_FORMAT])?,
            None => encode(header)?,
        };
        entries.for_each(|entry| body.extend_from_slice(entry));
        Ok(Batch { index, body: body.into() })
    }

    /// Like [`Batch::new`], for the node log.
    pub(crate) fn physical<'a>(
        index: Index,
        header: &Header,
        entries: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Batch> {
        let Header { epoch, leader, checkpoint, .. } = *header;
        let resolved_through = header.resolved_through();
        let is_part = header.is_part();
        let mut body = LogHeader { epoch, leader, checkpoint, resolved_through, is_part }.encode()?;
        entries.for_each(|entry| body.extend_from_slice(entry));
        Ok(Batch { index, body: body.into() })
    }

    fn is_physical(&self) -> bool {
        self.body.first() == Some(&BATCH_FORMAT)
    }

    pub(crate) fn header(&self) -> Result<Header> {
        if self.is_physical() {
            let LogHeader { epoch, leader, checkpoint, resolved_through, is_part } = LogHeader::split(&self.body)?.0;
            let extension = Some(HeaderExtension { resolved_through, is_part });
            return Ok(Header { epoch, leader, checkpoint, has_ddl: false, extension });
        }
        Ok(self.split()?.0)
    }

    fn split(&self) -> Result<(Header, &[u8])> {
        let Some((&EXTENDED_FORMAT, rest)) = self.body.split_first() else {
            return decode_prefix(strip_version(&self.body)?);
        };
        let ((header, extension), rest) = decode_prefix::<(Header, HeaderExtension)>(rest)?;
        Ok((Header { extension: Some(extension), ..header }, rest))
    }

    /// Returns the start of the part that the batch holds.
    pub(crate) fn part(&self, extent: Extent) -> Result<Part> {
        let (header, rest) = self.split()?;
        if !header.is_part() {
            return Err(corruption_error(format!("batch {} holds no part of a transaction", self.index)));
        }
        let (mut part, _) = decode_prefix::<Part>(rest)?;
        part.truncate(extent);
        Ok(part)
    }

    pub(crate) fn entries(&self) -> Result<Vec<Entry>> {
        if self.is_physical() {
            let (_, entries) = LogEntry::decode_batch(&self.body)?;
            return entries.into_iter().filter_map(|entry| decode_physical(entry).transpose()).collect();
        }
        let (header, mut rest) = self.split()?;
        let mut entries = vec![];
        while !rest.is_empty() && !header.is_part() {
            let (entry, remainder) = decode_prefix(rest)?;
            entries.push(entry);
            rest = remainder;
        }
        Ok(entries)
    }
}

/// Appends the encoding of `value` to `buffer`.
pub(crate) fn encode_into(value: &impl Serialize, mut buffer: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, &mut buffer)
        .map_err(|error| Error::internal(format!("could not encode log entry: {error}")))?;
    Ok(buffer)
}

/// Encodes a value for storage on a member.
pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    encode_into(value, vec![FORMAT])
}

/// Decodes a value stored on a member.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Ok(decode_prefix(strip_version(bytes)?)?.0)
}

fn strip_version(bytes: &[u8]) -> Result<&[u8]> {
    match bytes.split_first() {
        Some((&FORMAT, rest)) => Ok(rest),
        Some((format, _)) => Err(Error::unsupported(format!(
            "the log of a replica group has format {format}, which this version of Atoll does not support"
        ))
        .hint("Start the version of Atoll that wrote it, or a newer one.")),
        None => Err(corruption_error("a record is empty")),
    }
}

fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8])> {
    postcard::take_from_bytes(bytes).map_err(corruption_error)
}

/// Returns the error for member data that is inconsistent with the log.
pub(crate) fn corruption_error(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a member's data is inconsistent with the log: {reason}"))
}

pub(crate) fn pieces(ops: &[Op], last: &Blob) -> Pieces {
    let parts = ops.iter().filter_map(|op| if let Op::Part(index, _) = op { Some(*index) } else { None });
    Pieces { parts: parts.collect(), last: last.clone() }
}

/// Encodes an entry for the node log. `find_prepare` returns the batch in which a transaction was prepared.
pub(crate) fn encode_physical(
    entry: &Entry,
    find_prepare: impl FnOnce(&PreparedName) -> Result<Index>,
) -> Result<Vec<u8>> {
    let encoded = match entry {
        Entry::Commit { marker, origin, ops, resolves, last_piece, at, .. } => {
            let commit = LoggedCommit { marker: *marker, origin: *origin, timestamp: *at };
            match (resolves, ops.as_slice()) {
                (Some(name), _) => {
                    LogEntry::CommitPrepared { name: name.clone(), prepared_in: find_prepare(name)?, commit }
                }
                (None, [Op::Purge(fragment)]) => LogEntry::Purge(*fragment),
                (None, ops) => LogEntry::Commit(commit, pieces(ops, last_piece)),
            }
        }
        Entry::Prepare(name, work) => LogEntry::Prepare {
            name: name.clone(),
            pieces: pieces(&work.ops, &work.last_piece),
            context: encode_context(work)?,
            vote: work.ballot.as_ref().map(|ballot| ballot.vote.clone()),
        },
        Entry::Abort(name) => LogEntry::Abort(name.clone()),
        Entry::Outcomes(outcomes) => LogEntry::Outcomes(outcomes.clone()),
    };
    match entry {
        Entry::Commit { outcome: Some(outcome), .. } => {
            encode_into(&LogEntry::Outcomes(vec![outcome.clone()]), encoded.encode()?)
        }
        _ => encoded.encode(),
    }
}

fn encode_context(work: &TransactionWork) -> Result<Blob> {
    let context = encode(&(&work.footprint, &work.defines))?;
    let Some(ballot) = &work.ballot else { return Ok(context.into()) };
    Ok(encode_into(&(ballot.marker, &work.writes), context)?.into())
}

/// Returns what a prepare entry holds apart from its pieces.
pub(crate) fn decode_context(context: &Blob, vote: Option<Vote>) -> Result<TransactionWork> {
    let Some(vote) = vote else {
        let (footprint, defines) = decode::<(Footprint, Vec<FragmentId>)>(&context.0)?;
        return Ok(TransactionWork { footprint, defines, ..TransactionWork::default() });
    };
    let (footprint, defines, marker, writes) =
        decode::<(Footprint, Vec<FragmentId>, CommitMarker, Writes)>(&context.0)?;
    Ok(TransactionWork {
        footprint,
        defines,
        writes,
        ballot: Some(Ballot { vote, marker }),
        ..TransactionWork::default()
    })
}

/// Returns what a driver needs of a logged entry. That excludes purges, and the writes of commits.
pub(crate) fn decode_physical(logged: LogEntry) -> Result<Option<Entry>> {
    let (LoggedCommit { marker, origin, timestamp: at }, resolves) = match logged {
        LogEntry::Commit(commit, _) => (commit, None),
        LogEntry::CommitPrepared { name, commit, .. } => (commit, Some(name)),
        LogEntry::Prepare { name, pieces: Pieces { parts, last }, context, vote } => {
            let ops = Arc::new(parts.into_iter().map(|index| Op::Part(index, Extent::default())).collect());
            let work = TransactionWork { ops, last_piece: last, ..decode_context(&context, vote)? };
            return Ok(Some(Entry::Prepare(name, Arc::new(work))));
        }
        LogEntry::Abort(name) => return Ok(Some(Entry::Abort(name))),
        LogEntry::Outcomes(outcomes) => return Ok(Some(Entry::Outcomes(outcomes))),
        LogEntry::Purge(_) => return Ok(None),
    };
    Ok(Some(Entry::Commit {
        marker,
        origin,
        ops: Arc::default(),
        resolves,
        last_piece: Blob::default(),
        at,
        outcome: None,
    }))
}

/// Returns the commit of a prepared branch, if it is a parallel one.
pub(crate) fn parallel_commit(name: &PreparedName) -> Option<CommitId> {
    name.as_str().parse::<Gid>().ok().filter(Gid::is_parallel).map(|gid| gid.transaction.commit_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_encoding_is_stable() -> Result<()> {
        let extension = Some(HeaderExtension { resolved_through: 4, is_part: true });
        let header = Header { epoch: 5, leader: None, checkpoint: 3, has_ddl: false, extension };
        let part = Part { ops: vec![Op::Clear(FragmentId(7)), Op::Clear(FragmentId(8))], locks: vec![] };
        let batch = Batch::new(4, &header, [encode_into(&part, vec![])?.as_slice()].into_iter())?;
        assert_eq!(batch.body[..], [2_u8, 5, 0, 3, 0, 4, 1, 2, 3, 7, 3, 8, 0]);
        assert_eq!((batch.header()?, batch.entries()?.len()), (header, 0));

        let extent = Extent { ops: 1, locks: 0 };
        assert!(matches!(batch.part(extent)?.ops[..], [Op::Clear(FragmentId(7))]));
        assert_eq!(encode_into(&Op::Part(4, extent), vec![])?, [5, 4, 1, 0]);
        Ok(())
    }

    /// Members store these bytes. New variants must be appended, and existing ones must not change.
    #[test]
    fn log_encoding_is_stable() -> Result<()> {
        let fragment = FragmentId(300);
        let name = PreparedName::new("atoll_1")?;
        let row = || vec![Value::Int4(7), Value::Text("a".into())];
        let ops = Arc::new(vec![
            Op::Write(fragment, vec![Image::Insert(row()), Image::Replace(row()), Image::Delete(vec![Value::Null])]),
            Op::Define { fragment, table: "{}".into(), is_new: true },
            Op::BuildIndex(fragment, IndexId(2)),
            Op::Clear(fragment),
            Op::Purge(fragment),
        ]);
        let locks = vec![
            Lock::Rows(fragment, vec![vec![Value::Int8(1)]], LockMode::Exclusive),
            Lock::Value(fragment, Some(IndexId(1)), vec![Value::Bool(true)], LockMode::Shared),
        ];
        let entries = [
            Entry::Prepare(name.clone(), Arc::new(TransactionWork { locks, ..TransactionWork::default() })),
            Entry::Commit {
                marker: CommitMarker { epoch: 5, number: 6 },
                origin: SiteId(9),
                ops,
                resolves: Some(name.clone()),
                last_piece: Blob::default(),
                at: None,
                outcome: None,
            },
            Entry::Abort(name),
        ];
        let encoded = entries.iter().map(|entry| encode_into(entry, vec![])).collect::<Result<Vec<_>>>()?;
        let header = Header { epoch: 5, leader: Some(SiteId(9)), checkpoint: 3, has_ddl: true, extension: None };
        let batch = Batch::new(4, &header, encoded.iter().map(Vec::as_slice))?;
        let hex: String = batch.body.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("entry.hex").trim_end());
        assert_eq!(batch.header()?, header);
        assert_eq!(format!("{:?}", batch.entries()?), format!("{entries:?}"));

        let truncated = Batch { index: 4, body: batch.body.slice(..batch.body.len() - 1) };
        assert_eq!(truncated.entries().map(drop).map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted));
        let newer_format = Batch { index: 4, body: vec![BATCH_FORMAT + 1].into() };
        assert_eq!(newer_format.header().map_err(|error| error.kind()), Err(ErrorKind::NotSupported));
        Ok(())
    }
}

//! The format of a group's log.
//!
//! A batch consists of a format byte, a [`Header`] and entries, encoded with `postcard`. The order of enum variants is
//! therefore part of the format.
//!
//! Invariant: an [`Entry::Commit`] contains all of its operations, even if it was prepared earlier, so applying it
//! needs no other batch.

use super::footprint::Footprint;
use atoll_model::{Error, ErrorKind, FragmentId, IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::site::{LockMode, PreparedName, RowChange};
use atoll_protocol::group::{Epoch, Index};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Format version of everything that members store.
const FORMAT: u8 = 1;

/// The header of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    /// The epoch in which the batch was first written.
    pub(super) epoch: Epoch,
    /// The current or incoming leader at that time.
    pub(super) leader: Option<SiteId>,
    /// An index that precedes the prepare entry of every transaction that is still in doubt after this batch.
    pub(super) checkpoint: Index,
    /// True if the batch's only entry contains DDL, which some servers run outside transactions.
    pub(super) has_ddl: bool,
}

/// A commit marker: a row that a transaction writes on the leader before it is logged. The row exists if and only if
/// the transaction has committed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct CommitMarker {
    pub(super) epoch: Epoch,
    pub(super) number: u64,
}

/// A state change of one transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    /// Commits a transaction that ran on the member `origin`.
    Commit { marker: CommitMarker, origin: SiteId, ops: Arc<Vec<Op>>, resolves: Option<PreparedName> },
    /// Prepares a transaction.
    Prepare(PreparedName, Arc<TransactionWork>),
    /// Rolls back a prepared transaction.
    Abort(PreparedName),
}

/// The operations and locks that a new leader needs to recreate a transaction.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct TransactionWork {
    pub(super) ops: Arc<Vec<Op>>,
    pub(super) locks: Vec<Lock>,
    pub(super) footprint: Footprint,
}

/// A change to a replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Op {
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
}

/// The change to one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Image {
    /// A new row for a key that had none.
    Insert(Row),
    /// A row that replaces the key's existing row.
    Replace(Row),
    /// The key of an existing row to delete.
    Delete(Vec<Value>),
}

/// A lock that a transaction has acquired.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Lock {
    Rows(FragmentId, Vec<Vec<Value>>, LockMode),
    Value(FragmentId, Option<IndexId>, Vec<Value>, LockMode),
}

impl Entry {
    /// Returns true if applying the entry runs DDL.
    pub(super) fn has_ddl(&self) -> bool {
        matches!(self, Entry::Commit { ops, .. } if ops.iter().any(|op| !matches!(op, Op::Write(..))))
    }
}

impl Image {
    /// Converts row changes to images. Deletions come first, because another row in the same call may reuse a freed
    /// key.
    pub(super) fn from_changes(table: &Table, changes: &[RowChange]) -> Vec<Image> {
        let key = table.key_positions();
        let deleted = |row: &Row| Image::Delete(key.iter().map(|position| row[*position].clone()).collect());
        let (mut removed, mut added) = (vec![], vec![]);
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
    pub(super) fn size(&self) -> usize {
        let (Image::Insert(values) | Image::Replace(values) | Image::Delete(values)) = self;
        values.iter().map(Value::size).sum()
    }
}

/// A batch in its stored form.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) index: Index,
    pub(super) body: Bytes,
}

impl Batch {
    /// Builds a batch from entries that were already encoded with [`encode_into`].
    pub(super) fn new<'a>(index: Index, header: &Header, entries: impl Iterator<Item = &'a [u8]>) -> Result<Batch> {
        let mut body = encode(header)?;
        entries.for_each(|entry| body.extend_from_slice(entry));
        Ok(Batch { index, body: body.into() })
    }

    pub(super) fn header(&self) -> Result<Header> {
        Ok(decode_prefix(strip_version(&self.body)?)?.0)
    }

    pub(super) fn entries(&self) -> Result<Vec<Entry>> {
        let (_, mut rest) = decode_prefix::<Header>(strip_version(&self.body)?)?;
        let mut entries = vec![];
        while !rest.is_empty() {
            let (entry, remainder) = decode_prefix(rest)?;
            entries.push(entry);
            rest = remainder;
        }
        Ok(entries)
    }
}

/// Appends the encoding of `value` to `buffer`.
pub(super) fn encode_into(value: &impl Serialize, buffer: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, buffer).map_err(|error| Error::internal(format!("could not encode log entry: {error}")))
}

/// Encodes a value for storage on a member.
pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    encode_into(value, vec![FORMAT])
}

/// Decodes a value stored on a member.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Ok(decode_prefix(strip_version(bytes)?)?.0)
}

fn strip_version(bytes: &[u8]) -> Result<&[u8]> {
    match bytes.split_first() {
        Some((&FORMAT, rest)) => Ok(rest),
        Some((format, _)) => Err(Error::unsupported(format!(
            "the log of a replica group has format {format}, but this version of Atoll supports only format {FORMAT}"
        ))
        .hint("Start the version of Atoll that wrote it, or a newer one.")),
        None => Err(corruption_error("a record is empty")),
    }
}

fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8])> {
    postcard::take_from_bytes(bytes).map_err(corruption_error)
}

/// Returns the error for member data that is inconsistent with the log.
pub(super) fn corruption_error(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a member's data is inconsistent with the log: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members store these bytes. New variants must be appended, and existing ones must not change.
    #[test]
    fn log_encoding_is_stable() -> Result<()> {
        let (fragment, name) = (FragmentId(300), PreparedName::new("atoll_1")?);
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
            },
            Entry::Abort(name),
        ];
        let encoded = entries.iter().map(|entry| encode_into(entry, vec![])).collect::<Result<Vec<_>>>()?;
        let header = Header { epoch: 5, leader: Some(SiteId(9)), checkpoint: 3, has_ddl: true };
        let batch = Batch::new(4, &header, encoded.iter().map(Vec::as_slice))?;
        let hex: String = batch.body.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("entry.hex").trim_end());
        assert_eq!(batch.header()?, header);
        assert_eq!(format!("{:?}", batch.entries()?), format!("{entries:?}"));

        let truncated = Batch { index: 4, body: batch.body.slice(..batch.body.len() - 1) };
        assert_eq!(truncated.entries().map(drop).map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted));
        let newer_format = Batch { index: 4, body: vec![FORMAT + 1].into() };
        assert_eq!(newer_format.header().map_err(|error| error.kind()), Err(ErrorKind::NotSupported));
        Ok(())
    }
}

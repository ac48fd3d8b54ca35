//! What is in a group's log.
//!
//! A batch is its format, a [`Header`] and entries, written by `postcard`: so what an enum's variants are is the format.
//!
//! Invariant: a [`Entry::Commit`] holds all that it does, also where that was prepared before, so applying it needs no other batch.

use super::footprint::Footprint;
use atoll_model::{Error, ErrorKind, FragmentId, IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::site::{LockMode, PreparedName, RowChange};
use atoll_protocol::group::{Epoch, Index};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The version of all that members store.
const FORMAT: u8 = 1;

/// What a batch begins with.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    /// In which it was first written.
    pub(super) epoch: Epoch,
    /// The member that led then, or was about to.
    pub(super) leader: Option<SiteId>,
    /// No transaction that is in doubt after this batch was prepared up to that one.
    pub(super) checkpoint: Index,
    /// Its only entry changes definitions, which some servers do outside of transactions.
    pub(super) defines: bool,
}

/// A row that a transaction writes at the leader before it is logged: it is there if and only if the transaction's effect is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) epoch: Epoch,
    pub(super) number: u64,
}

/// What happens to one transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    /// It commits. The member `at` has run it.
    Commit { mark: Mark, at: SiteId, ops: Arc<Vec<Op>>, resolves: Option<PreparedName> },
    /// It is prepared.
    Prepare(PreparedName, Arc<Work>),
    /// It was prepared, and is rolled back.
    Abort(PreparedName),
}

/// What a transaction has done, as far as another leader has to do it again.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Work {
    pub(super) ops: Arc<Vec<Op>>,
    pub(super) locks: Vec<Lock>,
    pub(super) footprint: Footprint,
}

/// A change of a copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Op {
    /// By the definition that the fragment was given last.
    Write(FragmentId, Vec<Image>),
    /// The table as catalogs are stored.
    Define {
        fragment: FragmentId,
        table: String,
        is_new: bool,
    },
    BuildIndex(FragmentId, IndexId),
    Clear(FragmentId),
    Purge(FragmentId),
}

/// What becomes of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Image {
    /// It had no row.
    Insert(Row),
    /// It had another one.
    Replace(Row),
    /// It had one.
    Delete(Vec<Value>),
}

/// Locks that a transaction has asked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Lock {
    Rows(FragmentId, Vec<Vec<Value>>, LockMode),
    Value(FragmentId, Option<IndexId>, Vec<Value>, LockMode),
}

impl Entry {
    /// Whether it changes definitions when it is applied.
    pub(super) fn defines(&self) -> bool {
        matches!(self, Entry::Commit { ops, .. } if ops.iter().any(|op| !matches!(op, Op::Write(..))))
    }
}

impl Image {
    /// What changes make of their keys: first those that are given up, as another row of the same call may take one.
    pub(super) fn of(table: &Table, changes: &[RowChange]) -> Vec<Image> {
        let key = table.key_positions();
        let deleted = |row: &Row| Image::Delete(key.iter().map(|at| row[*at].clone()).collect());
        let (mut gone, mut come) = (vec![], vec![]);
        for change in changes {
            match change {
                RowChange::Insert(new) => come.push(Image::Insert(new.clone())),
                RowChange::Delete(old) => gone.push(deleted(old)),
                RowChange::Update { old, new } if key.iter().all(|at| old[*at].matches(&new[*at])) => {
                    come.push(Image::Replace(new.clone()));
                }
                RowChange::Update { old, new } => {
                    gone.push(deleted(old));
                    come.push(Image::Insert(new.clone()));
                }
            }
        }
        gone.append(&mut come);
        gone
    }

    /// Its bytes in memory.
    pub(super) fn size(&self) -> usize {
        let (Image::Insert(values) | Image::Replace(values) | Image::Delete(values)) = self;
        values.iter().map(Value::size).sum()
    }
}

/// A batch as it is stored.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) index: Index,
    pub(super) body: Bytes,
}

impl Batch {
    /// A batch of entries that were [written](write) before.
    pub(super) fn new<'a>(index: Index, header: &Header, entries: impl Iterator<Item = &'a [u8]>) -> Result<Batch> {
        let mut body = encode(header)?;
        entries.for_each(|entry| body.extend_from_slice(entry));
        Ok(Batch { index, body: body.into() })
    }

    pub(super) fn header(&self) -> Result<Header> {
        Ok(take(versioned(&self.body)?)?.0)
    }

    pub(super) fn entries(&self) -> Result<Vec<Entry>> {
        let (_, mut rest) = take::<Header>(versioned(&self.body)?)?;
        let mut entries = vec![];
        while !rest.is_empty() {
            let (entry, behind) = take(rest)?;
            entries.push(entry);
            rest = behind;
        }
        Ok(entries)
    }
}

/// Adds a value to bytes.
pub(super) fn write(value: &impl Serialize, to: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, to).map_err(|error| Error::internal(format!("an entry cannot be written: {error}")))
}

/// A value as members store it.
pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    write(value, vec![FORMAT])
}

/// A value that a member has stored.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    Ok(take(versioned(bytes)?)?.0)
}

fn versioned(bytes: &[u8]) -> Result<&[u8]> {
    match bytes.split_first() {
        Some((&FORMAT, rest)) => Ok(rest),
        Some((format, _)) => Err(Error::unsupported(format!(
            "the log of a replica group has format {format}, this version of Atoll reads format {FORMAT}"
        ))
        .hint("Start the version of Atoll that wrote it, or a newer one.")),
        None => Err(damaged("a record is empty")),
    }
}

fn take<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8])> {
    postcard::take_from_bytes(bytes).map_err(damaged)
}

/// What a member has is not what was written there.
pub(super) fn damaged(why: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a member's copy does not fit the log: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members keep these bytes: variants are added behind the others, and none changes.
    #[test]
    fn what_was_once_logged_is_logged_in_the_same_way() -> Result<()> {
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
            Entry::Prepare(name.clone(), Arc::new(Work { locks, ..Work::default() })),
            Entry::Commit { mark: Mark { epoch: 5, number: 6 }, at: SiteId(9), ops, resolves: Some(name.clone()) },
            Entry::Abort(name),
        ];
        let written = entries.iter().map(|entry| write(entry, vec![])).collect::<Result<Vec<_>>>()?;
        let header = Header { epoch: 5, leader: Some(SiteId(9)), checkpoint: 3, defines: true };
        let batch = Batch::new(4, &header, written.iter().map(Vec::as_slice))?;
        let hex: String = batch.body.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("entry.hex").trim_end());
        assert_eq!(batch.header()?, header);
        assert_eq!(format!("{:?}", batch.entries()?), format!("{entries:?}"));

        let cut = Batch { index: 4, body: batch.body.slice(..batch.body.len() - 1) };
        assert_eq!(cut.entries().map(drop).map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted));
        let later = Batch { index: 4, body: vec![FORMAT + 1].into() };
        assert_eq!(later.header().map_err(|error| error.kind()), Err(ErrorKind::NotSupported));
        Ok(())
    }
}

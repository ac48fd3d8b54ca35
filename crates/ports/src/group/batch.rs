//! The format of the batches in a node log, which the driver writes and the members apply.
//!
//! A batch is a format byte and a [`LogHeader`], followed by one *piece* or by any number of [`LogEntry`]s. A piece is
//! a bounded part of a transaction's encoded keys, values and locks. Only the embedded engine knows its format.
//!
//! Invariant: the order of fields and variants is part of the stored format.

use atoll_model::{CommitOutcome, CommitTime, Error, ErrorKind, FragmentId, Result, SiteId};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;

use crate::prepared_name::PreparedName;

/// The first byte of a batch. Lower values belong to the log table.
pub const BATCH_FORMAT: u8 = 3;

/// Bytes that are serialized in one step.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Blob(pub Bytes);

/// The header of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogHeader {
    /// The epoch in which the batch was first written.
    pub epoch: u64,
    /// The current or incoming leader at that time.
    pub leader: Option<SiteId>,
    /// An index that precedes the prepare entry and the parts of every transaction that can commit after this batch.
    pub checkpoint: u64,
    /// An index that precedes the prepare entry of every transaction that is in doubt after this batch.
    pub resolved_through: u64,
    /// True if the batch is a *part*, which holds one piece. It has no effect until an entry refers to it.
    pub is_part: bool,
}

/// A key that a transaction writes on the leader before it is logged. It exists there from the transaction's local
/// commit until that member applies the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CommitMarker {
    /// The driver's epoch.
    pub epoch: u64,
    /// A number that is unique in the epoch.
    pub number: u64,
}

/// The pieces of a transaction, in the order of their export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pieces {
    /// The indexes of the batches that hold all pieces but the last.
    pub parts: Vec<u64>,
    /// The last piece.
    pub last: Blob,
}

/// The commit of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedCommit {
    /// The marker that the transaction has written on `origin`.
    pub marker: CommitMarker,
    /// The member on which the transaction's branch commits.
    pub origin: SiteId,
    /// The commit timestamp, if the cluster assigns one.
    pub timestamp: Option<CommitTime>,
}

impl LoggedCommit {
    /// The origin of a transaction that an earlier leader may have committed locally, with the same marker.
    pub const ANY_ORIGIN: SiteId = SiteId(u32::MAX);
}

/// What a participant logs so that the prepare entries alone decide a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The timestamp that the commit must exceed.
    pub floor: CommitTime,
    /// This participant's proposal for the commit timestamp.
    pub proposal: CommitTime,
    /// All participants, or none if a stored decision commits the transaction.
    pub participants: Vec<SiteId>,
    /// The coordinator's sequence number up to which it no longer inquires about its commits.
    pub finished_through: u64,
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// Commits in one phase.
    Commit(LoggedCommit, Pieces),
    /// Prepares a transaction. Applying it changes nothing.
    Prepare {
        /// The transaction's name.
        name: PreparedName,
        /// Its writes and locks.
        pieces: Pieces,
        /// Data for the next leader, which members ignore.
        context: Blob,
        /// Present if the cluster assigns commit timestamps.
        vote: Option<Vote>,
    },
    /// Commits the pieces of a `Prepare` entry.
    CommitPrepared {
        /// The transaction's name.
        name: PreparedName,
        /// The index of the earlier batch that holds the `Prepare` entry.
        prepared_in: u64,
        /// The outcome.
        commit: LoggedCommit,
    },
    /// Rolls back a prepared transaction.
    Abort(PreparedName),
    /// Deletes a fragment's keys and then its definition, on the leader too. It is the only entry of its batch.
    Purge(FragmentId),
    /// Records commits for the next driver, which answers inquiries about them. Applying it changes nothing.
    Outcomes(Vec<CommitOutcome>),
}

impl LogHeader {
    /// Returns the start of a batch, to which the piece or the [encoded](LogEntry::encode) entries are appended.
    ///
    /// # Errors
    /// `Internal`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        encode(self, vec![BATCH_FORMAT])
    }

    /// Splits a batch into its header and the rest.
    ///
    /// # Errors
    /// `DataCorrupted`.
    pub fn split(batch: &Bytes) -> Result<(LogHeader, Bytes)> {
        let Some((&BATCH_FORMAT, rest)) = batch.split_first() else { return Err(damaged("unknown format")) };
        let (header, rest) = postcard::take_from_bytes(rest).map_err(damaged)?;
        Ok((header, batch.slice(batch.len() - rest.len()..)))
    }

    /// Returns the piece that a part holds.
    ///
    /// # Errors
    /// `DataCorrupted`.
    pub fn piece(batch: &Bytes) -> Result<Blob> {
        let (header, rest) = LogHeader::split(batch)?;
        if header.is_part { Ok(Blob(rest)) } else { Err(damaged("it holds no part of a transaction")) }
    }
}

impl LogEntry {
    /// Encodes the entry.
    ///
    /// # Errors
    /// `Internal`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        encode(self, vec![])
    }

    /// Decodes a batch. A part has no entries.
    ///
    /// # Errors
    /// `DataCorrupted`.
    pub fn decode_batch(batch: &Bytes) -> Result<(LogHeader, Vec<LogEntry>)> {
        let (header, body) = LogHeader::split(batch)?;
        let mut rest = &body[..];
        let mut entries = vec![];
        while !rest.is_empty() && !header.is_part {
            let (entry, remainder) = postcard::take_from_bytes(rest).map_err(damaged)?;
            entries.push(entry);
            rest = remainder;
        }
        Ok((header, entries))
    }
}

fn encode(value: &impl Serialize, mut buffer: Vec<u8>) -> Result<Vec<u8>> {
    postcard::to_extend(value, &mut buffer)
        .map_err(|error| Error::internal(format!("could not encode log entry: {error}")))?;
    Ok(buffer)
}

fn damaged(reason: impl fmt::Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("a batch in the log of a replica group is damaged: {reason}"))
}

impl From<Vec<u8>> for Blob {
    fn from(bytes: Vec<u8>) -> Blob {
        Blob(bytes.into())
    }
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({} bytes)", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Blob, D::Error> {
        deserializer.deserialize_bytes(BlobVisitor)
    }
}

struct BlobVisitor;

impl de::Visitor<'_> for BlobVisitor {
    type Value = Blob;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> std::result::Result<Blob, E> {
        Ok(Blob(Bytes::copy_from_slice(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{CommitId, NodeId, ParticipantId};

    #[test]
    fn batch_encoding_is_stable() -> Result<()> {
        let header =
            LogHeader { epoch: 5, leader: Some(SiteId(9)), checkpoint: 2, resolved_through: 4, is_part: false };
        let name = PreparedName::new("atoll_")?;
        let pieces = Pieces { parts: vec![3], last: vec![7, 8].into() };
        let marker = CommitMarker { epoch: 5, number: 6 };
        let floor = CommitTime::at(1);
        let proposal = CommitTime { micros: 1, counter: 2 };
        let id = CommitId { coordinator: (NodeId(1), 2), sequence: 3 };
        let commit = LoggedCommit { marker, origin: SiteId(9), timestamp: Some(proposal) };
        let vote = Some(Vote { floor, proposal, participants: vec![SiteId(4)], finished_through: 3 });
        let entries = vec![
            LogEntry::Commit(commit, pieces.clone()),
            LogEntry::Prepare { name: name.clone(), pieces, context: Blob::default(), vote },
            LogEntry::CommitPrepared { name: name.clone(), prepared_in: 4, commit },
            LogEntry::Abort(name),
            LogEntry::Purge(FragmentId(7)),
            LogEntry::Outcomes(vec![CommitOutcome {
                id,
                at: proposal,
                peers: vec![ParticipantId(4)],
                is_parallel: true,
            }]),
        ];
        let mut batch = header.encode()?;
        for entry in &entries {
            batch.extend(entry.encode()?);
        }
        let expected: [&[u8]; 7] = [
            b"\x03\x05\x01\x09\x02\x04\x00",
            b"\x00\x05\x06\x09\x01\x01\x02\x01\x03\x02\x07\x08",
            b"\x01\x06atoll_\x01\x03\x02\x07\x08\x00\x01\x01\x00\x01\x02\x01\x04\x03",
            b"\x02\x06atoll_\x04\x05\x06\x09\x01\x01\x02",
            b"\x03\x06atoll_",
            b"\x04\x07",
            b"\x05\x01\x01\x02\x03\x01\x02\x01\x04\x01",
        ];
        assert_eq!(batch, expected.concat());
        let batch = Bytes::from(batch);
        assert_eq!(LogEntry::decode_batch(&batch)?, (header, entries));
        assert!(LogEntry::decode_batch(&batch.slice(..batch.len() - 1)).is_err() && LogHeader::piece(&batch).is_err());
        Ok(())
    }
}

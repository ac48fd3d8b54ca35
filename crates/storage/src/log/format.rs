//! The format of the node log's files.
//!
//! A file consists of [`MAGIC`], a random salt, and one *frame* for each round. Frames are numbered across
//! files. A frame's header has four little-endian `u64`s: its number, the length and checksum of its payload, and a
//! checksum of these three. The salt seeds that checksum, so stored rows cannot imitate a header.
//!
//! A payload is a sequence of [`Record`]s in `postcard` format. A file's first frame has the states of all logs.
//!
//! The last frame is followed by an *end marker*, which the next frame overwrites. It is the header of an empty frame,
//! with the complement of the salt. It must not be a valid header, because it is flushed together with its frame, and
//! so does not prove that the frame was durable.
//!
//! Invariant: no input makes a decoder panic. Test: `arbitrary_payloads_are_read_or_rejected`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The first bytes of every file.
pub(super) const MAGIC: [u8; 8] = *b"atollog1";
pub(super) const FILE_HEADER_BYTES: usize = 16;
pub(super) const FRAME_HEADER_BYTES: usize = 32;

/// Identifies the log of one member of one group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct LogId {
    /// The group's site ID.
    pub group: u32,
    /// The member's site ID.
    pub member: u32,
}

/// The state of a member's log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredLog {
    /// The last trimmed batch. The log has the batches after it.
    pub trimmed: u64,
    /// The last batch, or `trimmed` if the log is empty.
    pub last: u64,
    /// The caller's data, such as the promised epoch.
    pub metadata: Arc<[u8]>,
}

/// A stored change. The order of the variants is part of the format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// Sets the state of a log, or removes the log.
    State(LogId, Option<StoredLog>),
    /// Adds the next batch, or moves an existing one to this place. The batch's bytes follow the record.
    Batch { id: LogId, index: u64, length: usize, checksum: u32 },
}

/// A frame that is being built. It starts with space for its header.
pub(super) struct Frame(pub(super) Vec<u8>);

impl Frame {
    pub(super) fn new() -> Frame {
        Frame(vec![0; FRAME_HEADER_BYTES])
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.0[FRAME_HEADER_BYTES..]
    }

    pub(super) fn push_state(&mut self, id: LogId, state: Option<StoredLog>) {
        self.push(&Record::State(id, state));
    }

    pub(super) fn push_batch(&mut self, id: LogId, index: u64, batch: &[u8]) {
        self.push(&Record::Batch { id, index, length: batch.len(), checksum: crc32fast::hash(batch) });
        self.0.extend_from_slice(batch);
    }

    fn push(&mut self, record: &Record) {
        postcard::to_extend(record, &mut self.0).expect("a record has only integers and bytes");
    }

    /// Fills in the header, and returns the whole frame.
    pub(super) fn finish(&mut self, number: u64, salt: u64) -> &[u8] {
        let fields = [number, self.payload().len() as u64, xxh3_64(self.payload())].map(u64::to_le_bytes);
        let checksum = xxh3_64_with_seed(fields.as_flattened(), salt);
        self.0[..24].copy_from_slice(fields.as_flattened());
        self.0[24..FRAME_HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        &self.0
    }
}

/// What follows the last valid frame of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Tail {
    Marker,
    /// The end marker of release 0.4.0.
    EmptyFrame,
    /// Nothing, or only zeros.
    Zeros,
    Invalid,
}

impl Tail {
    /// Classifies the rest of a file, where the frame `next_frame` would start.
    pub(super) fn of(bytes: &[u8], next_frame: u64, salt: u64) -> Tail {
        if bytes.starts_with(&end_marker(next_frame, salt)) {
            Tail::Marker
        } else if read_payload(bytes, next_frame, salt).is_some_and(<[u8]>::is_empty) {
            Tail::EmptyFrame
        } else if bytes.iter().all(|byte| *byte == 0) {
            Tail::Zeros
        } else {
            Tail::Invalid
        }
    }
}

/// Returns the marker for the place of the frame `next_frame`.
pub(super) fn end_marker(next_frame: u64, salt: u64) -> Vec<u8> {
    let mut marker = Frame::new();
    marker.finish(next_frame, !salt);
    marker.0
}

/// Returns the salt of a file.
pub(super) fn read_salt(file: &[u8]) -> Option<u64> {
    read_u64(file, 1).filter(|_| file.starts_with(&MAGIC))
}

/// Returns the number of the frame at the start of `bytes`, if its header is intact.
pub(super) fn read_frame_number(bytes: &[u8], salt: u64) -> Option<u64> {
    // Numbers start at 1, so preallocated space is skipped without hashing.
    let number = read_u64(bytes, 0).filter(|number| *number != 0)?;
    (read_u64(bytes, 3)? == xxh3_64_with_seed(&bytes[..24], salt)).then_some(number)
}

/// Returns the payload of the frame at the start of `bytes`, if it is intact and has this number.
pub(super) fn read_payload(bytes: &[u8], number: u64, salt: u64) -> Option<&[u8]> {
    read_frame_number(bytes, salt).filter(|found| *found == number)?;
    let payload = bytes[FRAME_HEADER_BYTES..].get(..usize::try_from(read_u64(bytes, 1)?).ok()?)?;
    (read_u64(bytes, 2)? == xxh3_64(payload)).then_some(payload)
}

fn read_u64(bytes: &[u8], field: usize) -> Option<u64> {
    bytes.get(8 * field..)?.first_chunk::<8>().copied().map(u64::from_le_bytes)
}

//! The format in which writes and locks travel to other stores, through the log of a replica group.
//!
//! ```text
//! piece: [format: u8][item]...[CRC-32 of all before it: u32]
//! item:  [tag: u8][length of key: varint][length of payload: varint][key][payload]
//! ```
//!
//! Numbers are little-endian. A piece names no site and has none of the timestamps that differ between stores.
//!
//! Invariants:
//! - Logs store pieces, so the encoding never changes. Test: `piece_encoding_is_stable`.
//! - No item is read from a damaged piece. Test: `damaged_piece_is_rejected`.

use super::locks::LockMode;
use super::stats::Delta;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use fjall::Slice;

const FORMAT: u8 = 1;

/// Tags from this one on describe a transaction without changing its effect, as old values and read sets do. A reader
/// skips those that it does not know.
const FIRST_OPTIONAL_TAG: u8 = 128;

const PUT: u8 = 1;
const INSERT: u8 = 2;
const DELETE: u8 = 3;
const SIZE: u8 = 4;
const LOCK: u8 = 5;
const RUN_LOCK: u8 = 6;
const RANGE_END: u8 = 7;
const HORIZON: u8 = 8;
const MIN_BULK_KEYS: u8 = 129;

/// The lock modes by their stored number.
const MODES: [LockMode; 4] = [LockMode::KeyShared, LockMode::Shared, LockMode::NoKeyExclusive, LockMode::Exclusive];

/// One write or lock, with byte strings of type `B`. A lock starts with its lock space.
pub(super) enum Item<B> {
    Put(B, B),
    /// Like `Put`, for a key without a committed version in the exporting store. A rebuilt member may have a later one.
    Insert(B, B),
    Delete(B),
    /// A change in the size of a fragment.
    Size(u32, Delta),
    /// The time before which a copy of a fragment cannot be read.
    Horizon(u32, CommitTime),
    /// The number of new keys below which the memtable is cheaper for this transaction than an ingestion.
    MinBulkKeys(u64),
    Lock(u64, B, LockMode),
    /// An exclusive lock that is part of a run.
    RunLock(u64, B),
    /// The first or the last key of a range that release 0.5 or an earlier one has locked.
    RangeEnd(u64, B, LockMode),
}

/// A piece that is being written.
pub(super) struct PieceWriter(Vec<u8>);

impl PieceWriter {
    pub(super) fn new() -> PieceWriter {
        let mut bytes = Vec::with_capacity(1024);
        bytes.push(FORMAT);
        PieceWriter(bytes)
    }

    pub(super) fn size(&self) -> usize {
        self.0.len()
    }

    pub(super) fn push(&mut self, item: &Item<Slice>) {
        match item {
            Item::Put(key, payload) => self.write(PUT, key, payload, &[]),
            Item::Insert(key, payload) => self.write(INSERT, key, payload, &[]),
            Item::Delete(key) => self.write(DELETE, key, &[], &[]),
            Item::Size(fragment, delta) => {
                self.write(SIZE, &fragment.to_le_bytes(), &delta.rows.to_le_bytes(), &delta.bytes.to_le_bytes())
            }
            Item::Horizon(fragment, time) => {
                self.write(HORIZON, &fragment.to_le_bytes(), &time.micros.to_le_bytes(), &time.counter.to_le_bytes())
            }
            Item::MinBulkKeys(keys) => self.write(MIN_BULK_KEYS, &[], &keys.to_le_bytes(), &[]),
            Item::Lock(space, key, mode) => self.write(LOCK, key, &space.to_le_bytes(), &[*mode as u8]),
            Item::RunLock(space, key) => self.write(RUN_LOCK, key, &space.to_le_bytes(), &[]),
            Item::RangeEnd(space, key, mode) => self.write(RANGE_END, key, &space.to_le_bytes(), &[*mode as u8]),
        }
    }

    /// Appends an [`Item::Insert`], or an [`Item::Delete`] if there is no payload.
    pub(super) fn push_new(&mut self, key: &[u8], payload: Option<&[u8]>) {
        match payload {
            Some(payload) => self.write(INSERT, key, payload, &[]),
            None => self.write(DELETE, key, &[], &[]),
        }
    }

    /// Appends an [`Item::Put`].
    pub(super) fn push_change(&mut self, key: &[u8], payload: &[u8]) {
        self.write(PUT, key, payload, &[]);
    }

    /// Appends an item whose payload is `head` followed by `tail`.
    fn write(&mut self, tag: u8, key: &[u8], head: &[u8], tail: &[u8]) {
        self.0.push(tag);
        for mut length in [key.len(), head.len() + tail.len()] {
            while length >= 0x80 {
                self.0.push(length as u8 | 0x80);
                length >>= 7;
            }
            self.0.push(length as u8);
        }
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(head);
        self.0.extend_from_slice(tail);
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        let checksum = crc32fast::hash(&self.0);
        self.0.extend_from_slice(&checksum.to_le_bytes());
        self.0
    }
}

/// Verifies a piece and visits its items.
///
/// # Errors
/// `DataCorrupted`, `NotSupported` for a later format, or the error of `visit`.
pub(super) fn read<'a>(piece: &'a [u8], mut visit: impl FnMut(Item<&'a [u8]>) -> Result<()>) -> Result<()> {
    let damaged = || Error::new(ErrorKind::DataCorrupted, "a transaction in the log of a replica group is damaged");
    let (body, checksum) = piece.split_last_chunk::<4>().ok_or_else(damaged)?;
    let (format, mut rest) = body.split_first().ok_or_else(damaged)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
        return Err(damaged());
    }
    if *format != FORMAT {
        let message = format!("a transaction in the log of a replica group has the unsupported format {format}");
        return Err(Error::unsupported(message).hint("Start the version of Atoll that wrote it, or a newer one."));
    }
    while !rest.is_empty() {
        let (tag, key, payload) = take_item(&mut rest).ok_or_else(damaged)?;
        if tag < FIRST_OPTIONAL_TAG || tag == MIN_BULK_KEYS {
            visit(decode(tag, key, payload).ok_or_else(damaged)?)?;
        }
    }
    Ok(())
}

fn take_item<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8], &'a [u8])> {
    let tag = *rest.split_off_first()?;
    let key_length = take_length(rest)?;
    let payload_length = take_length(rest)?;
    Some((tag, rest.split_off(..key_length)?, rest.split_off(..payload_length)?))
}

fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let mut length = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *rest.split_off_first()?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(length);
        }
    }
    None
}

fn decode<'a>(tag: u8, key: &'a [u8], payload: &'a [u8]) -> Option<Item<&'a [u8]>> {
    let mode = |number: &u8| MODES.get(usize::from(*number)).copied();
    Some(match (tag, payload.split_first_chunk::<8>()) {
        (PUT, _) => Item::Put(key, payload),
        (INSERT, _) => Item::Insert(key, payload),
        (DELETE, _) => Item::Delete(key),
        (SIZE, Some((rows, bytes))) => {
            let delta = Delta { rows: i64::from_le_bytes(*rows), bytes: i64::from_le_bytes(bytes.try_into().ok()?) };
            Item::Size(u32::from_le_bytes(key.try_into().ok()?), delta)
        }
        (HORIZON, Some((micros, counter))) => {
            let micros = u64::from_le_bytes(*micros);
            let counter = u64::from_le_bytes(counter.try_into().ok()?);
            Item::Horizon(u32::from_le_bytes(key.try_into().ok()?), CommitTime { micros, counter })
        }
        (MIN_BULK_KEYS, Some((keys, []))) => Item::MinBulkKeys(u64::from_le_bytes(*keys)),
        (LOCK, Some((space, [number]))) => Item::Lock(u64::from_le_bytes(*space), key, mode(number)?),
        (RUN_LOCK, Some((space, []))) => Item::RunLock(u64::from_le_bytes(*space), key),
        (RANGE_END, Some((space, [number]))) => Item::RangeEnd(u64::from_le_bytes(*space), key, mode(number)?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Vec<u8> {
        let key = || Slice::new(b"k");
        let mut writer = PieceWriter::new();
        writer.push(&Item::Put(key(), Slice::new(&[7; 130])));
        writer.write(FIRST_OPTIONAL_TAG, b"k", b"old", &[]);
        writer.push(&Item::Insert(key(), Slice::new(b"v")));
        writer.push(&Item::Delete(key()));
        writer.push(&Item::Size(9, Delta { rows: 1, bytes: 2 }));
        writer.push(&Item::Lock(5, key(), LockMode::NoKeyExclusive));
        writer.push(&Item::RunLock(5, key()));
        writer.push(&Item::RangeEnd(5, key(), LockMode::Shared));
        writer.push(&Item::MinBulkKeys(3));
        writer.finish()
    }

    #[test]
    fn piece_encoding_is_stable() -> Result<()> {
        let expected: [&[u8]; 8] = [
            b"\x01\x01\x01\x82\x01k",
            &[7; 130],
            b"\x80\x01\x03kold\x02\x01\x01kv\x03\x01\0k",
            b"\x04\x04\x10\x09\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0",
            b"\x05\x01\x09k\x05\0\0\0\0\0\0\0\x02",
            b"\x06\x01\x08k\x05\0\0\0\0\0\0\0",
            b"\x07\x01\x09k\x05\0\0\0\0\0\0\0\x01",
            b"\x81\0\x08\x03\0\0\0\0\0\0\0",
        ];
        let piece = sample();
        let mut items = 0;
        assert_eq!(expected.concat(), &piece[..piece.len() - 4]);
        assert_eq!(MODES.map(|mode| mode as u8), [0, 1, 2, 3]);
        read(&piece, |_| {
            items += 1;
            Ok(())
        })?;
        assert_eq!(items, 8, "the unknown optional item is skipped");
        Ok(())
    }

    #[test]
    fn damaged_piece_is_rejected() {
        let piece = sample();
        for offset in 0..piece.len() {
            let mut flipped = piece.clone();
            flipped[offset] ^= 1;
            for damaged in [&flipped[..], &piece[..offset]] {
                let outcome = read(damaged, |_| Err(Error::internal("an item was read")));
                assert_eq!(outcome.map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted), "byte {offset}");
            }
        }
    }
}

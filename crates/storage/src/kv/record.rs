//! The durable record of a prepared transaction: its writes, reads and locks, stored as a sequence of entries that is
//! split into pieces.
//!
//! A piece consists of a magic number, the format version, a CRC-32 of the remainder, and entries. Entries are never
//! split, so a piece exceeds [`PIECE_BYTES`] by at most one entry.
//!
//! The last piece is part of the batch that prepares the transaction. Earlier pieces are written ahead one at a time,
//! so recording a large transaction needs no additional memory. A record without its last piece is invalid: the
//! transaction was not prepared before a crash, and [`load`] removes the remaining pieces.
//!
//! The writes and locks of a large transaction are in a [file](super::record_file) of such pieces instead, which the last
//! piece names.
//!
//! Tests: `large_prepared_transaction_survives_restart`, `prepared_transactions_survive_kill`.

use super::backpressure::wait_for_room;
use super::error::lsm_error;
use super::layers::Write;
use super::locks::{HeldLock, LockMode, LockOwner};
use super::prepared::{Prepared, PreparedSet};
use super::reads::{Range, ReadSet};
use super::record_file::{self, RecordFile, RecordFileWriter};
use super::shared::Shared;
use super::space::Space;
use super::stats::Delta;
use super::writes::{KeyState, WriteSet};
use crate::delay::delay_point;
use crate::error::io_error;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_scheduler::BulkThread;
use fjall::{OwnedWriteBatch, PersistMode, Slice};
use std::ops::Bound;
use std::sync::Arc;

const MAGIC: &[u8; 4] = b"ATPT";
const FORMAT: u32 = 1;
/// The format of the [intent](intent_of_changes) of an ingestion.
const INTENT_FORMAT: u32 = 2;
/// The start of the keys of such intents. The name of a transaction has no zero byte.
pub(super) const INTENT_PREFIX: &str = "\0large commit ";
const HEADER: usize = 12;

/// The size in bytes at which a piece is closed.
const PIECE_BYTES: usize = 1 << 20;

/// The number of the last piece, chosen so that it sorts after all others.
const LAST_PIECE: u32 = u32::MAX;

/// The payload that turns a shared lock entry into `KeyShared`, and an exclusive one into `NoKeyExclusive`. Releases
/// without these modes ignore the payload and restore the stronger mode.
const WEAKER_MODE: &[u8] = &[1];

/// Entry types. Each entry has a number, a key and a payload, whose meanings are given here. Fields that are not
/// mentioned are empty.
mod tag {
    /// The following entries refer to the site named `key`.
    pub(super) const SITE: u8 = 1;
    /// Sets `key` to `payload`. The number is 1 if the key has no committed version.
    pub(super) const PUT: u8 = 2;
    /// Deletes `key`. The number is as for `PUT`.
    pub(super) const DELETE: u8 = 3;
    /// A size change of the fragment with this number. `payload` holds the row and byte deltas.
    pub(super) const SIZE: u8 = 4;
    /// `key` was read.
    pub(super) const READ: u8 = 5;
    /// The range from `key` to `payload` was read. The number encodes the kinds of the two bounds.
    pub(super) const READ_RANGE: u8 = 6;
    /// A shared lock on `key` in the lock space with this number. `payload` is empty or `WEAKER_MODE`.
    pub(super) const LOCK_SHARED: u8 = 7;
    /// An exclusive lock on `key` in the lock space with this number. `payload` is empty or `WEAKER_MODE`.
    pub(super) const LOCK_EXCLUSIVE: u8 = 8;
    /// Like `LOCK_EXCLUSIVE`, for an implicit lock.
    pub(super) const LOCK_RUN: u8 = 9;
    /// The end of the record. The number is the prepare time, and `payload` is the number of preceding pieces.
    pub(super) const END: u8 = 10;
    /// A shared range lock from `key` to `payload` in the lock space with this number.
    pub(super) const RANGE_SHARED: u8 = 11;
    /// Like `RANGE_SHARED`, but exclusive.
    pub(super) const RANGE_EXCLUSIVE: u8 = 12;
    /// Further entries are in the file named `key`, whose size is the number.
    pub(super) const FILE: u8 = 13;
    /// The following writes must store the timestamp of the commit. It occurs only in a file.
    pub(super) const JOURNALED: u8 = 14;
}

struct Entry<'a> {
    tag: u8,
    number: u64,
    key: &'a [u8],
    payload: &'a [u8],
}

/// The size of an entry's header, in bytes.
const ENTRY_HEADER_BYTES: usize = 17;

impl Entry<'_> {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(self.tag);
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.payload.len() as u32).to_le_bytes());
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.payload);
    }

    /// Parses the first entry and returns it with the remaining bytes.
    fn read(bytes: &[u8]) -> Option<(Entry<'_>, &[u8])> {
        let (head, rest) = bytes.split_at_checked(ENTRY_HEADER_BYTES)?;
        let length = |offset: usize| Some(u32::from_le_bytes(head.get(offset..offset + 4)?.try_into().ok()?) as usize);
        let number = u64::from_le_bytes(head.get(1..9)?.try_into().ok()?);
        let (key, rest) = rest.split_at_checked(length(9)?)?;
        let (payload, rest) = rest.split_at_checked(length(13)?)?;
        Some((Entry { tag: head[0], number, key, payload }, rest))
    }
}

/// Returns the storage key of a piece. Names contain no zero byte, so the pieces of one record are contiguous.
fn piece_key(name: &str, piece: u32) -> Slice {
    Slice::from([name.as_bytes(), b"\0", &piece.to_be_bytes()].concat())
}

/// Returns the key and the value that mark the changes of an [ingestion](super::bulk) as not committed. They look like
/// a record of a later format, so that a release which cannot undo the changes refuses the store.
pub(super) fn intent_of_changes(stamp: u64) -> (Slice, Slice) {
    let value = [MAGIC.as_slice(), &INTENT_FORMAT.to_le_bytes(), &stamp.to_le_bytes()].concat();
    (piece_key(&format!("{INTENT_PREFIX}{stamp}"), LAST_PIECE), value.into())
}

/// Returns the stamp in the value of an [intent](intent_of_changes).
pub(super) fn parse_intent(value: &[u8]) -> Option<u64> {
    let stamp = value.strip_prefix(MAGIC)?.strip_prefix(&INTENT_FORMAT.to_le_bytes())?;
    stamp.try_into().ok().map(u64::from_le_bytes)
}

/// Adds a write that changes nothing to the tree of the records.
///
/// The LSM engine deletes a journal only while each tree that it has written has a later entry in an SSTable. A
/// compaction can empty this tree, and only a memtable that is not empty can be flushed.
pub(super) fn keep_flushable(shared: &Shared, batch: &mut OwnedWriteBatch) {
    batch.remove(&shared.records, INTENT_PREFIX);
}

/// The place of the pieces that precede the last one.
enum Destination<'a> {
    /// The tree of the records, under the transaction's name.
    Tree(&'a str),
    File(RecordFileWriter<'a>),
}

/// A record that is being written.
struct Writer<'a> {
    shared: &'a Shared,
    destination: Destination<'a>,
    /// The number of pieces written so far.
    pieces: u32,
    piece: Vec<u8>,
}

impl<'a> Writer<'a> {
    fn new(shared: &'a Shared, destination: Destination<'a>) -> Writer<'a> {
        Writer { shared, destination, pieces: 0, piece: vec![0; HEADER] }
    }

    fn add(&mut self, tag: u8, number: u64, key: &[u8], payload: &[u8]) -> fjall::Result<()> {
        if self.piece.len() >= probes::threshold("store: bytes in a piece of a prepare record", 64, PIECE_BYTES) {
            self.write_piece()?;
        }
        Entry { tag, number, key, payload }.write(&mut self.piece);
        Ok(())
    }

    fn write_piece(&mut self) -> fjall::Result<()> {
        self.pieces += 1;
        let piece = self.close();
        let name = match &mut self.destination {
            Destination::Tree(name) => *name,
            Destination::File(file) => return Ok(file.append(&piece)?),
        };
        let records = &self.shared.records;
        wait_for_room(&self.shared.compactor, &self.shared.records_debt, piece.len() as u64)?;
        // No sync is needed, because syncing the last piece also syncs everything before it in the journal.
        let mut batch = OwnedWriteBatch::with_capacity(self.shared.db.clone(), 1);
        batch.insert(records, piece_key(name, self.pieces), piece);
        self.shared.journal.commit(batch, false)
    }

    /// Returns the current piece with its header filled in, and starts the next one.
    fn close(&mut self) -> Slice {
        let checksum = crc32fast::hash(&self.piece[HEADER..]);
        self.piece[..4].copy_from_slice(MAGIC);
        self.piece[4..8].copy_from_slice(&FORMAT.to_le_bytes());
        self.piece[8..HEADER].copy_from_slice(&checksum.to_le_bytes());
        let piece = Slice::new(&self.piece);
        self.piece.truncate(HEADER);
        piece
    }

    fn writes(&mut self, writes: &WriteSet) -> fjall::Result<()> {
        // The size changes come first, because they allow the recovered transaction to spill deletes.
        for ((site, fragment), delta) in writes.deltas() {
            self.site(*site)?;
            let payload = [delta.rows.to_le_bytes(), delta.bytes.to_le_bytes()].concat();
            self.add(tag::SIZE, u64::from(*fragment), &[], &payload)?;
        }
        for part in writes.parts().iter().filter(|part| !part.layers.is_empty()) {
            self.add(tag::SITE, 0, part.space.name.as_bytes(), &[])?;
            let mut merge = part.layers.merge();
            while merge.advance()? {
                self.write(&merge.write())?;
            }
        }
        if writes.journals_changes && matches!(self.destination, Destination::File(_)) {
            self.add(tag::JOURNALED, 0, &[], &[])?;
        }
        for part in writes.parts() {
            self.add(tag::SITE, 0, part.space.name.as_bytes(), &[])?;
            for (key, payload) in part.map.iter() {
                self.write(&Write { key, payload, is_change: !part.is_fresh() })?;
            }
        }
        Ok(())
    }

    fn write(&mut self, write: &Write<'_>) -> fjall::Result<()> {
        let tag = if write.payload.is_some() { tag::PUT } else { tag::DELETE };
        self.add(tag, u64::from(!write.is_change), write.key, write.payload.unwrap_or_default())
    }

    fn reads(&mut self, reads: &ReadSet) -> fjall::Result<()> {
        for (site, keys, ranges) in reads.sites() {
            self.site(site)?;
            for key in keys {
                self.add(tag::READ, 0, key, &[])?;
            }
            for (lower, upper) in ranges {
                let (lower_kind, lower) = bound_parts(lower);
                let (upper_kind, upper) = bound_parts(upper);
                self.add(tag::READ_RANGE, lower_kind << 8 | upper_kind, lower, upper)?;
            }
        }
        Ok(())
    }

    fn locks(&mut self, locks: &LockOwner) -> fjall::Result<()> {
        for lock in locks.held_locks() {
            match lock? {
                HeldLock::Implicit(space, key, LockMode::Exclusive) => self.add(tag::LOCK_RUN, space, &key, &[])?,
                HeldLock::Implicit(space, key, mode) | HeldLock::Explicit(space, key, mode) => {
                    let tag = if mode <= LockMode::Shared { tag::LOCK_SHARED } else { tag::LOCK_EXCLUSIVE };
                    let is_weaker = matches!(mode, LockMode::KeyShared | LockMode::NoKeyExclusive);
                    self.add(tag, space, &key, if is_weaker { WEAKER_MODE } else { &[] })?;
                }
                HeldLock::Range(space, range) => {
                    // A range entry has only two modes, so the others are restored as the next stronger one.
                    let tag = if range.mode <= LockMode::Shared { tag::RANGE_SHARED } else { tag::RANGE_EXCLUSIVE };
                    self.add(tag, space, &range.first, &range.last)?;
                }
            }
        }
        Ok(())
    }

    fn site(&mut self, index: u32) -> fjall::Result<()> {
        // Indexes are assigned when a space is opened, and spaces are never removed.
        let space = self.shared.spaces.read().get(index as usize).cloned();
        space.map_or(Ok(()), |space| self.add(tag::SITE, 0, space.name.as_bytes(), &[]))
    }
}

fn bound_parts(bound: &Bound<Slice>) -> (u64, &[u8]) {
    match bound {
        Bound::Unbounded => (0, &[]),
        Bound::Included(key) => (1, key),
        Bound::Excluded(key) => (2, key),
    }
}

fn bound_of(kind: u64, key: &[u8]) -> Option<Bound<Slice>> {
    match kind {
        0 => Some(Bound::Unbounded),
        1 => Some(Bound::Included(Slice::new(key))),
        2 => Some(Bound::Excluded(Slice::new(key))),
        _ => None,
    }
}

/// Writes the record of a transaction, adding its last piece to `batch`.
pub(crate) fn write(
    shared: &Shared,
    name: &str,
    prepared: &mut Prepared,
    batch: &mut OwnedWriteBatch,
) -> fjall::Result<()> {
    let mut writer = Writer::new(shared, Destination::Tree(name));
    if let Some(reads) = &prepared.reads {
        writer.reads(reads)?;
    }
    if let Some(file) = &mut prepared.writes.record_file {
        file.keep();
        // This entry is in the last piece, so an incomplete record names no file.
        writer.add(tag::FILE, file.bytes(), file.name().as_bytes(), &[])?;
    } else {
        writer.writes(&prepared.writes)?;
        writer.locks(&prepared.locks)?;
    }
    prepared.pieces = writer.pieces;
    let pieces = writer.pieces.to_le_bytes();
    Entry { tag: tag::END, number: prepared.prepared_at, key: &[], payload: &pieces }.write(&mut writer.piece);
    batch.insert(&shared.records, piece_key(name, LAST_PIECE), writer.close());
    Ok(())
}

/// Durably writes the writes and locks of a large transaction to a file. Blocks the calling thread.
///
/// # Errors
/// `DiskFull` or `Io`, also once `is_cancelled` returns true.
pub(super) fn write_file(
    shared: &Shared,
    writes: &WriteSet,
    locks: &LockOwner,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<RecordFile> {
    let _thread = BulkThread::enter();
    let name = format!("{}-{}", shared.published.load().timestamp, locks.id());
    let write = || -> fjall::Result<RecordFile> {
        let file = RecordFileWriter::create(&shared.dir, name, shared.options.disk_reserve, is_cancelled)?;
        let mut writer = Writer::new(shared, Destination::File(file));
        writer.writes(writes)?;
        writer.locks(locks)?;
        writer.write_piece()?;
        let Destination::File(file) = writer.destination else { unreachable!("the destination never changes") };
        Ok(file.finish()?)
    };
    let file = write().map_err(|error| match error {
        // The engine's files are not involved, so none of them is damaged.
        fjall::Error::Io(error) => io_error("writing a prepared transaction in", &shared.dir, &error),
        error => lsm_error("writing a prepared transaction in", &shared.dir, &error),
    })?;
    delay_point("store: after the file of a prepare record is written");
    Ok(file)
}

/// Adds the removal of a record to `batch`. `pieces` excludes the last piece.
pub(crate) fn remove(shared: &Shared, name: &str, pieces: u32, batch: &mut OwnedWriteBatch) {
    for piece in (1..=pieces).chain([LAST_PIECE]) {
        batch.remove(&shared.records, piece_key(name, piece));
    }
}

/// Loads all records and reacquires their locks.
///
/// # Errors
/// `DataCorrupted` or `NotSupported`, with the transaction's name, or an I/O error.
pub(crate) fn load(shared: &Shared) -> Result<PreparedSet> {
    let read_error = |e| lsm_error("reading prepared transactions in", &shared.dir, &e);
    let mut prepared_set = PreparedSet::default();
    let mut open: Option<Reader<'_>> = None;
    for entry in shared.records.iter() {
        let (key, piece) = entry.into_inner().map_err(read_error)?;
        let (name, number) = parse_piece_key(&key).ok_or_else(|| damaged(shared, "", "invalid record key"))?;
        let mut reader = match open.take() {
            Some(reader) if reader.name == name => reader,
            incomplete => {
                incomplete.map_or(Ok(()), |reader| reader.discard()).map_err(read_error)?;
                Reader::new(shared, name)
            }
        };
        if number == LAST_PIECE {
            probes::rare("store: a prepared transaction is recovered");
            let (name, prepared) = reader.read_last_piece(&piece)?;
            prepared_set.insert(&name, prepared, usize::MAX)?;
        } else {
            reader.pieces += 1;
            reader.piece(&piece)?;
            open = Some(reader);
        }
    }
    open.map_or(Ok(()), |reader| reader.discard()).map_err(read_error)?;
    let files = || prepared_set.iter().filter_map(|(_, prepared)| prepared.writes.record_file.as_ref());
    record_file::delete_unnamed(&shared.dir, |name| files().any(|file| file.name() == name))?;
    Ok(prepared_set)
}

fn parse_piece_key(key: &[u8]) -> Option<(&str, u32)> {
    let (name, number) = key.split_at_checked(key.len().checked_sub(5)?)?;
    Some((std::str::from_utf8(name).ok()?, u32::from_be_bytes(number[1..].try_into().ok()?)))
}

fn damaged(shared: &Shared, name: &str, reason: &str) -> Error {
    Error::new(
        ErrorKind::DataCorrupted,
        format!("the record of the prepared transaction \"{name}\" in {} is damaged: {reason}", shared.dir.display()),
    )
    .hint("Restore the directory from a backup. Nothing was changed.")
}

/// A record that is being read.
struct Reader<'a> {
    shared: &'a Shared,
    name: String,
    /// The number of pieces read so far from the tree.
    pieces: u32,
    site: Option<Arc<Space>>,
    writes: WriteSet,
    reads: Option<ReadSet>,
    locks: LockOwner,
    /// The prepare time and the piece count from the `END` entry.
    end: Option<(u64, u32)>,
}

impl<'a> Reader<'a> {
    fn new(shared: &'a Shared, name: &str) -> Reader<'a> {
        Reader {
            shared,
            name: name.to_owned(),
            pieces: 0,
            site: None,
            writes: WriteSet::default(),
            reads: None,
            // This owner requests no further locks, so its epoch is irrelevant.
            locks: shared.locks.owner(0),
            end: None,
        }
    }

    fn damaged(&self, reason: &str) -> Error {
        damaged(self.shared, &self.name, reason)
    }

    fn piece(&mut self, piece: &[u8]) -> Result<()> {
        let (header, mut rest) = piece.split_at_checked(HEADER).ok_or_else(|| self.damaged("a piece is too short"))?;
        if &header[..4] != MAGIC {
            return Err(self.damaged("a piece has an invalid magic number"));
        }
        let word = |offset: usize| {
            u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
        };
        if word(4) != FORMAT {
            return Err(Error::new(
                ErrorKind::NotSupported,
                format!(
                    "the record of the prepared transaction \"{}\" in {} has format {}, but this version of Atoll \
supports format {FORMAT}",
                    self.name,
                    self.shared.dir.display(),
                    word(4),
                ),
            )
            .hint("Start the version of Atoll that wrote this data directory, or a newer one."));
        }
        if word(8) != crc32fast::hash(rest) {
            return Err(self.damaged("a checksum does not match"));
        }
        while !rest.is_empty() {
            let entry;
            (entry, rest) = Entry::read(rest).ok_or_else(|| self.damaged("an entry is truncated"))?;
            self.entry(&entry)?.ok_or_else(|| self.damaged("an entry is invalid"))?;
        }
        Ok(())
    }

    /// Applies an entry. Returns `None` if it is invalid.
    fn entry(&mut self, entry: &Entry<'_>) -> Result<Option<()>> {
        let Entry { tag, number, key, payload } = *entry;
        match (tag, &self.site) {
            (tag::SITE, _) => match std::str::from_utf8(key) {
                Ok(name) => self.site = Some(self.shared.space(name)?),
                Err(_) => return Ok(None),
            },
            (tag::PUT | tag::DELETE, Some(site)) => {
                let state = if number == 1 { KeyState::Uncommitted } else { KeyState::Unknown };
                self.writes.set(&self.shared.write_limits, site, key, (tag == tag::PUT).then_some(payload), state)?
            }
            (tag::SIZE, Some(site)) => match (u32::try_from(number), parse_delta(payload)) {
                (Ok(fragment), Some(delta)) => self.writes.record_size_change(site, fragment, delta.rows, delta.bytes),
                _ => return Ok(None),
            },
            (tag::READ, Some(site)) => self.reads.get_or_insert_default().record_key(site, key),
            (tag::READ_RANGE, Some(site)) => match parse_range(number, key, payload) {
                Some(range) => self.reads.get_or_insert_default().record_range(site, range),
                None => return Ok(None),
            },
            (tag::LOCK_SHARED, _) if payload == WEAKER_MODE => self.locks.restore(number, key, LockMode::KeyShared),
            (tag::LOCK_EXCLUSIVE, _) if payload == WEAKER_MODE => {
                self.locks.restore(number, key, LockMode::NoKeyExclusive)
            }
            (tag::LOCK_SHARED, _) => self.locks.restore(number, key, LockMode::Shared),
            (tag::LOCK_EXCLUSIVE | tag::LOCK_RUN, _) => self.locks.restore(number, key, LockMode::Exclusive),
            (tag::RANGE_SHARED | tag::RANGE_EXCLUSIVE, _) => {
                let mode = if tag == tag::RANGE_SHARED { LockMode::Shared } else { LockMode::Exclusive };
                [key, payload].into_iter().for_each(|end| self.locks.restore_range(number, end, mode));
            }
            (tag::FILE, _) => match std::str::from_utf8(key) {
                Ok(name) if !self.writes.is_recovered => {
                    self.file(RecordFile::named(&self.shared.dir, name, number))?
                }
                _ => return Ok(None),
            },
            (tag::JOURNALED, _) => self.writes.journals_changes = true,
            (tag::END, _) => match payload.try_into() {
                Ok(pieces) => self.end = Some((number, u32::from_le_bytes(pieces))),
                Err(_) => return Ok(None),
            },
            _ => return Ok(None),
        }
        Ok(Some(()))
    }

    fn file(&mut self, file: RecordFile) -> Result<()> {
        probes::rare("store: a prepared transaction is recovered from its file");
        self.writes.is_recovered = true;
        self.writes.is_essential = true;
        file.read(|piece| self.piece(piece))?;
        self.writes.record_file = Some(Box::new(file));
        Ok(())
    }

    fn read_last_piece(mut self, piece: &[u8]) -> Result<(Arc<str>, Prepared)> {
        let preceding_pieces = self.pieces;
        self.piece(piece)?;
        let Some((prepared_at, pieces)) = self.end else { return Err(self.damaged("the end marker is missing")) };
        if pieces != preceding_pieces {
            return Err(self.damaged(&format!("expected {pieces} pieces but found {preceding_pieces}")));
        }
        let prepared = Prepared::new(prepared_at, self.writes, self.reads, Arc::new(self.locks));
        Ok((self.name.into(), Prepared { pieces, ..prepared }))
    }

    /// Removes the pieces of an incomplete record.
    fn discard(self) -> fjall::Result<()> {
        tracing::warn!(transaction = self.name, "removing incomplete prepare record left by a crash");
        let db = self.shared.db.clone();
        let mut batch = OwnedWriteBatch::with_capacity(db, 1).durability(Some(PersistMode::SyncAll));
        remove(self.shared, &self.name, self.pieces, &mut batch);
        batch.commit()
    }
}

fn parse_delta(payload: &[u8]) -> Option<Delta> {
    let (rows, bytes) = payload.split_at_checked(8)?;
    Some(Delta { rows: i64::from_le_bytes(rows.try_into().ok()?), bytes: i64::from_le_bytes(bytes.try_into().ok()?) })
}

fn parse_range(kinds: u64, lower: &[u8], upper: &[u8]) -> Option<Range> {
    Some((bound_of(kinds >> 8, lower)?, bound_of(kinds & 0xff, upper)?))
}

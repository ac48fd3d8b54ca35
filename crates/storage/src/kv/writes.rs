//! A transaction's write set, ordered by key so that its scans can merge it over the snapshot.
//!
//! Invariant: `rollback_to` restores the state at the time that the savepoint was created. An undo log is maintained
//! only while a savepoint exists, so other transactions pay nothing for it.
//!
//! Once a transaction has used an eighth of its memory limit, its new keys go to a bulk-load buffer
//! ([`BulkLoadBuffer`]), which spills to disk whenever it reaches a quarter of the limit. Changes to committed keys
//! stay in memory because they must be committed in one batch.

use super::error::io_error;
use super::load::BulkLoadBuffer;
use super::sorted::{MAX_PAYLOAD, SortedMap};
use super::stats::Deltas;
use super::store::{Shared, Space};
use atoll_model::{Error, ErrorKind, Result};
use fjall::Slice;
use std::sync::Arc;

/// The LSM engine's maximum key length.
pub(crate) const MAX_KEY: usize = u16::MAX as usize;

struct Undo {
    part_index: usize,
    key: Slice,
    before: Option<Option<Slice>>,
}

impl Undo {
    fn bytes(&self) -> usize {
        size_of::<Undo>() + self.key.len() + self.before.as_ref().and_then(Option::as_ref).map_or(0, |p| p.len())
    }
}

struct Savepoint {
    undo: usize,
    /// For each site, the savepoint position in its bulk-load buffer.
    loads: Vec<usize>,
    /// The memory footprint of the write set at the savepoint, excluding bulk-load buffers.
    bytes: usize,
    deltas: Deltas,
}

/// The writes to one site.
#[derive(Clone)]
pub(crate) struct SiteWriteSet {
    pub(crate) space: Arc<Space>,
    /// Maps each key to its new payload, or to `None` for a delete.
    pub(crate) map: Arc<SortedMap>,
    /// True if no key in `map` has a committed version, so that deleting the keys undoes the writes.
    pub(crate) fresh: bool,
    /// The bulk-load buffer, which holds additional new keys. An entry in `map` takes precedence.
    pub(crate) bulk_load: BulkLoadBuffer,
}

impl SiteWriteSet {
    fn is_empty(&self) -> bool {
        self.map.is_empty() && self.bulk_load.is_empty()
    }

    /// Returns the transaction's write of a key: `None` if there is none, and `Some(None)` for a delete.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Option<Slice>>> {
        match self.map.get(key) {
            Some(payload) => Ok(Some(payload.map(Slice::new))),
            None => Ok(self.bulk_load.get(key).map_err(|error| spill_read_error(&self.space, &error))?.map(Some)),
        }
    }
}

/// Builds the error for a spill file that cannot be read.
pub(crate) fn spill_read_error(space: &Space, error: &std::io::Error) -> Error {
    io_error("reading a temporary file for", space.keyspace.path(), error)
}

/// The write set of a transaction.
#[derive(Default)]
pub(crate) struct WriteSet {
    parts: Vec<SiteWriteSet>,
    deltas: Deltas,
    undo: Vec<Undo>,
    undo_bytes: usize,
    savepoints: Vec<Savepoint>,
}

impl WriteSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.iter().all(SiteWriteSet::is_empty)
    }

    /// Returns the memory footprint in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.undo_bytes + self.sum(|part| part.map.bytes() + part.bulk_load.buffered() + part.bulk_load.indexed())
    }

    fn bytes_without_bulk_loads(&self) -> usize {
        self.undo_bytes + self.sum(|part| part.map.bytes())
    }

    fn sum(&self, bytes: impl Fn(&SiteWriteSet) -> usize) -> usize {
        self.parts.iter().map(bytes).sum()
    }

    /// Returns the size of the spill files in bytes.
    pub(crate) fn spilled(&self) -> u64 {
        self.parts.iter().map(|part| part.bulk_load.file_bytes()).sum()
    }

    pub(crate) fn has_bulk_load(&self) -> bool {
        self.parts.iter().any(|part| !part.bulk_load.is_empty())
    }

    pub(crate) fn parts(&self) -> &[SiteWriteSet] {
        &self.parts
    }

    pub(crate) fn deltas(&self) -> &Deltas {
        &self.deltas
    }

    /// Returns the writes to one site, if any. A clone of the result does not reflect later writes.
    pub(crate) fn for_site(&self, space: &Space) -> Option<&SiteWriteSet> {
        self.parts.iter().find(|part| part.space.index == space.index && !part.is_empty())
    }

    /// See [`SiteWriteSet::get`].
    pub(crate) fn get(&self, space: &Space, key: &[u8]) -> Result<Option<Option<Slice>>> {
        self.for_site(space).map_or(Ok(None), |part| part.get(key))
    }

    /// Writes or deletes a key. `fresh` means that the key has no committed version.
    ///
    /// # Errors
    /// `ProgramLimit` if the key or payload is too long, `OutOfMemory` above `limit` bytes, `DiskFull` or `Io`.
    pub(crate) fn set(
        &mut self,
        shared: &Shared,
        space: &Arc<Space>,
        key: &[u8],
        payload: Option<&[u8]>,
        fresh: bool,
        limit: usize,
    ) -> Result<()> {
        check_lengths(key, payload)?;
        let memory = shared.options.transaction_bytes;
        if self.bytes() + key.len() + payload.map_or(0, <[u8]>::len) > limit {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("transaction exceeds the limit of {} MB of uncommitted changes", memory >> 20),
            )
            .hint("Commit more often, or raise cache.transaction in the server's configuration."));
        }
        let part_index = match self.parts.iter().position(|part| part.space.index == space.index) {
            Some(part_index) => part_index,
            None => {
                self.parts.push(SiteWriteSet {
                    space: space.clone(),
                    map: Arc::default(),
                    fresh: true,
                    bulk_load: BulkLoadBuffer::default(),
                });
                self.parts.len() - 1
            }
        };
        // Count only the bytes written since the last savepoint. Otherwise each savepoint would start another small
        // layer in the bulk-load buffer.
        let is_large = self.bytes_without_bulk_loads()
            > self.savepoints.last().map_or(0, |savepoint| savepoint.bytes) + memory / 8;
        let part = &mut self.parts[part_index];
        if let Some(payload) = payload.filter(|_| fresh && is_large && !part.map.contains(key)) {
            part.bulk_load.put(key, payload);
            return if self.sum(|part| part.bulk_load.buffered()) > memory / 4 { self.spill(shared) } else { Ok(()) };
        }
        part.fresh &= fresh;
        if !self.savepoints.is_empty() {
            let before = part.map.get(key).map(|payload| payload.map(Slice::new));
            let undo = Undo { part_index, key: Slice::new(key), before };
            self.undo_bytes += undo.bytes();
            self.undo.push(undo);
        }
        // An open scan may share the map. Copy-on-write preserves its view.
        Arc::make_mut(&mut part.map).set(key, payload);
        Ok(())
    }

    fn spill(&mut self, shared: &Shared) -> Result<()> {
        let write_error = |error| io_error("writing a temporary file in", &shared.dir, &error);
        // Leave the disk reserve free for the journal.
        let needed = shared.options.disk_reserve.saturating_add(self.bytes() as u64);
        if fs4::available_space(&shared.dir).is_ok_and(|free| free < needed) {
            return Err(write_error(std::io::ErrorKind::StorageFull.into()));
        }
        self.parts.iter_mut().try_for_each(|part| part.bulk_load.spill(&shared.dir)).map_err(write_error)
    }

    /// Records a change in a fragment's size.
    pub(crate) fn record_size_change(&mut self, space: &Space, fragment: u32, rows: i64, bytes: i64) {
        let delta = self.deltas.entry((space.index, fragment)).or_default();
        delta.rows += rows;
        delta.bytes += bytes;
    }

    /// Creates a savepoint.
    pub(crate) fn savepoint(&mut self) -> u64 {
        let loads: Vec<usize> = self.parts.iter_mut().map(|part| part.bulk_load.savepoint()).collect();
        if self.savepoints.last().is_none_or(|m| m.undo != self.undo.len() || m.loads != loads) {
            let bytes = self.bytes_without_bulk_loads();
            self.savepoints.push(Savepoint { undo: self.undo.len(), loads, bytes, deltas: self.deltas.clone() });
        }
        self.savepoints.len() as u64 - 1
    }

    /// Rolls back to a savepoint, which remains valid. An unknown savepoint is ignored.
    pub(crate) fn rollback_to(&mut self, savepoint: u64) {
        let Some(position) = usize::try_from(savepoint).ok().filter(|m| *m < self.savepoints.len()) else { return };
        self.savepoints.truncate(position + 1);
        let Savepoint { undo, loads, deltas, .. } = &self.savepoints[position];
        for (part_index, part) in self.parts.iter_mut().enumerate() {
            part.bulk_load.rollback_to(loads.get(part_index).copied().unwrap_or_default());
        }
        self.deltas = deltas.clone();
        for entry in self.undo.drain(*undo..).rev() {
            self.undo_bytes -= entry.bytes();
            let map = Arc::make_mut(&mut self.parts[entry.part_index].map);
            match &entry.before {
                Some(before) => map.set(&entry.key, before.as_deref()),
                None => map.remove(&entry.key),
            }
        }
    }
}

fn check_lengths(key: &[u8], payload: Option<&[u8]>) -> Result<()> {
    if key.len() > MAX_KEY || key.is_empty() {
        return Err(Error::new(
            ErrorKind::ProgramLimit,
            format!("invalid key length {}: must be 1 to {MAX_KEY} bytes", key.len()),
        ));
    }
    match payload.map(<[u8]>::len).filter(|length| *length > MAX_PAYLOAD) {
        Some(length) => Err(Error::new(
            ErrorKind::ProgramLimit,
            format!("value of {length} bytes exceeds the maximum of {MAX_PAYLOAD} bytes"),
        )),
        None => Ok(()),
    }
}

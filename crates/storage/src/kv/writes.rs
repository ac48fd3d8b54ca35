//! A transaction's write set, ordered by key so that its scans can merge it over the snapshot.
//!
//! Invariant: `rollback_to` restores the state at the time that the savepoint was created. Old writes are logged
//! only while a savepoint exists, so other transactions pay nothing for it. Test: `model::behaves_as_a_map`.
//!
//! Once a transaction has written `bulk_keys` new keys to a site or used an eighth of its [share](WriteSet::share) of
//! memory, its new keys go to a bulk-load buffer ([`BulkLoadBuffer`]). A thread spills the buffers to disk whenever they
//! reach a quarter of the share. Changes to committed keys stay in memory.
//!
//! The buffers and the large maps commit as an [`Ingestion`], and the other maps through the journal.

use super::ingestion::{Ingestion, IngestionHandle};
use super::keys::{ANCHOR_KEY, MAX_KEY};
use super::load::BulkLoadBuffer;
use super::options::StoreOptions;
use super::site_writes::SiteWriteSet;
use super::sorted::{MAX_PAYLOAD, NewEntry, SortedMap};
use super::space::Space;
use super::stamped::is_stamped;
use super::stats::Deltas;
use super::versioning::Versioning;
use crate::disk_space::available_space;
use crate::error::io_error;
use atoll_model::memory::{Reservation, SMALL_BYTES};
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use atoll_scheduler::{BulkThread, Priority};
use fjall::Slice;
use std::io;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// The smallest share of a transaction. With less, a load would write too many spill files.
pub(crate) const MIN_SHARE_BYTES: usize = 16 << 20;

/// The size from which a map is ingested, however few keys it has.
const MIN_INGESTED_BYTES: usize = 16 << 20;

/// The number of keys in [`Versioning::inserted`], and the length of each.
const MAX_LISTED_KEYS: usize = 256;
const MAX_LISTED_KEY_BYTES: usize = 128;

/// The limits on a store's write sets, copied from its options, and the directory to which they spill.
pub(crate) struct WriteLimits {
    dir: PathBuf,
    transaction_bytes: usize,
    max_share_bytes: usize,
    bulk_keys: usize,
    disk_reserve: u64,
    /// See [`Store::allow_ingested_changes`](super::Store::allow_ingested_changes).
    pub(super) allows_ingested_changes: AtomicBool,
}

impl WriteLimits {
    pub(super) fn new(dir: PathBuf, options: &StoreOptions) -> Self {
        let StoreOptions { transaction_bytes, bulk_keys, disk_reserve, .. } = *options;
        let max_share_bytes = probes::threshold("store: memory for the buffers of a load", 32 << 10, transaction_bytes);
        let allows_ingested_changes = AtomicBool::new(false);
        WriteLimits { dir, transaction_bytes, max_share_bytes, bulk_keys, disk_reserve, allows_ingested_changes }
    }
}

/// What the caller knows about a key that it writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyState {
    Unknown,
    /// The key has no committed version, unless the transaction has deleted it.
    Uncommitted,
    /// Like `Uncommitted`, and the transaction has no payload for the key that must be replaced.
    Absent,
}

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

/// The write set of a transaction.
#[derive(Default)]
pub(crate) struct WriteSet {
    parts: Vec<SiteWriteSet>,
    deltas: Deltas,
    undo: Vec<Undo>,
    undo_bytes: usize,
    savepoints: Vec<Savepoint>,
    pub(crate) versioning: Versioning,
    memory: Reservation,
    /// True if the writes get their memory even if the node is short of it.
    pub(crate) is_essential: bool,
    /// See [`Txn::mark_periodic`](super::Txn::mark_periodic).
    pub(crate) is_periodic: bool,
    pub(crate) load_priority: Priority,
    /// Replaces `bulk_keys` if it is higher. See [`Txn::begin_index_build`](super::Txn::begin_index_build).
    pub(crate) min_bulk_keys: usize,
    /// The thread that is spilling the bulk-load buffers. Its result may be discarded at any time.
    spilling: Option<JoinHandle<io::Result<Vec<BulkLoadBuffer>>>>,
    ingestion: Option<IngestionHandle>,
    /// True if the changes to committed keys need the stamp of the commit, or their ingestion has proved unusable.
    pub(crate) journals_changes: bool,
}

impl WriteSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.iter().all(SiteWriteSet::is_empty) && self.versioning.replaced.is_empty()
    }

    /// Returns the memory footprint in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.undo_bytes + self.sum(|part| part.map.bytes() + part.bulk_load.buffered() + part.bulk_load.indexed())
    }

    /// Returns the memory by which a load sizes its buffers. It shrinks as other work takes more of the node's memory.
    pub(crate) fn share(&self, limits: &WriteLimits) -> usize {
        ((self.memory.available() + self.memory.bytes()) / 8).max(MIN_SHARE_BYTES).min(limits.max_share_bytes)
    }

    /// Reserves the node's memory for the writes and `additional` bytes.
    pub(crate) fn reserve(&mut self, additional: usize) -> Result<()> {
        // A commit must not fail, so this includes the copy that it makes for the memtable.
        let copied = self.sum(|part| if part.fresh { 0 } else { part.map.bytes() });
        let bytes = self.bytes() + additional;
        if self.is_essential {
            self.memory.resize(bytes + copied);
            Ok(())
        } else if bytes > SMALL_BYTES {
            self.memory.try_resize(bytes + copied)
        } else {
            // Appends to a replica group's log are small, and the transactions that hold the memory wait for them.
            self.memory.try_resize_in_quota(bytes + copied)
        }
    }

    pub(crate) fn bytes_without_bulk_loads(&self) -> usize {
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

    pub(crate) fn ingestion(&self) -> Option<&Arc<Ingestion>> {
        self.ingestion.as_ref().map(IngestionHandle::get)
    }

    /// Returns true if some writes should bypass the journal, and have no ingestion yet.
    pub(crate) fn needs_ingestion(&self, limits: &WriteLimits) -> bool {
        self.ingestion.is_none()
            && self.parts.iter().any(|part| !part.bulk_load.is_empty() || self.ingests_map(limits, part))
    }

    fn ingests_map(&self, limits: &WriteLimits, part: &SiteWriteSet) -> bool {
        let min_bytes = probes::threshold("store: bytes of a map that is ingested", 48 << 10, MIN_INGESTED_BYTES);
        let is_large = |min_keys: usize| part.map.len() >= min_keys || part.map.bytes() >= min_bytes;
        if part.fresh {
            return is_large(limits.bulk_keys) || !part.bulk_load.is_empty();
        }
        is_large(limits.bulk_keys.max(self.min_bulk_keys))
            && limits.allows_ingested_changes.load(Ordering::Relaxed)
            && !self.journals_changes
            // These writes need the stamp of the commit. Placeholders sort after all other keys.
            && self.versioning.imported.is_empty()
            && !part.map.last_key().is_some_and(is_stamped)
            && (self.may_write_anchor(part) || !part.has_deletes())
    }

    /// Returns true if a site is known to consist of fragments, so that no scan meets [`ANCHOR_KEY`].
    fn may_write_anchor(&self, part: &SiteWriteSet) -> bool {
        self.deltas.keys().any(|(index, _)| *index == part.space.index) && part.map.first_key() != Some(ANCHOR_KEY)
    }

    /// Returns the ingestion of the writes that should bypass the journal, if there are any. Plans one unless a usable
    /// one exists.
    pub(crate) fn plan_ingestion(&mut self, limits: &WriteLimits) -> Option<Arc<Ingestion>> {
        if self.ingestion().is_some_and(|ingestion| ingestion.needs_journal()) {
            probes::rare("store: the changes of an ingestion go through the journal after all");
            self.discard_ingestion();
            self.journals_changes = true;
        }
        if self.needs_ingestion(limits) {
            let mut ingested = Vec::new();
            for index in 0..self.parts.len() {
                let ingests_map = self.ingests_map(limits, &self.parts[index]);
                let part = &mut self.parts[index];
                if ingests_map {
                    ingested.push(part.clone());
                    part.after_ingestion = Some(Arc::default());
                } else if !part.bulk_load.is_empty() {
                    ingested.push(SiteWriteSet { map: Arc::default(), ..part.clone() });
                }
            }
            self.ingestion = Some(IngestionHandle::new(ingested, self.load_priority.clone()));
        }
        self.ingestion().cloned()
    }

    pub(crate) fn discard_ingestion(&mut self) {
        self.ingestion = None;
        self.parts.iter_mut().for_each(|part| part.after_ingestion = None);
    }

    /// Returns a copy of the keys and payloads that shares their memory, and does not reflect later writes.
    pub(crate) fn frozen(&self) -> WriteSet {
        WriteSet { parts: self.parts.clone(), ..WriteSet::default() }
    }

    pub(crate) fn deltas(&self) -> &Deltas {
        &self.deltas
    }

    /// Returns the space and the number of each fragment that has a written row, but no recorded size change. Of a
    /// bulk-load buffer, only the bounds count.
    pub(super) fn uncounted_fragments(&self) -> impl Iterator<Item = (u32, u32)> {
        let fragments = self.parts.iter().flat_map(|part| {
            let loaded_keys = part.bulk_load.bounds().flat_map(|(first, last)| [first, last]);
            let keys = first_keys_of_fragments(&part.map).chain(loaded_keys);
            keys.filter_map(fragment_of_row).map(move |fragment| (part.space.index, fragment))
        });
        fragments.filter(move |fragment| !self.deltas.contains_key(fragment))
    }

    /// Returns the writes to one site, if any. A clone of the result does not reflect later writes.
    pub(crate) fn for_site(&self, space: &Space) -> Option<&SiteWriteSet> {
        self.parts.iter().find(|part| part.space.index == space.index && !part.is_empty())
    }

    /// See [`SiteWriteSet::get`].
    pub(crate) fn get(&self, space: &Space, key: &[u8]) -> Result<Option<Option<Slice>>> {
        self.for_site(space).map_or(Ok(None), |part| part.get(key))
    }

    /// Writes or deletes a key.
    ///
    /// # Errors
    /// `ProgramLimit` if the key or payload is too long, `OutOfMemory` above `limit` bytes or the node's budget,
    /// `DiskFull` or `Io`.
    pub(crate) fn set(
        &mut self,
        limits: &WriteLimits,
        space: &Arc<Space>,
        key: &[u8],
        payload: Option<&[u8]>,
        state: KeyState,
        limit: usize,
    ) -> Result<()> {
        check_lengths(key, payload)?;
        let memory = self.share(limits);
        let transaction_bytes = limits.transaction_bytes;
        let fresh = state != KeyState::Unknown;
        let size = key.len() + payload.map_or(0, <[u8]>::len);
        invariant!(!(fresh && is_stamped(key)), "a stamped key is never bulk-loaded");
        if fresh && self.ingestion.is_some() {
            // The key may join a bulk-load buffer, of which the SSTables have an earlier copy.
            self.discard_ingestion();
        }
        if let Some(thread) = &self.spilling
            && (thread.is_finished() || self.buffered() > memory / 8 * 3 || self.bytes() + size > limit)
        {
            self.finish_spill().map_err(|error| spill_write_error(limits, &error))?;
        }
        if self.bytes() + size > limit {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("transaction exceeds the limit of {} MB of uncommitted changes", transaction_bytes >> 20),
            )
            .hint("Commit more often, or raise cache.transaction in the server's configuration."));
        }
        let lock_bytes = transaction_bytes.saturating_sub(limit);
        self.reserve(lock_bytes + size)?;
        let part_index = match self.parts.iter().position(|part| part.space.index == space.index) {
            Some(part_index) => part_index,
            None => {
                self.parts.push(SiteWriteSet {
                    space: space.clone(),
                    map: Arc::default(),
                    fresh: true,
                    bulk_load: BulkLoadBuffer::default(),
                    new_keys: 0,
                    after_ingestion: None,
                });
                self.parts.len() - 1
            }
        };
        // Count only what was written since the last savepoint. Otherwise each savepoint would start another small
        // layer in the bulk-load buffer.
        let is_large = self.parts[part_index].new_keys >= limits.bulk_keys.max(self.min_bulk_keys)
            || self.bytes_without_bulk_loads()
                > self.savepoints.last().map_or(0, |savepoint| savepoint.bytes) + memory / 8;
        let part = &mut self.parts[part_index];
        // A fresh map has no deletes, so it cannot hide an absent key.
        let is_absent = state == KeyState::Absent;
        if let Some(payload) =
            payload.filter(|_| fresh && is_large && (is_absent && part.fresh || !part.map.contains(key)))
        {
            let write = if is_absent { BulkLoadBuffer::append } else { BulkLoadBuffer::put };
            write(&mut part.bulk_load, key, payload);
            if self.spilling.is_none() && self.buffered() > memory / 4 {
                self.start_spill(limits).map_err(|error| spill_write_error(limits, &error))?;
            }
            return Ok(());
        }
        // A load's first keys would otherwise pass through the journal and get undo records. Every load of a replica
        // group ends with such a write, that of its marker or of the applied position.
        if part.fresh && !fresh && !part.bulk_load.is_empty() && !part.map.is_empty() && self.savepoints.is_empty() {
            part.bulk_load.add_layer(std::mem::take(&mut part.map));
        }
        part.new_keys += usize::from(fresh);
        part.fresh &= fresh;
        let may_list = self.versioning.inserted.len() < MAX_LISTED_KEYS && key.len() <= MAX_LISTED_KEY_BYTES;
        if fresh && !part.fresh && may_list && !part.map.contains(key) {
            self.versioning.inserted.insert((space.index, Slice::new(key)));
        }
        if !self.savepoints.is_empty() {
            let before = part.map.get(key).map(|payload| payload.map(Slice::new));
            let undo = Undo { part_index, key: Slice::new(key), before };
            self.undo_bytes += undo.bytes();
            self.undo.push(undo);
        }
        if let Some(later_writes) = &mut part.after_ingestion {
            Arc::make_mut(later_writes).set(key, payload);
        }
        // An open scan may share the map. Copy-on-write preserves its view.
        Arc::make_mut(&mut part.map).set(key, payload);
        Ok(())
    }

    /// Like [`WriteSet::set`] with [`KeyState::Uncommitted`] for each entry, but faster for the ascending keys of a load.
    ///
    /// # Errors
    /// As [`WriteSet::set`].
    pub(crate) fn insert_all(
        &mut self,
        limits: &WriteLimits,
        space: &Arc<Space>,
        mut entries: &[NewEntry<'_>],
        limit: usize,
    ) -> Result<()> {
        while let Some((&(key, payload), rest)) = entries.split_first() {
            self.set(limits, space, key, Some(payload), KeyState::Uncommitted, limit)?;
            // The rest of a page is already reserved, and too small for a key or a payload that is too long.
            let part = self.parts.iter_mut().find(|part| part.space.index == space.index);
            let count = part.map_or(0, |part| part.bulk_load.fill_page(rest, &part.map));
            invariant!(count == 0 || !is_stamped(rest[count - 1].0), "a stamped key is never bulk-loaded");
            entries = &rest[count..];
        }
        Ok(())
    }

    fn buffered(&self) -> usize {
        self.sum(|part| part.bulk_load.buffered())
    }

    fn start_spill(&mut self, limits: &WriteLimits) -> io::Result<()> {
        // Leave the disk reserve free for the journal.
        let needed = limits.disk_reserve.saturating_add(self.bytes() as u64);
        if available_space(&limits.dir).is_ok_and(|free| free < needed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let dir = limits.dir.clone();
        let mut buffers = Vec::new();
        for part in &mut self.parts {
            part.bulk_load.freeze();
            buffers.push(part.bulk_load.clone());
        }
        let spill = move || {
            let _thread = BulkThread::enter();
            buffers.iter().map(|buffer| buffer.spill(&dir)).collect::<io::Result<Vec<_>>>()
        };
        self.spilling = Some(thread::Builder::new().name("atoll-spill".into()).spawn(spill)?);
        Ok(())
    }

    /// Waits for the spill in progress, and frees the layers that it has written.
    fn finish_spill(&mut self) -> io::Result<()> {
        let Some(thread) = self.spilling.take() else { return Ok(()) };
        let buffers = thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        self.parts.iter_mut().zip(buffers).for_each(|(part, spilled)| part.bulk_load.adopt(spilled));
        Ok(())
    }

    /// Records a change in a fragment's size.
    pub(crate) fn record_size_change(&mut self, space: &Space, fragment: u32, rows: i64, bytes: i64) {
        let delta = self.deltas.entry((space.index, fragment)).or_default();
        delta.rows += rows;
        delta.bytes += bytes;
    }

    /// Creates a savepoint.
    pub(crate) fn savepoint(&mut self) -> u64 {
        let loads: Vec<usize> = self.parts.iter_mut().map(|part| part.bulk_load.freeze()).collect();
        self.parts.iter_mut().for_each(|part| part.new_keys = 0);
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
        self.discard_ingestion();
        // Other transactions may insert the keys whose locks are released.
        self.versioning.inserted.clear();
        // If the spill has failed, its layers are still in memory.
        let _ = self.finish_spill();
        let Savepoint { undo, loads, deltas, .. } = &self.savepoints[position];
        for (part_index, part) in self.parts.iter_mut().enumerate() {
            part.new_keys = 0;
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
        self.memory.reset(self.bytes());
    }
}

/// Returns some keys of a map, among them the first row of each fragment. It skips the others, because the committer
/// must not read all keys of a large commit.
fn first_keys_of_fragments(map: &SortedMap) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(map.first_key(), move |key| {
        let fragment = u32::from_be_bytes(std::array::from_fn(|index| key.get(index).copied().unwrap_or_default()));
        let precedes_rows = *key < start_of_rows(fragment).as_slice();
        let next = if precedes_rows { fragment } else { fragment.checked_add(1)? };
        map.first_key_from(&start_of_rows(next))
    })
}

fn start_of_rows(fragment: u32) -> [u8; 6] {
    let mut prefix = [0; 6];
    prefix[..4].copy_from_slice(&fragment.to_be_bytes());
    prefix
}

/// Returns the fragment of a key in index 0, which has the rows.
fn fragment_of_row(key: &[u8]) -> Option<u32> {
    let (fragment, rest) = key.split_first_chunk::<4>()?;
    rest.starts_with(&[0, 0]).then(|| u32::from_be_bytes(*fragment))
}

fn spill_write_error(limits: &WriteLimits, error: &io::Error) -> Error {
    io_error("writing a temporary file in", &limits.dir, error)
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

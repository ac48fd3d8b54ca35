//! A transaction's write set, ordered by key so that its scans can merge it over the snapshot.
//!
//! Each site has a map. Once the maps have an eighth of the transaction's [share](WriteSet::share) of memory, they are
//! sealed as [layers](super::layers). After `bulk_keys` new keys, further ones go to layers directly. Threads spill the
//! layers to disk whenever they reach a quarter of the share.
//!
//! The layers and the large maps commit as an [ingestion](super::ingestion), and the other maps through the journal.
//!
//! Invariant: the memory of a write set hardly grows with its size, unless its changes [need the journal](planning).
//! Test: `memory_of_a_large_change_is_bounded`.

mod log;
mod planning;
mod savepoints;
#[cfg(test)]
mod tests;

use super::ingestion::IngestionHandle;
use super::keys::{MAX_KEY, padded_fragment};
use super::layers::{SpillOptions, Spiller};
use super::options::StoreOptions;
use super::record_file::RecordFile;
use super::site_writes::SiteWriteSet;
use super::sorted::{MAX_PAYLOAD, NewEntry, SortedMap};
use super::space::Space;
use super::spill::SpillDirectory;
use super::stamped::is_stamped;
use super::stats::Deltas;
use super::versioning::Versioning;
use crate::error::io_error;
use atoll_model::memory::{BUDGET, Reservation, SMALL_BYTES};
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use atoll_scheduler::Priority;
use fjall::Slice;
use log::LoggedWrite;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The smallest share of a transaction. With less, it would write too many spill files.
const MIN_SHARE_BYTES: usize = 16 << 20;

/// The part of the node's memory (1/32) in which spills may cache their filters and indexes, and its largest size.
const SPILL_CACHE_DIVISOR: usize = 32;
const MAX_SPILL_CACHE_BYTES: usize = 1 << 30;

/// The size of the writes that may follow a build, and pass through the journal. More discard the build.
const MAX_BYTES_AFTER_INGESTION: usize = 4 << 20;

/// The most disk space that the files of an essential transaction leave free.
const MAX_ESSENTIAL_MARGIN_BYTES: u64 = 32 << 20;

/// The number of keys in [`Versioning::inserted`], and the length of each.
const MAX_LISTED_KEYS: usize = 256;
const MAX_LISTED_KEY_BYTES: usize = 128;

/// The limits on a store's write sets, copied from its options, and the directory to which they spill.
pub(crate) struct WriteLimits {
    spills: Arc<SpillDirectory>,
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
        let spills = SpillDirectory::new(dir, 0);
        let allows_ingested_changes = AtomicBool::new(false);
        WriteLimits { spills, max_share_bytes, bulk_keys, disk_reserve, allows_ingested_changes }
    }

    pub(super) fn allows_ingested_changes(&self) -> bool {
        self.allows_ingested_changes.load(Ordering::Relaxed)
    }

    /// Returns the disk space that the files of a transaction must leave free for the journal.
    pub(super) fn min_free_bytes(&self, is_essential: bool) -> u64 {
        if is_essential { (self.disk_reserve / 4).min(MAX_ESSENTIAL_MARGIN_BYTES) } else { self.disk_reserve }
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

/// The write set of a transaction.
#[derive(Default)]
pub(crate) struct WriteSet {
    parts: Vec<SiteWriteSet>,
    deltas: Deltas,
    /// The writes to the maps that a rollback must undo, oldest first.
    log: Vec<LoggedWrite>,
    /// The number of each savepoint that is not released, in ascending order, with the size changes before it.
    savepoints: Vec<(u32, Deltas)>,
    /// The number of the next savepoint, which is the level of a write at this time.
    level: u32,
    /// True if anything has changed since the last savepoint.
    is_written: bool,
    pub(crate) versioning: Versioning,
    memory: Reservation,
    /// True if the writes get their memory even if the node is short of it, and may use most of the disk reserve.
    pub(crate) is_essential: bool,
    /// See [`Txn::mark_periodic`](super::Txn::mark_periodic).
    pub(crate) is_periodic: bool,
    pub(crate) load_priority: Priority,
    /// Replaces `bulk_keys` if it is higher. See [`Txn::begin_index_build`](super::Txn::begin_index_build).
    pub(crate) min_bulk_keys: usize,
    spiller: Spiller,
    ingestion: Option<IngestionHandle>,
    bytes_after_ingestion: usize,
    /// True if the changes in the maps need the stamp of the commit, or their ingestion has proved unusable.
    pub(crate) journals_changes: bool,
    /// The file with the writes and locks of a large transaction that is being prepared, or has been.
    pub(crate) record_file: Option<Box<RecordFile>>,
    /// True if the writes come from such a file, which shows that the store has allowed ingested changes.
    pub(crate) is_recovered: bool,
}

impl WriteSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.iter().all(SiteWriteSet::is_empty) && self.versioning.replaced.is_empty()
    }

    /// Returns the memory footprint in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.sum(|part| part.unsealed_bytes() + part.layers.buffered() + part.layers.indexed())
    }

    /// Returns the memory by which the buffers are sized. It shrinks as other work takes more of the node's memory.
    pub(crate) fn share(&self, limits: &WriteLimits) -> usize {
        ((self.memory.available() + self.memory.bytes()) / 8).max(MIN_SHARE_BYTES).min(limits.max_share_bytes)
    }

    /// Reserves the node's memory for the writes and `additional` bytes.
    fn reserve(&mut self, additional: usize) -> Result<()> {
        // A commit must not fail, so this includes the copy that it makes for the memtable.
        let copied = self.sum(|part| if part.is_fresh() { 0 } else { part.map.bytes() });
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

    /// Returns the memory of the maps and their log.
    pub(crate) fn unsealed_bytes(&self) -> usize {
        self.sum(SiteWriteSet::unsealed_bytes)
    }

    fn sum(&self, bytes: impl Fn(&SiteWriteSet) -> usize) -> usize {
        self.parts.iter().map(bytes).sum()
    }

    /// Returns the size of the spill files in bytes.
    pub(crate) fn spilled(&self) -> u64 {
        self.parts.iter().map(|part| part.layers.file_bytes()).sum()
    }

    /// Returns true if some writes are in layers.
    pub(crate) fn has_bulk_load(&self) -> bool {
        self.parts.iter().any(|part| !part.layers.is_empty())
    }

    pub(crate) fn parts(&self) -> &[SiteWriteSet] {
        &self.parts
    }

    /// Returns a copy of the writes that shares their memory, and does not reflect later ones.
    pub(crate) fn frozen(&self) -> WriteSet {
        WriteSet {
            parts: self.parts.clone(),
            deltas: self.deltas.clone(),
            journals_changes: self.journals_changes,
            ..WriteSet::default()
        }
    }

    pub(crate) fn deltas(&self) -> &Deltas {
        &self.deltas
    }

    /// Returns the space and the number of each fragment that has a written row, but no recorded size change. Of a
    /// spill, only the bounds count.
    pub(super) fn uncounted_fragments(&self) -> impl Iterator<Item = (u32, u32)> {
        let fragments = self.parts.iter().flat_map(|part| {
            let bounds = part.layers.bounds().flat_map(|(first, last)| [first, last]);
            let maps = part.layers.maps().chain([&*part.map]);
            let keys = maps.flat_map(first_keys_of_fragments).chain(bounds);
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
    /// `ProgramLimit` if the key or payload is too long, `OutOfMemory` above the node's budget, `DiskFull` or `Io`.
    pub(crate) fn set(
        &mut self,
        limits: &WriteLimits,
        space: &Arc<Space>,
        key: &[u8],
        payload: Option<&[u8]>,
        state: KeyState,
    ) -> Result<()> {
        atoll_scheduler::step();
        check_lengths(key, payload)?;
        invariant!(state == KeyState::Unknown || !is_stamped(key), "a stamped key is never bulk-loaded");
        let size = key.len() + payload.map_or(0, <[u8]>::len);
        let part_index = self.part_index(space);
        let share = self.share(limits);
        let follows_build = self.keeps_ingestion(size);
        let is_full = self.unsealed_bytes() > share / 8;
        if !follows_build && (is_full || self.has_bulk_load()) {
            self.make_room(limits, part_index, share)
                .map_err(|error| io_error("writing a temporary file in", limits.spills.path(), &error))?;
        }
        self.reserve(size)?;
        self.is_written = true;
        // The layers must remain those that the build has read.
        let is_new = state != KeyState::Unknown && !follows_build;
        let level = self.level;
        let part = &mut self.parts[part_index];
        let is_load = part.new_keys >= limits.bulk_keys.max(self.min_bulk_keys) || is_full;
        // A fresh map has no deletes, so it cannot hide an absent key.
        let is_absent = state == KeyState::Absent;
        if let Some(payload) =
            payload.filter(|_| is_new && is_load && (is_absent && part.is_fresh() || !part.map.contains(key)))
        {
            if is_absent {
                part.layers.append(key, payload, level);
            } else {
                part.layers.put(key, payload, level);
            }
            return Ok(());
        }
        // A load's first keys would otherwise pass through the journal and get undo records. Every load of a replica
        // group ends with such a write, that of its marker or of the applied position.
        if !is_new && !follows_build && part.is_fresh() && !part.layers.is_empty() && !part.map.is_empty() {
            self.seal(part_index);
        }
        self.set_in_map(part_index, key, payload, is_new);
        Ok(())
    }

    fn set_in_map(&mut self, part_index: usize, key: &[u8], payload: Option<&[u8]>, is_new: bool) {
        self.log_write(part_index, key);
        let part = &mut self.parts[part_index];
        part.new_keys += usize::from(is_new);
        part.map_contents.has_changes |= !is_new;
        part.map_contents.has_deletes |= payload.is_none();
        let may_list = self.versioning.inserted.len() < MAX_LISTED_KEYS && key.len() <= MAX_LISTED_KEY_BYTES;
        if is_new && !part.is_fresh() && may_list && part.layers.is_empty() && !part.map.contains(key) {
            self.versioning.inserted.insert((part.space.index, Slice::new(key)));
        }
        if let Some(later_writes) = &mut part.after_ingestion {
            Arc::make_mut(later_writes).set(key, payload);
        }
        // An open scan may share the map. Copy-on-write preserves its view.
        Arc::make_mut(&mut part.map).set(key, payload);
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
    ) -> Result<()> {
        while let Some((&(key, payload), rest)) = entries.split_first() {
            self.set(limits, space, key, Some(payload), KeyState::Uncommitted)?;
            // The rest of a page is already reserved, and too small for a key or a payload that is too long.
            let part = self.parts.iter_mut().find(|part| part.space.index == space.index);
            let part = part.filter(|_| self.ingestion.is_none());
            let count = part.map_or(0, |part| part.layers.fill_page(rest, &part.map));
            invariant!(count == 0 || !is_stamped(rest[count - 1].0), "a stamped key is never bulk-loaded");
            entries = &rest[count..];
        }
        Ok(())
    }

    fn part_index(&mut self, space: &Arc<Space>) -> usize {
        let position = self.parts.iter().position(|part| part.space.index == space.index);
        position.unwrap_or_else(|| {
            self.parts.push(SiteWriteSet::new(space.clone()));
            self.parts.len() - 1
        })
    }

    /// Returns true if an ingestion is planned, and remains usable after a write of `size` bytes.
    fn keeps_ingestion(&mut self, size: usize) -> bool {
        if self.ingestion.is_none() {
            return false;
        }
        self.bytes_after_ingestion += size;
        let max_bytes = probes::threshold("store: bytes that may follow a build", 1 << 10, MAX_BYTES_AFTER_INGESTION);
        if self.bytes_after_ingestion > max_bytes {
            self.discard_ingestion();
        }
        self.ingestion.is_some()
    }

    /// Seals the map of a site and spills the layers of all, as far as that is due.
    fn make_room(&mut self, limits: &WriteLimits, part_index: usize, share: usize) -> io::Result<()> {
        let part = &self.parts[part_index];
        // A site with few writes keeps its map, which the journal takes at a lower cost.
        if self.unsealed_bytes() > share / 8
            && part.unsealed_bytes() > share / 8 / self.parts.len()
            && (part.is_fresh() || self.may_ingest_changes(limits, part))
        {
            self.seal(part_index);
        }
        let is_spilling = self.spiller.is_spilling();
        let max_buffered = if is_spilling { share / 2 } else { share / 4 };
        let is_crowded = |part: &SiteWriteSet| part.layers.is_crowded();
        let is_due = self.buffered() > max_buffered || self.parts.iter().any(is_crowded);
        if !is_due && !self.spiller.has_finished_job() {
            return Ok(());
        }
        // The store is opened before the node's budget is set.
        let max_cache_bytes = probes::threshold("store: cache of spills", 1, MAX_SPILL_CACHE_BYTES);
        limits.spills.set_cache_bytes((BUDGET.total() / SPILL_CACHE_DIVISOR).min(max_cache_bytes));
        let options = SpillOptions {
            directory: limits.spills.clone(),
            min_free_bytes: limits.min_free_bytes(self.is_essential),
            priority: self.load_priority.clone(),
            savepoints: self.savepoints.iter().map(|(number, _)| *number).collect(),
        };
        for (index, part) in self.parts.iter_mut().enumerate() {
            self.spiller.collect(index, &mut part.layers, is_due, &options)?;
        }
        // After a spill that was awaited, the next write decides again.
        if is_due && !is_spilling {
            for (index, part) in self.parts.iter_mut().enumerate() {
                self.spiller.start_spill(index, &mut part.layers, &options)?;
            }
        }
        Ok(())
    }

    fn buffered(&self) -> usize {
        self.sum(|part| part.layers.buffered())
    }

    /// Records a change in a fragment's size.
    pub(crate) fn record_size_change(&mut self, space: &Space, fragment: u32, rows: i64, bytes: i64) {
        let delta = self.deltas.entry((space.index, fragment)).or_default();
        delta.rows += rows;
        delta.bytes += bytes;
        self.is_written = true;
    }
}

/// Returns some keys of a map, among them the first row of each fragment. It skips the others, because the committer
/// must not read all keys of a large commit.
fn first_keys_of_fragments(map: &SortedMap) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(map.first_key(), move |key| {
        let fragment = padded_fragment(key);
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

//! The file `INVENTORY`, which states what the LSM engine's directory must contain.
//!
//! The engine rotates and deletes journals and replaces tables on its own threads, and reports none of it. The inventory
//! therefore lags behind the files. It has only statements that no later work of the engine makes false, so neither a
//! crash nor a run of a release without an inventory can make it contradict an intact store.
//!
//! Invariant: a statement about an intact store is recorded only once it is durably true.
//! Tests: `power_loss_is_never_mistaken_for_damage`, `a_release_without_an_inventory_may_use_the_store`.

use super::format::{read_if_exists, replace_file};
use super::journal::Journal;
use super::journal_end;
use super::journal_file::{JournalFile, list_journals};
use super::tree_files::LSM_DIRECTORY;
use crate::error::{damage_error, io_error};
use atoll_model::{Error, Result};
use fjall::{AbstractTree as _, Database, Keyspace};
use lsm_tree::MemtableId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// The file has these bytes, an [`Inventory`] in `postcard` format, and a checksum of both.
const MAGIC: &[u8] = b"atollinv1";
const FILE: &str = "INVENTORY";

/// The time for which `journal.end` may remain unsynced.
const END_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The default is true of every store.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// These trees exist.
    pub(super) trees: BTreeMap<u64, TreeState>,
    /// Each of these journals has this length without trailing zeros, unless it has been deleted.
    pub(super) sealed_journals: BTreeMap<u64, u64>,
    /// The newest journal has at least this number.
    pub(super) active_journal: u64,
    /// No batch with at least this sequence number is in an older journal.
    pub(super) active_since: u64,
    /// `journal.end` is complete and durable.
    pub(super) is_closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TreeState {
    /// The tree has at least this version.
    pub(super) version: u64,
    /// As long as it has exactly that version, it needs the batch with this number, so a journal has that batch.
    pub(super) oldest_unflushed: Option<u64>,
}

impl TreeState {
    /// A state that no tree reaches. A [repair](super::repair) records it, so that every release takes the tree for
    /// damaged until the repair is complete.
    pub(super) const UNDER_REPAIR: TreeState = TreeState { version: u64::MAX, oldest_unflushed: None };
}

impl Inventory {
    /// Returns `None` if no release with an inventory has opened the store.
    pub(super) fn read(dir: &Path) -> Result<Option<Inventory>> {
        let path = dir.join(FILE);
        match read_if_exists(&path)? {
            Some(bytes) => Inventory::decode(&bytes).map(Some).ok_or_else(|| damage_error(&path, "is damaged")),
            // That file is created second.
            None if dir.join(journal_end::FILE).exists() => Err(damage_error(&path, "is missing")),
            None => Ok(None),
        }
    }

    fn decode(bytes: &[u8]) -> Option<Inventory> {
        let (contents, checksum) = bytes.split_last_chunk()?;
        let encoded = contents.strip_prefix(MAGIC).filter(|_| xxh3_64(contents) == u64::from_le_bytes(*checksum))?;
        postcard::from_bytes(encoded).ok()
    }

    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        let mut bytes = MAGIC.to_vec();
        postcard::to_extend(self, &mut bytes).map_err(|e| Error::internal(e.to_string()))?;
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        replace_file(&dir.join(FILE), &bytes).map(drop)
    }
}

/// Keeps the inventory of an open store current. A failure is only logged, because the stored inventory remains true.
pub(super) struct InventoryWriter {
    dir: PathBuf,
    state: Mutex<WriterState>,
}

struct WriterState {
    stored: Inventory,
    /// True if the last attempt to store an inventory has failed.
    is_failing: bool,
    /// The active memtable of each tree with its oldest batch, which takes a scan to find.
    memtables: BTreeMap<u64, (MemtableId, u64)>,
    /// When `journal.end` was last synced, and [`Journal::synced_before`] at that time.
    end_synced: (Instant, u64),
}

impl InventoryWriter {
    pub(super) fn new(dir: PathBuf, stored: Inventory) -> InventoryWriter {
        let state =
            WriterState { stored, is_failing: false, memtables: BTreeMap::new(), end_synced: (Instant::now(), 0) };
        InventoryWriter { dir, state: Mutex::new(state) }
    }

    /// Writes both files before the first batch.
    pub(super) fn open(&self, db: &Database, journal: &Journal) {
        let mut state = self.state.lock();
        let opened = state.observe(&self.dir, db, journal).and_then(|inventory| {
            state.store(&self.dir, Inventory { is_closed: false, ..inventory })?;
            journal.store_end(&self.dir)
        });
        state.log_failure(opened);
    }

    /// Records what has changed since the last call. Blocks the calling thread.
    pub(super) fn update(&self, db: &Database, journal: &Journal) {
        let mut state = self.state.lock();
        let synced_before = journal.synced_before();
        let (end_synced_at, end_synced_before) = state.end_synced;
        if end_synced_before != synced_before && end_synced_at.elapsed() >= END_SYNC_INTERVAL {
            journal.sync_end();
            state.end_synced = (Instant::now(), synced_before);
        }
        let updated = state
            .observe(&self.dir, db, journal)
            .and_then(|inventory| if inventory == state.stored { Ok(()) } else { state.store(&self.dir, inventory) });
        state.log_failure(updated);
    }

    /// Writes both files after the last batch.
    pub(super) fn close(&self, db: &Database, journal: &Journal) {
        let mut state = self.state.lock();
        let closed = state.observe(&self.dir, db, journal).and_then(|inventory| {
            // The inventory is created first, and may be missing if the disk was full.
            if !self.dir.join(FILE).exists() {
                state.store(&self.dir, inventory.clone())?;
            }
            journal.store_end(&self.dir)?;
            state.store(&self.dir, Inventory { is_closed: true, ..inventory })
        });
        state.log_failure(closed);
    }
}

impl WriterState {
    fn log_failure(&mut self, result: Result<()>) {
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if let Some(error) = result.err().filter(|_| !was_failing) {
            tracing::warn!(%error, "could not update the inventory of the store");
        }
    }

    fn store(&mut self, dir: &Path, inventory: Inventory) -> Result<()> {
        inventory.write(dir)?;
        self.stored = inventory;
        Ok(())
    }

    /// Returns the stored inventory with what the engine has done since.
    fn observe(&mut self, dir: &Path, db: &Database, journal: &Journal) -> Result<Inventory> {
        let mut inventory = self.stored.clone();
        let synced_before = journal.synced_before();
        let trees = db.supervisor.keyspaces.read().map(|trees| trees.values().cloned().collect::<Vec<_>>());
        for tree in trees.unwrap_or_default() {
            // If a flush follows, the version is outdated, so that nothing is claimed about the new memtable.
            let version = tree.tree.current_version().id();
            let known = inventory.trees.get(&tree.id()).filter(|state| state.version == version);
            let known = known.and_then(|state| state.oldest_unflushed);
            let oldest_unflushed = known.or_else(|| self.oldest_batch(&tree).filter(|batch| *batch < synced_before));
            inventory.trees.insert(tree.id(), TreeState { version, oldest_unflushed });
        }
        inventory.observe_journals(&dir.join(LSM_DIRECTORY), db)?;
        Ok(inventory)
    }

    fn oldest_batch(&mut self, tree: &Keyspace) -> Option<u64> {
        let memtable = tree.tree.active_memtable();
        if let Some((_, batch)) = self.memtables.get(&tree.id()).filter(|(id, _)| *id == memtable.id()) {
            return Some(*batch);
        }
        let batch = memtable.iter().map(|entry| entry.key.seqno).min()?;
        self.memtables.insert(tree.id(), (memtable.id(), batch));
        Some(batch)
    }
}

impl Inventory {
    fn observe_journals(&mut self, lsm: &Path, db: &Database) -> Result<()> {
        let mut sealed = list_journals(lsm)?;
        // A lower number means that the active journal has been lost, which the inventory must keep showing.
        let Some(active) = sealed.pop().filter(|active| *active >= self.active_journal) else { return Ok(()) };
        if active > self.active_journal {
            // The engine may not have synced the new file's name yet.
            File::open(lsm).and_then(|directory| directory.sync_all()).map_err(|e| io_error("syncing", lsm, &e))?;
            self.active_journal = active;
            self.active_since = db.seqno();
        }
        self.sealed_journals.retain(|number, _| sealed.contains(number));
        sealed.retain(|number| !self.sealed_journals.contains_key(number));
        // The engine may delete a journal at any moment.
        let files = sealed.into_iter().filter_map(|number| JournalFile::open(lsm, number).ok());
        self.sealed_journals.extend(files.map(|file| (file.number, file.length)));
        Ok(())
    }
}

//! Writes the journal (the write-ahead log of the LSM engine, fjall), and leaves the evidence that tells a torn tail
//! from damage.
//!
//! A power failure can lose any batch since the last sync, and keep later ones. A batch that follows an unsynced one
//! therefore has a *sync mark*, which names the last synced batch. Any other batch shows that all before it were synced.
//! For the last batches, [`journal.end`](super::journal_end) shows that.
//!
//! Invariant: once the committer runs, every batch is written through [`Journal::commit`].
//! Test: `power_loss_is_never_mistaken_for_damage`.

use super::journal_end::{self, BatchRange, JournalEnd};
use super::journal_file::{LoadMark, SYNC_MARK_KEY};
use super::sealing::{BATCHES_PER_SEALING, seal_full};
use atoll_model::Result;
use fjall::{AbstractTree as _, Database, Keyspace, OwnedWriteBatch, PersistMode, Slice};
use parking_lot::Mutex;
use std::fs::File;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Instant;

/// The largest batch whose flush shows the latency of the disk.
const MAX_SMALL_BATCH_ENTRIES: usize = 512;

/// The journal of an open store. Only the committer writes to it.
pub(super) struct Journal {
    db: Database,
    metadata: Keyspace,
    /// The size above which a site's memtable is full.
    memtable_bytes: u64,
    /// Never locked during I/O.
    state: Mutex<SyncState>,
    end: OnceLock<File>,
}

struct SyncState {
    synced: JournalEnd,
    /// The last batch, unless it is synced.
    unsynced: Option<BatchRange>,
    /// The number of batches since the store was opened.
    written: u64,
}

impl Journal {
    /// The engine has synced the journal up to `last_batch` when it opened.
    pub(super) fn new(db: Database, metadata: Keyspace, last_batch: Option<u64>, memtable_bytes: u64) -> Journal {
        let batch = last_batch.map_or(0..0, |last| last..last + 1);
        let synced = JournalEnd { batch, count: 0, counted_from: db.seqno() };
        let state = Mutex::new(SyncState { synced, unsynced: None, written: 0 });
        Journal { db, metadata, memtable_bytes, state, end: OnceLock::new() }
    }

    pub(super) fn is_synced(&self) -> bool {
        self.state.lock().unsynced.is_none()
    }

    /// Returns a sequence number below which all batches are synced.
    pub(super) fn synced_before(&self) -> u64 {
        self.state.lock().synced.batch.end
    }

    /// Writes a batch. `durable` must be true if, and only if, the batch is set to sync the journal.
    pub(super) fn commit(&self, mut batch: OwnedWriteBatch, durable: bool) -> fjall::Result<()> {
        if batch.is_empty() {
            return if durable { self.sync() } else { Ok(()) };
        }
        let state = self.state.lock();
        if state.unsynced.is_some() {
            batch.insert(&self.metadata, SYNC_MARK_KEY, Slice::new(&state.synced.batch.start.to_le_bytes()));
        }
        let is_sealing_due = state.written.is_multiple_of(BATCHES_PER_SEALING);
        drop(state);
        if is_sealing_due {
            seal_full(&self.db, self.memtable_bytes)?;
        }
        let start = self.db.seqno();
        let small_flush_start = (durable && batch.len() <= MAX_SMALL_BATCH_ENTRIES).then(Instant::now);
        batch.commit()?;
        if let Some(started_at) = small_flush_start {
            atoll_scheduler::record_flush(started_at);
        }
        let mut state = self.state.lock();
        state.unsynced = Some(start..self.db.seqno());
        state.written += 1;
        drop(state);
        if durable {
            self.record_sync();
        }
        Ok(())
    }

    /// Syncs the journal, unless it is synced.
    pub(super) fn sync(&self) -> fjall::Result<()> {
        if !self.is_synced() {
            self.db.persist(PersistMode::SyncAll)?;
            self.record_sync();
        }
        Ok(())
    }

    fn record_sync(&self) {
        let mut state = self.state.lock();
        let Some(batch) = state.unsynced.take() else { return };
        let synced = JournalEnd { batch, count: state.written, ..state.synced };
        state.synced = synced.clone();
        drop(state);
        if let Some(end) = self.end.get() {
            journal_end::overwrite(end, &synced);
        }
        metrics::counter!("atoll_storage_flushes_total", "file" => "journal").increment(1);
    }

    /// Durably replaces `journal.end`. Call it before the first batch, and again after the last.
    pub(super) fn store_end(&self, dir: &Path) -> Result<()> {
        let synced = self.state.lock().synced.clone();
        let file = journal_end::create(dir, &synced)?;
        self.end.get_or_init(|| file);
        Ok(())
    }

    /// Makes `journal.end` durable as it is.
    pub(super) fn sync_end(&self) {
        // The earlier contents remain true.
        let _ = self.end.get().map(File::sync_data);
    }
}

/// Adds a [`LoadMark`] to the first batch that writes after tables were ingested into `tree`.
pub(super) fn mark_load(db: &Database, metadata: &Keyspace, tree: &Keyspace, batch: &mut OwnedWriteBatch) {
    let mark = LoadMark { tree: tree.id(), version: tree.tree.current_version().id(), min_batch: db.seqno() };
    let (key, value) = mark.encode();
    batch.insert(metadata, key, value);
}

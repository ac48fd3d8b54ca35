//! The undo log, with which a store reads a fragment as it was at a recent [`CommitTime`].
//!
//! A *time* orders the commits of the whole cluster. A *stamp* is this store's own timestamp, which each value carries.
//! Commits can arrive out of time order, except for those that write the same key.
//!
//! A commit with a time adds an *undo record* with the previous value of each key that it writes. This covers the
//! fragments for which it has [recorded a size change](super::Txn::record_size_change). The value of a key at time T
//! is that of its oldest record after T, or else the current one. A load has no records. Its stamp is hidden instead.
//!
//! The records are in a tree of their own, ordered by *generation*, key and time. Only the newest generation is
//! written, and the oldest is discarded as a whole. Discarding raises the *horizon*, below which reads fail. A large
//! commit brings a generation of its own ([`built`]).
//!
//! A read at T also fails if a later commit to its fragment was too large for the log, or if the replica has since been
//! purged.
//!
//! Invariants:
//! - A read at T returns exactly the published commits up to T and those without a time, or fails.
//!   Test: `reads_at_past_times_match_the_model`.
//! - A generation's files are dropped only once the horizon that excludes it is durable.
//!   Test: `disk_limit_discards_the_oldest_versions`.

mod built;
mod clock;
mod format;
mod generations;
mod overlay;
mod past;
mod previous;
mod recorder;
mod saved;
mod validate;

pub(super) use self::validate::validate_reads;
pub(super) use built::{Previous, build_records, read_records};
pub(super) use overlay::Overlay;
pub(super) use past::Past;
pub(super) use previous::{preload, preload_in_parallel, scan_keys};
pub(super) use recorder::{Recorder, RecorderContext};
pub(super) use saved::restore;

use self::clock::Clock;
use self::generations::{Generations, ReplicaId};
use super::compactor::{Compactor, is_compacting};
use super::error::lsm_error;
use super::options::StoreOptions;
use atoll_model::{CommitTime, Result};
use fjall::{AbstractTree as _, Keyspace, Slice};
use parking_lot::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// Returns the fragment to which a key belongs.
pub(super) fn fragment_of(key: &[u8]) -> Option<u32> {
    key.first_chunk::<4>().copied().map(u32::from_be_bytes)
}

pub(crate) struct UndoLog {
    pub(super) keyspace: Keyspace,
    pub(super) clock: Clock,
    generations: Arc<RwLock<Generations>>,
    /// The generation before which files can be dropped, or 0 if that has been done.
    obsolete_before: AtomicU64,
    /// The store's compactor. The [`Recorder`] sets it when it first discards a generation.
    compactor: OnceLock<Weak<Compactor>>,
}

impl UndoLog {
    pub(super) fn new(keyspace: Keyspace) -> UndoLog {
        let (clock, generations, obsolete_before) = Default::default();
        UndoLog { keyspace, clock, generations, obsolete_before, compactor: OnceLock::new() }
    }

    /// Returns a time after which a replica has not changed.
    pub(super) fn last_change(&self, replica: ReplicaId) -> CommitTime {
        self.generations.read().last_change(replica)
    }

    /// Returns a time after all reads and commits so far, unless none has had a time.
    pub(super) fn next_time(&self) -> Option<CommitTime> {
        let latest = self.generations.read().latest;
        Some(latest.max(self.clock.now())).filter(|time| *time > CommitTime::default()).map(CommitTime::next)
    }

    /// Lets the files before a generation be dropped.
    pub(super) fn release_before(&self, generation: u64) {
        self.obsolete_before.fetch_max(generation, Ordering::Relaxed);
    }

    /// Drops the files that hold only discarded generations. Returns false if it skips the work.
    /// Blocks the calling thread.
    pub(super) fn drop_obsolete_files(&self) -> Result<bool> {
        let UndoLog { keyspace, obsolete_before, .. } = self;
        // The engine would wait for a compaction itself, but block its workers meanwhile.
        if obsolete_before.load(Ordering::Relaxed) == 0 || is_compacting(keyspace) {
            return Ok(false);
        }
        let Some(compactor) = self.compactor.get().and_then(Weak::upgrade) else { return Ok(false) };
        let drop_files = || {
            let end = format::generation_start(obsolete_before.swap(0, Ordering::Relaxed));
            keyspace.tree.drop_range::<Slice, _>(..end)
        };
        let Some(dropped) = compactor.try_exclusively(keyspace, drop_files) else { return Ok(false) };
        dropped.map_err(|error| lsm_error("trimming", keyspace.path(), &fjall::Error::from(error)))?;
        Ok(true)
    }

    /// Sets the limits of the log. Returns true if the next round can discard a generation.
    pub(super) fn retain(&self, horizon: CommitTime, disk_limit: Option<u64>, options: &StoreOptions) -> bool {
        let mut generations = self.generations.write();
        (generations.unneeded_through, generations.disk_limit) = (horizon, disk_limit);
        let bytes = generations.bytes;
        let can_discard = generations.can_discard(options, u64::MAX);
        drop(generations);
        metrics::gauge!("atoll_storage_undo_bytes").set(bytes as f64);
        can_discard
    }

    pub(super) fn bytes(&self) -> u64 {
        self.generations.read().bytes
    }

    /// Chooses the clock. After a change, the log is empty and starts at `stamp`.
    pub(super) fn use_local_clock(&self, is_local: bool, stamp: u64) {
        self.clock.is_local.store(is_local, Ordering::Relaxed);
        let mut generations = self.generations.write();
        if generations.has_local_times != is_local {
            *generations = Generations::default();
            generations.has_local_times = is_local;
            generations.start = stamp;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{Database, KeyspaceCreateOptions};

    #[test]
    fn files_are_dropped_only_between_the_compactors_jobs() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("undo", KeyspaceCreateOptions::default)?;
        let mut writer = keyspace.start_ingestion()?;
        writer.write(format::generation_start(1), "record")?;
        writer.finish()?;
        let compactor = Compactor::new(db.clone());
        let undo = UndoLog::new(keyspace.clone());
        undo.compactor.get_or_init(|| Arc::downgrade(&compactor));
        undo.release_before(2);

        assert!(!compactor.exclusively(&keyspace, || undo.drop_obsolete_files())?);
        assert_eq!(keyspace.table_count(), 1);
        assert!(undo.drop_obsolete_files()?);
        assert_eq!(keyspace.table_count(), 0);
        Ok(())
    }
}

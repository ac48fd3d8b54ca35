//! Bounds the memory of an owner's locks. A thread writes the largest buffer of its [sets](super::set) to a run, and
//! merges the runs in tiers.
//!
//! Invariants:
//! * A run replaces its sources in one step, so a lookup misses no lock.
//!   Test: `concurrent_large_transactions_exclude_each_other`.
//! * A spill that fails loses no lock. Test: `lock_spill_on_a_full_disk_fails_the_request_and_keeps_the_locks`.

use super::LockOwner;
use super::limits::{LockLimits, Spiller};
use super::merge::Merge;
use super::run::Run;
use super::set::LockSet;
use crate::kv::spill::SpillWriter;
use atoll_model::{Result, invariant, probes};
use atoll_scheduler::{BulkThread, Priority};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::{io, mem, thread};

/// The size of its buffers from which an owner spills if its role is short of memory.
const MIN_BUFFER_BYTES: usize = 256 << 10;

/// The number of runs of one tier that are merged into a run of the next.
const RUNS_PER_MERGE: usize = 4;

impl LockOwner {
    pub(crate) fn limits(&self) -> Arc<LockLimits> {
        self.table.limits.clone()
    }

    fn spiller(&self) -> &Spiller {
        self.spiller.get_or_init(Box::default)
    }

    /// Reserves the memory of the sets. Returns true if their buffers are full.
    #[inline]
    pub(super) fn needs_spill(&self) -> bool {
        let buffered = self.buffered.load(Ordering::Relaxed);
        if buffered == 0 {
            return false;
        }
        let bytes = buffered + self.indexed.load(Ordering::Relaxed);
        let is_refused = self.spiller().memory.lock().try_resize_in_quota(bytes).is_err();
        buffered > self.table.limits.buffer_bytes || (is_refused && buffered > MIN_BUFFER_BYTES)
    }

    /// Waits for the previous spill, and starts the next.
    ///
    /// # Errors
    /// `DiskFull` or `Io` if the previous one has failed.
    pub(super) async fn start_spill(&self) -> Result<()> {
        let mut turn = self.spiller().turn.clone().lock_owned().await;
        if let Some(error) = turn.take() {
            return Err(self.table.limits.write_error(&error));
        }
        let Some(set) = self.freeze_largest_buffer() else { return Ok(()) };
        let limits = self.table.limits.clone();
        let work = move || {
            let mut thread = BulkThread::enter();
            let priority = Priority::low();
            *turn = spill(&set, &limits, &mut || thread.step(&priority)).err();
        };
        let spawned = thread::Builder::new().name("atoll-spill".into()).spawn(work);
        spawned.map(drop).map_err(|error| self.table.limits.write_error(&error))
    }

    /// Spills on the calling thread if the buffers are full. After a failure the locks stay in memory, because a
    /// prepared transaction must be restored even on a full disk.
    pub(super) fn spill_restored_locks(&self) {
        let limits = &self.table.limits;
        if self.buffered.load(Ordering::Relaxed) <= limits.buffer_bytes {
            return;
        }
        let Ok(_turn) = self.spiller().turn.try_lock() else { return };
        let Some(set) = self.freeze_largest_buffer() else { return };
        let outcome = spill(&set, limits, &mut || ());
        self.measure_sets();
        if let Err(error) = outcome {
            tracing::warn!(error = %limits.write_error(&error), "keeping the locks of a prepared transaction in memory");
            // The next attempt follows when another buffer's worth has been added.
            self.indexed.fetch_add(self.buffered.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Returns the set that is to be spilled. If its previous spill has failed, that is repeated instead.
    fn freeze_largest_buffer(&self) -> Option<Weak<LockSet>> {
        let set = self.own_sets().into_iter().max_by_key(|set| set.layers.lock().buffer.bytes())?;
        let mut layers = set.layers.lock();
        if layers.frozen.is_none() {
            layers.frozen = Some(Arc::new(mem::take(&mut layers.buffer)));
        }
        drop(layers);
        self.measure_sets();
        Some(Arc::downgrade(&set))
    }

    /// Computes the memory of the sets anew.
    pub(super) fn measure_sets(&self) {
        let mut buffered = 0;
        let mut indexed = 0;
        for set in self.own_sets() {
            let layers = set.layers.lock();
            buffered += layers.buffer.bytes();
            indexed += layers.frozen.as_ref().map_or(0, |map| map.bytes());
            indexed += layers.runs.iter().map(|(run, _)| run.spill().bytes()).sum::<usize>();
        }
        self.buffered.store(buffered, Ordering::Relaxed);
        self.indexed.store(indexed, Ordering::Relaxed);
        if let Some(spiller) = self.spiller.get() {
            spiller.memory.lock().reset(buffered + indexed);
        }
    }

    /// Returns the size of the files of this owner's locks, in bytes.
    pub(crate) fn spilled(&self) -> u64 {
        let file_bytes =
            |set: &Arc<LockSet>| set.layers.lock().runs.iter().map(|(run, _)| run.spill().file_bytes()).sum::<u64>();
        self.own_sets().iter().map(file_bytes).sum()
    }
}

/// Writes the frozen buffer of a set, and merges each tier that is full. Stops once the set has been released.
fn spill(weak: &Weak<LockSet>, limits: &LockLimits, step: &mut dyn FnMut()) -> io::Result<()> {
    loop {
        let Some(set) = weak.upgrade() else { return Ok(()) };
        let layers = set.layers.lock();
        let frozen = layers.frozen.clone();
        let (runs, tier): (Vec<Arc<Run>>, u32) = match layers.runs.last_chunk::<RUNS_PER_MERGE>() {
            // Merging first keeps the tiers in order after a merge has failed.
            Some(newest) if newest.iter().all(|(_, tier)| *tier == newest[0].1) => {
                probes::rare("locks: runs are merged");
                (newest.iter().map(|(run, _)| run.clone()).collect(), newest[0].1 + 1)
            }
            _ if frozen.is_some() => (Vec::new(), 0),
            _ => return Ok(()),
        };
        let maps = Vec::from_iter(frozen.filter(|_| runs.is_empty()));
        let kept_runs = layers.runs.len() - runs.len();
        let run_count = layers.runs.len();
        let merge = Merge::new(maps, runs, set.held.lock().undone.clone());
        drop(layers);
        drop(set);

        // Leave the disk reserve free for the journal.
        let mut writer = SpillWriter::new(&limits.directory, limits.disk_reserve, tier > 0)?;
        for lock in merge.take_while(|_| weak.strong_count() > 0) {
            let (key, grants) = lock?;
            writer.push(&key, &grants.encode())?;
            step();
        }
        let run = Run::new(writer.finish()?);

        let Some(set) = weak.upgrade() else { return Ok(()) };
        let mut layers = set.layers.lock();
        invariant!(layers.runs.len() == run_count, "an owner has one spill at a time");
        let replaced = (layers.runs.split_off(kept_runs), layers.frozen.take_if(|_| tier == 0));
        layers.runs.extend(run.map(|run| (Arc::new(run), tier)));
        drop(layers);
        drop(replaced);
    }
}

//! Writes the SSTables of a bulk load on threads of their own, so that the committer stays available.
//!
//! Invariant: the SSTables join their trees only during [`Ingestion::install`], which the committer calls. The LSM
//! engine deletes those that never do when it next opens.
//! Tests: `small_commit_overtakes_a_load_without_seeing_part_of_it`, `killed_loads_are_atomic`.

use super::backpressure::{MAX_L0_RUNS_FOR_INGESTION, relieve_level_0};
use super::compactor::Compactor;
use super::load::Chunk;
use super::site_writes::SiteWriteSet;
use super::value::stamped;
use atoll_scheduler::{BulkThread, Priority};
use fjall::Slice;
use parking_lot::Mutex;
use std::io;
use std::ops::Bound;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The maximum number of threads for one load.
const MAX_THREADS: usize = 4;

/// The minimum number of [samples](super::load::BulkLoadBuffer::samples) for which a key range gets its own SSTables.
const MIN_RANGE_SAMPLES: usize = 32;

/// The keys of one site that one thread writes.
struct KeyRange {
    part: usize,
    from: Option<Slice>,
    before: Option<Slice>,
}

/// The state that the threads of a load share.
struct Job {
    stamp: u64,
    parts: Vec<SiteWriteSet>,
    priority: Priority,
    ranges: OnceLock<Vec<KeyRange>>,
    next_range: AtomicUsize,
    /// Set to true to install the SSTables, and to false to abandon them.
    decision: OnceLock<bool>,
}

impl Job {
    fn divide(&self, threads: usize) -> Vec<KeyRange> {
        let mut ranges = Vec::new();
        for (part, writes) in self.parts.iter().enumerate() {
            let samples = writes.bulk_load.samples();
            let count = threads.div_ceil(self.parts.len()).min(samples.len() / MIN_RANGE_SAMPLES).max(1);
            let boundary = |nth| (1..count).contains(&nth).then(|| Slice::new(samples[nth * samples.len() / count]));
            ranges.extend((0..count).map(|nth| KeyRange { part, from: boundary(nth), before: boundary(nth + 1) }));
        }
        ranges
    }

    /// Writes key ranges until none is left, drops `writing`, and waits for the decision.
    fn run(&self, compactor: &Arc<Compactor>, threads: usize, writing: Arc<()>) -> fjall::Result<()> {
        let ranges = self.ranges.get_or_init(|| self.divide(threads));
        let mut writers = Vec::new();
        let mut scratch = Vec::new();
        while let Some(range) = ranges.get(self.next_range.fetch_add(1, Ordering::Relaxed)) {
            let SiteWriteSet { space, map, bulk_load, .. } = &self.parts[range.part];
            let lower = range.from.as_deref().map_or(Bound::Unbounded, Bound::Included);
            let upper = range.before.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut writer = space.keyspace.start_ingestion()?;
            let mut bulk = BulkThread::enter();
            let mut write = |key: Slice, payload: Option<&[u8]>| -> fjall::Result<()> {
                bulk.step(&self.priority);
                // The keys have no committed version, so a delete only cancels the transaction's own insert.
                let Some(payload) = payload else { return Ok(()) };
                writer.write(key, stamped(self.stamp, payload, &mut scratch))
            };
            for chunk in bulk_load.range(map.clone(), lower, upper, false).into_chunks() {
                if self.decision.get() == Some(&false) {
                    return Ok(());
                }
                match chunk? {
                    Chunk::One((key, payload)) => write(key, payload.as_deref())?,
                    Chunk::Run(mut run) => {
                        while let Some((key, payload)) = run.next_entry() {
                            write(Slice::new(key), payload)?;
                        }
                    }
                }
            }
            writers.push(writer);
            while self.decision.get().is_none()
                && relieve_level_0(compactor, &space.keyspace, MAX_L0_RUNS_FOR_INGESTION)?
            {
                thread::sleep(Duration::from_millis(10));
            }
        }
        drop(writing);
        if *self.decision.wait() { writers.into_iter().try_for_each(|writer| writer.finish()) } else { Ok(()) }
    }
}

/// The SSTables of one transaction. Dropping it abandons them unless they have been installed.
pub(crate) struct Ingestion {
    job: Arc<Job>,
    writers: Weak<()>,
    threads: Mutex<Vec<io::Result<JoinHandle<fjall::Result<()>>>>>,
}

impl Ingestion {
    /// Starts to write all entries of `parts`, with `stamp` as their timestamp.
    pub(crate) fn start(
        compactor: &Arc<Compactor>,
        stamp: u64,
        parts: Vec<SiteWriteSet>,
        priority: Priority,
    ) -> Ingestion {
        let (ranges, next_range, decision) = Default::default();
        let job = Arc::new(Job { stamp, parts, priority, ranges, next_range, decision });
        let writing = Arc::new(());
        let count = thread::available_parallelism().map_or(1, usize::from).clamp(2, MAX_THREADS);
        let spawn = |_| {
            let compactor = compactor.clone();
            let job = job.clone();
            let writing = writing.clone();
            thread::Builder::new().name("atoll-ingest".into()).spawn(move || job.run(&compactor, count, writing))
        };
        let threads = Mutex::new((0..count).map(spawn).collect());
        Ingestion { job, writers: Arc::downgrade(&writing), threads }
    }

    pub(crate) fn stamp(&self) -> u64 {
        self.job.stamp
    }

    pub(crate) fn parts(&self) -> &[SiteWriteSet] {
        &self.job.parts
    }

    /// Returns a handle whose strong count is the number of threads that have neither finished writing nor failed.
    pub(crate) fn writers(&self) -> Weak<()> {
        self.writers.clone()
    }

    /// Waits for the SSTables, syncs them and adds them to their trees. After an error, some may have been added.
    pub(crate) fn install(&self) -> fjall::Result<()> {
        self.job.decision.get_or_init(|| true);
        let mut result = Ok(());
        for thread in self.threads.lock().drain(..) {
            result = result.and(match thread {
                // Propagate a panic so that it is handled like one in the committer.
                Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
                Err(error) => Err(error.into()),
            });
        }
        result
    }
}

impl Drop for Ingestion {
    fn drop(&mut self) {
        if self.job.decision.set(false).is_ok() {
            tracing::warn!("the files of a load that did not commit remain on disk until the next start");
        }
        // The threads keep the LSM engine open.
        self.threads.get_mut().drain(..).flatten().for_each(|thread| drop(thread.join()));
        // Deleting large spill files takes too long for the committer. If no thread can be started, it happens here.
        let parts = Arc::get_mut(&mut self.job).into_iter().flat_map(|job| job.parts.drain(..));
        let buffers: Vec<_> = parts.map(|part| part.bulk_load).collect();
        drop(thread::Builder::new().name("atoll-ingest".into()).spawn(move || drop(buffers)));
    }
}

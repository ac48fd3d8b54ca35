//! The threads that move the layers of a write set to disk, and merge its spills.
//!
//! Spills are merged in tiers, so their number grows with the logarithm of the transaction's size. A writer may wait
//! for a spill, which is as small as its buffers, but never for a merge.
//!
//! Invariant: the result of a job replaces consecutive layers that are no longer written, and inherits the rollbacks
//! since the job began. Test: `spilled_changes_match_the_model`.

use super::Layers;
use super::layer::{Contents, Data, Layer};
use super::merge::Merge;
use super::versions::{self, Version};
use crate::delay::delay_point;
use crate::kv::spill::{SpillDirectory, SpillWriter};
use atoll_model::probes;
use atoll_scheduler::{BulkThread, Priority};
use std::io;
use std::ops::{Bound, RangeInclusive};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// The number of spills of one tier from which they are merged, and the most that one merge reads.
const MIN_MERGED_SPILLS: usize = 16;
const MAX_MERGED_SPILLS: usize = 64;

/// A merge holds all versions of a key in memory. A spill in which they exceed this size gets the last tier, which is
/// not merged. That takes a key that is rewritten after each of very many savepoints, which are all kept.
const MAX_MERGED_RECORD_BYTES: usize = 2 << 20;
const LAST_TIER: u8 = u8::MAX;

/// Where and how a write set writes its spills.
#[derive(Clone)]
pub(crate) struct SpillOptions {
    pub(crate) directory: Arc<SpillDirectory>,
    pub(crate) min_free_bytes: u64,
    pub(crate) priority: Priority,
    /// The ascending numbers of the savepoints that are not released.
    pub(crate) savepoints: Arc<[u32]>,
}

impl SpillOptions {
    /// Returns the lowest level that every possible rollback treats like `level`. The writes between two savepoints
    /// then share a level, so only the newest of them is kept.
    fn lowest_equivalent(&self, level: u32) -> u32 {
        let earlier = &self.savepoints[..self.savepoints.partition_point(|savepoint| *savepoint < level)];
        earlier.last().map_or(0, |savepoint| savepoint + 1)
    }
}

/// Stops a job when it is dropped.
struct Cancellation(Arc<AtomicBool>);

impl Drop for Cancellation {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Job {
    /// The position of the site in the write set, and the IDs of the layers that the job reads.
    part: usize,
    ids: RangeInclusive<u64>,
    is_merge: bool,
    /// The lowest level of the layers, and the lowest to which the transaction has since rolled back.
    level: u32,
    max_level: u32,
    thread: JoinHandle<io::Result<Layer>>,
    _cancellation: Cancellation,
}

/// The jobs of one write set. Dropping it stops them, which loses nothing.
#[derive(Default)]
pub(crate) struct Spiller {
    jobs: Vec<Job>,
}

impl Spiller {
    #[inline]
    pub(crate) fn has_finished_job(&self) -> bool {
        self.jobs.iter().any(|job| job.thread.is_finished())
    }

    pub(crate) fn is_spilling(&self) -> bool {
        self.jobs.iter().any(|job| !job.is_merge)
    }

    /// Starts to spill the layers of a site that are in memory. No other spill of the site may be running.
    pub(crate) fn start_spill(&mut self, part: usize, layers: &mut Layers, options: &SpillOptions) -> io::Result<()> {
        layers.freeze();
        self.start(part, &layers.layers[layers.spill_count..], false, options)
    }

    /// Applies the results of a site's finished jobs, and starts the merges that are due. With `awaits_spill`, it
    /// first waits for the site's spill. The layers of a failed job remain.
    pub(crate) fn collect(
        &mut self,
        part: usize,
        layers: &mut Layers,
        awaits_spill: bool,
        options: &SpillOptions,
    ) -> io::Result<()> {
        let is_due = |job: &Job| job.part == part && (job.thread.is_finished() || (awaits_spill && !job.is_merge));
        while let Some(position) = self.jobs.iter().position(is_due) {
            let Job { ids, max_level, thread, _cancellation, .. } = self.jobs.swap_remove(position);
            let layer = thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            layers.replace(&ids, Layer { max_level, ..layer });
        }
        self.start_merges(part, layers, options)
    }

    pub(crate) fn stop(&mut self) {
        self.jobs.clear();
    }

    /// Passes a rollback on to the results of the jobs.
    pub(crate) fn rollback_to(&mut self, level: u32) {
        self.jobs.retain(|job| job.level <= level);
        self.jobs.iter_mut().for_each(|job| job.max_level = job.max_level.min(level));
    }

    fn start_merges(&mut self, part: usize, layers: &Layers, options: &SpillOptions) -> io::Result<()> {
        let min_spills = probes::threshold("store: spills that are merged", 2, MIN_MERGED_SPILLS);
        for tier in layers.layers[..layers.spill_count].chunk_by(|a, b| a.tier == b.tier) {
            let is_read = |layer: &Layer| self.jobs.iter().any(|job| job.part == part && job.ids.contains(&layer.id));
            if tier.len() >= min_spills && tier[0].tier < LAST_TIER && !tier.iter().any(is_read) {
                probes::rare("store: spills are merged");
                self.start(part, &tier[..tier.len().min(MAX_MERGED_SPILLS)], true, options)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, part: usize, inputs: &[Layer], is_merge: bool, options: &SpillOptions) -> io::Result<()> {
        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return Ok(()) };
        let ids = first.id..=last.id;
        let level = inputs.iter().fold(first.level, |level, layer| level.min(layer.level));
        let contents = inputs.iter().fold(Contents::default(), |contents, layer| contents.union(layer.contents));
        let id = first.id;
        let tier = first.tier + u8::from(is_merge);
        let merge_inputs = inputs.to_vec();
        let options = options.clone();
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let cancellation = Cancellation(is_cancelled.clone());
        let run = move || -> io::Result<Layer> {
            let (data, is_mergeable) = write_spill(&merge_inputs, is_merge, &options, &is_cancelled)?;
            let tier = if is_mergeable { tier } else { LAST_TIER };
            Ok(Layer { id, data, contents, level, max_level: u32::MAX, tier })
        };
        let thread = thread::Builder::new().name("atoll-spill".into()).spawn(run)?;
        self.jobs.push(Job { part, ids, is_merge, level, max_level: u32::MAX, thread, _cancellation: cancellation });
        Ok(())
    }
}

/// Writes some layers to one spill, without the versions that were rolled back. The flag is true if it may be merged.
fn write_spill(
    inputs: &[Layer],
    is_merge: bool,
    options: &SpillOptions,
    is_cancelled: &AtomicBool,
) -> io::Result<(Data, bool)> {
    let mut bulk = BulkThread::enter();
    // The writer may be blocked on a spill, but not on a merge.
    let priority = if is_merge { options.priority.clone() } else { Priority::default() };
    let mut writer = SpillWriter::new(&options.directory, options.min_free_bytes, is_merge)?;
    let mut merge = Merge::new(inputs.iter(), Bound::Unbounded, Bound::Unbounded, false);
    let mut record = Vec::new();
    let mut is_mergeable = true;
    while merge.advance()? {
        if is_cancelled.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        bulk.step(&priority);
        record.clear();
        let merged = merge.versions().map(|own| Version { level: options.lowest_equivalent(own.level), ..own });
        let version_count = versions::encode(merged, &mut record);
        is_mergeable &= version_count == 1 || record.len() <= MAX_MERGED_RECORD_BYTES;
        writer.push(merge.key(), &record)?;
    }
    if is_merge {
        delay_point("store: before a merge of spills ends");
    }
    Ok((Data::Spilled(Arc::new(writer.finish()?)), is_mergeable))
}

//! Builds an [`Ingestion`] on threads of its own, while the committer serves others.
//!
//! The entries can get a sequence number that is taken when the build starts. The memtables are flushed up to that
//! number meanwhile. The files can then join their trees at any later moment, without another flush:
//!
//! - All older versions of their keys are in SSTables, which a read searches after the new ones.
//! - Recovery replays the journal from a tree's highest number in an SSTable, and needs nothing below this one.
//! - Commits that overtake the build write other keys, because the transaction holds its locks.
//!
//! If no key has a recent version, an [earlier number](super::numbering) has the same effect without the flush.
//!
//! Invariants:
//! - The SSTables of sites join their trees only in the committer. Those of the undo log join here, because no read
//!   finds them before the commit lists their generation.
//!   Tests: `small_commit_overtakes_a_load_without_seeing_part_of_it`, `built_changes_are_invisible_until_they_commit`.
//! - A tree keeps that sequence number after compactions have dropped the tombstones, so recovery does not replay the
//!   deleted keys. Test: `deleted_keys_do_not_return_from_the_journal`.

use super::backpressure::{MAX_L0_RUNS_FOR_INGESTION, MIN_LOGGED_STALL, relieve_level_0};
use super::compaction::Compactions;
use super::compactor::{Compactor, Flush, wait_for_other_compaction};
use super::debt::{Backlog, MAX_SEALED_FOR_HEAVY_COMMITS, entry_bytes};
use super::error::{lsm_error, panic_text};
use super::ingestion::{BuildFailure, Built, Ingestion};
use super::keys::ANCHOR_KEY;
use super::layers::{Merge, Write};
use super::levels::{Levels, huge_bytes};
use super::numbering;
use super::site_writes::{SiteWriteSet, spill_read_error};
use super::snapshots::Published;
use super::tables::{TableWriter, Tables};
use super::undo;
use super::value::stamped;
use crate::delay::delay_point;
use atoll_model::{Error, probes};
use atoll_scheduler::BulkThread;
use fjall::{AbstractTree as _, Database, Keyspace, SeqNo, Slice};
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The maximum number of threads for one build.
const MAX_THREADS: usize = 4;

/// The minimum number of [samples](super::layers::Layers::samples) for which a key range gets its own SSTables.
const MIN_RANGE_SAMPLES: usize = 32;

/// The interval at which a build checks whether a tree has room.
const ROOM_INTERVAL: Duration = Duration::from_millis(10);

/// The number of compactions with which a build tries to empty level 0. Other commits may keep filling it.
const MAX_CLEARING_STEPS: usize = 16;

/// The number of a tree's replaced versions above which a build has the engine look for files that it can delete.
const MAX_REPLACED_VERSIONS: usize = 8;

/// The keys of a part from one key to just before another.
#[derive(Clone)]
struct Section {
    part: usize,
    from: Option<Slice>,
    before: Option<Slice>,
}

impl Section {
    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let lower = self.from.as_deref().map_or(Bound::Unbounded, Bound::Included);
        (lower, self.before.as_deref().map_or(Bound::Unbounded, Bound::Excluded))
    }
}

/// The work that one thread does at a time.
enum Work {
    Entries(Section),
    /// A value of [`ANCHOR_KEY`] for a part that deletes keys. Its file is its own, because it is far from the others.
    Anchor {
        part: usize,
    },
    /// The previous values of the changed keys.
    UndoRecords(Section),
}

/// One run of a build, with the parts of the store that it uses.
pub(super) struct Builder {
    pub(super) ingestion: Arc<Ingestion>,
    pub(super) stamp: u64,
    pub(super) db: Database,
    pub(super) compactor: Arc<Compactor>,
    pub(super) compactions: Arc<Compactions>,
    pub(super) metadata: Keyspace,
    pub(super) undo: Keyspace,
    /// The size that the undo records may have, if the journal can take the changes instead.
    pub(super) undo_room: u64,
}

/// The state that the threads of a build share.
struct Progress {
    work: Vec<Work>,
    next_work: AtomicUsize,
    /// The sequence number of each part.
    seqnos: Vec<SeqNo>,
    /// Has the previous values.
    before: Arc<Published>,
    undo_bytes: AtomicU64,
}

impl Builder {
    /// Sets the outcome of the ingestion. `before` must have all commits of its keys.
    pub(super) fn run(self, before: Arc<Published>) {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.build(before))).unwrap_or_else(|payload| {
            let text = panic_text(payload.as_ref());
            Err(BuildFailure::Failed(Error::panicked(format!("could not write the files of a commit: {text}"))))
        });
        self.ingestion.outcome.get_or_init(|| outcome);
    }

    fn build(&self, before: Arc<Published>) -> Result<Built, BuildFailure> {
        // A flush would add a run too.
        self.trees().try_for_each(|tree| self.wait_for_level_0(tree))?;
        delay_point("store: before a build takes its sequence number");
        let (seqnos, flushes) = self.number_parts(&before)?;
        let (built, undo_tables) = self.write_files(seqnos, before)?;
        for flush in flushes {
            flush.wait(&self.compactor).map_err(failure_in(flush.keyspace))?;
        }
        for (tree, tables) in self.trees().zip(&built.tables).chain([(&self.undo, &undo_tables)]) {
            if tables.file_bytes() >= huge_bytes() {
                self.clear_level_0(tree)?;
            }
            if tables.file_bytes() > 0 {
                self.wait_for_level_0(tree)?;
            }
        }
        delay_point("store: after the files of a build are written");
        self.check_wanted()?;
        self.compactor.install(&self.undo, &undo_tables).map_err(failure_in(&self.undo))?;
        delay_point("store: after the undo records of a build are installed");
        Ok(built)
    }

    fn trees(&self) -> impl Iterator<Item = &Keyspace> {
        self.ingestion.parts.iter().map(|part| &part.space.keyspace)
    }

    fn check_wanted(&self) -> Result<(), BuildFailure> {
        if self.ingestion.is_abandoned() {
            probes::rare("store: a running build is abandoned");
            return Err(BuildFailure::Abandoned);
        }
        Ok(())
    }

    fn wait_for_level_0(&self, tree: &Keyspace) -> Result<(), BuildFailure> {
        let started_at = Instant::now();
        let mut log_after = MIN_LOGGED_STALL;
        loop {
            let is_low = self.ingestion.priority.is_low();
            if is_low {
                self.compactions.record_low_load(tree);
            }
            if !relieve_level_0(&self.compactor, tree, MAX_L0_RUNS_FOR_INGESTION).map_err(failure_in(tree))? {
                return Ok(());
            }
            if !is_low {
                self.compactions.record_urgent_wait(tree);
            }
            self.check_wanted()?;
            let waited = started_at.elapsed();
            if waited >= log_after {
                Backlog::Compaction.log_stall(tree, waited);
                log_after = 2 * waited;
            }
            thread::sleep(ROOM_INTERVAL);
        }
    }

    /// Waits until a further sealed memtable would make no commit wait.
    fn wait_for_flushes(&self, tree: &Keyspace) -> Result<(), BuildFailure> {
        while tree.sealed_memtable_count() >= MAX_SEALED_FOR_HEAVY_COMMITS {
            self.compactor.check().map_err(failure_in(tree))?;
            self.check_wanted()?;
            thread::sleep(ROOM_INTERVAL);
        }
        Ok(())
    }

    /// Tries to empty level 0, because only its sole run can be [parked](super::levels).
    fn clear_level_0(&self, tree: &Keyspace) -> Result<(), BuildFailure> {
        for _ in 0..MAX_CLEARING_STEPS {
            self.check_wanted()?;
            if Levels::of(tree).level_0_runs == 0 {
                break;
            }
            if !self.compactor.step(tree, Levels::clear_level_0).map_err(failure_in(tree))? {
                wait_for_other_compaction(tree);
            }
        }
        Ok(())
    }

    /// Returns the sequence number of each part, and starts the flushes that they need.
    fn number_parts(&self, before: &Published) -> Result<(Vec<SeqNo>, Vec<Flush<'_>>), BuildFailure> {
        let new_seqno = self.db.supervisor.seqno.next();
        let mut seqnos = Vec::new();
        let mut flushes = Vec::new();
        for (part, tree) in self.ingestion.parts.iter().zip(self.trees()) {
            let earlier_seqno = numbering::without_flush(part, before);
            if earlier_seqno.is_none() {
                self.wait_for_flushes(tree)?;
                flushes.push(Flush::start(tree).map_err(failure_in(tree))?);
            }
            seqnos.push(earlier_seqno.unwrap_or(new_seqno));
        }
        // The engine finds out which old versions and files it may drop only when it seals a memtable. Large commits
        // alone fill none but this one.
        let has_garbage = self.ingestion.has_changes()
            || self.trees().any(|tree| tree.tree.version_free_list_len() > MAX_REPLACED_VERSIONS);
        if has_garbage && !flushes.iter().any(|flush| flush.has_sealed) {
            flushes.push(Flush::start(&self.metadata).map_err(failure_in(&self.metadata))?);
        }
        Ok((seqnos, flushes))
    }

    /// Returns the files of the parts, and those of the undo records.
    fn write_files(&self, seqnos: Vec<SeqNo>, before: Arc<Published>) -> Result<(Built, Tables), BuildFailure> {
        let threads = thread::available_parallelism().map_or(1, usize::from).clamp(2, MAX_THREADS);
        let seqno = seqnos.iter().copied().min().unwrap_or_default();
        let (next_work, undo_bytes) = Default::default();
        let progress =
            &Progress { work: divide(&self.ingestion.parts, threads), next_work, seqnos, before, undo_bytes };
        let results = thread::scope(|scope| {
            let mut helpers = Vec::new();
            for _ in 1..threads.min(progress.work.len()) {
                // If it cannot be started, the others do its work.
                let helper = thread::Builder::new().name("atoll-ingest".into());
                helpers.extend(helper.spawn_scoped(scope, move || self.work(progress)));
            }
            let mut results = vec![self.work(progress)];
            results
                .extend(helpers.into_iter().map(|helper| helper.join().unwrap_or_else(|panic| resume_unwind(panic))));
            results
        });
        let mut tables: Vec<Tables> = self.trees().map(|_| Tables::default()).collect();
        let mut undo_tables = Tables::default();
        for result in results {
            for (work, written) in result? {
                match work {
                    Work::Entries(Section { part, .. }) | Work::Anchor { part } => tables[*part].append(written),
                    Work::UndoRecords(_) => undo_tables.append(written),
                }
            }
        }
        Ok((Built { tables, seqno, undo_bytes: progress.undo_bytes.load(Ordering::Relaxed) }, undo_tables))
    }

    /// Does work until none is left.
    fn work<'a>(&self, progress: &'a Progress) -> Result<Vec<(&'a Work, Tables)>, BuildFailure> {
        let parts = &self.ingestion.parts;
        let mut results = Vec::new();
        while let Some(work) = progress.work.get(progress.next_work.fetch_add(1, Ordering::Relaxed)) {
            let tables = match work {
                Work::Entries(section) => self.write_entries(section, progress.seqnos[section.part])?,
                Work::Anchor { part } => write_anchor(&parts[*part].space.keyspace, progress.seqnos[*part])?,
                Work::UndoRecords(section) => self.write_undo_records(section, progress)?,
            };
            results.push((work, tables));
        }
        Ok(results)
    }

    /// Moves a merge of a part's writes to its next key, unless the build is no longer wanted.
    #[inline]
    fn advance(&self, part: &SiteWriteSet, merge: &mut Merge, bulk: &mut BulkThread) -> Result<bool, BuildFailure> {
        self.check_wanted()?;
        bulk.step(&self.ingestion.priority);
        merge.advance().map_err(|error| BuildFailure::Failed(spill_read_error(&part.space, &error)))
    }

    fn write_entries(&self, section: &Section, seqno: SeqNo) -> Result<Tables, BuildFailure> {
        let part = &self.ingestion.parts[section.part];
        let tree = &part.space.keyspace;
        let mut writer = TableWriter::new(tree, seqno).leaving_free(self.ingestion.min_free_bytes);
        let mut scratch = Vec::new();
        let mut sampler = part.space.debt.ingestion_sampler(self.ingestion.bytes());
        let mut bulk = BulkThread::enter();
        let (lower, upper) = section.bounds();
        let mut merge = part.range(lower, upper, false);
        while self.advance(part, &mut merge, &mut bulk)? {
            let Write { key, payload, .. } = merge.write();
            if let Some(samples) = sampler.count(entry_bytes(key, payload)) {
                part.space.record_writer(key, samples);
                if part.has_changes() {
                    part.space.record_undo_writer(key, samples);
                }
            }
            let value = payload.map(|payload| stamped(self.stamp, payload, &mut scratch));
            writer.write(Slice::new(key), value).map_err(failure_in(tree))?;
        }
        writer.finish().map_err(failure_in(tree))
    }

    fn write_undo_records(&self, section: &Section, progress: &Progress) -> Result<Tables, BuildFailure> {
        let part = &self.ingestion.parts[section.part];
        let may_use_journal = !self.ingestion.has_layered_changes();
        let unreadable =
            |error: Error| if may_use_journal { BuildFailure::Unrecordable } else { BuildFailure::Failed(error) };
        // No key of a record is ever written twice, so the lowest number will do, and that needs no flush.
        let mut writer = TableWriter::new(&self.undo, 0).without_filters().leaving_free(self.ingestion.min_free_bytes);
        let mut bulk = BulkThread::enter();
        let (lower, upper) = section.bounds();
        let mut merge = part.changes(lower, upper);
        let run_length = undo::scan_keys();
        loop {
            let mut keys = Vec::with_capacity(run_length);
            while keys.len() < run_length && self.advance(part, &mut merge, &mut bulk)? {
                let Write { key, is_change, .. } = merge.write();
                keys.extend(is_change.then(|| Slice::new(key)));
            }
            if keys.is_empty() {
                return writer.finish().map_err(failure_in(&self.undo));
            }
            for record in undo::build_records(self.stamp, &part.space, &progress.before, &keys) {
                let (key, value) = record.map_err(unreadable)?;
                let bytes = (key.len() + value.len()) as u64;
                if progress.undo_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > self.undo_room && may_use_journal {
                    return Err(BuildFailure::Unrecordable);
                }
                writer.write(key, Some(value)).map_err(failure_in(&self.undo))?;
            }
        }
    }
}

fn write_anchor(tree: &Keyspace, seqno: SeqNo) -> Result<Tables, BuildFailure> {
    let mut writer = TableWriter::new(tree, seqno);
    // With the stamp of the build, recovery could delete it as a part of a load.
    let value = stamped(0, &[], &mut Vec::new());
    writer.write(Slice::new(ANCHOR_KEY), Some(value)).map_err(failure_in(tree))?;
    writer.finish().map_err(failure_in(tree))
}

fn failure_in(tree: &Keyspace) -> impl Fn(fjall::Error) -> BuildFailure {
    move |error| BuildFailure::Failed(lsm_error("writing", tree.path(), &error))
}

/// Divides the work among `threads`. The undo records come first, because they take longest.
fn divide(parts: &[SiteWriteSet], threads: usize) -> Vec<Work> {
    let mut undo_work = Vec::new();
    let mut other_work = Vec::new();
    for (part, writes) in parts.iter().enumerate() {
        if writes.contents().has_deletes {
            other_work.push(Work::Anchor { part });
        }
        let samples = writes.layers.samples();
        let count = threads.div_ceil(parts.len()).min(samples.len() / MIN_RANGE_SAMPLES).max(1);
        let boundary = |nth| (1..count).contains(&nth).then(|| Slice::new(samples[nth * samples.len() / count]));
        for nth in 0..count {
            let section = Section { part, from: boundary(nth), before: boundary(nth + 1) };
            if writes.has_changes() {
                undo_work.push(Work::UndoRecords(section.clone()));
            }
            other_work.push(Work::Entries(section));
        }
    }
    undo_work.into_iter().chain(other_work).collect()
}

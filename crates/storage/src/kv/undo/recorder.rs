//! Writes the undo records of a commit round, on the committer's thread.
//!
//! The records join the round's batch. Those of a large round are written ahead in chunks, which bounds its memory. If
//! the round then fails to commit, they are harmless, because they hold the values that remain current. The records of
//! an ingestion are [already written](super::built), and only need to be listed.
//!
//! Invariant: a previous value that cannot be kept fails earlier reads of its replica, but never the commit.
//! Test: `oversized_change_fails_only_earlier_reads_of_its_fragment`.

use super::UndoLog;
use super::generations::{Additions, BuiltGeneration, Event, Extent, RecentKey, ReplicaId, has_spare_room};
use super::previous::{scan_keys, scan_previous};
use super::saved::{self, SavedEvent};
use super::{format, fragment_of};
use crate::kv::backpressure::wait_for_room;
use crate::kv::compactor::Compactor;
use crate::kv::debt::{DebtAccount, ENTRY_BYTES};
use crate::kv::ingestion::Ingestion;
use crate::kv::keys::MAX_KEY;
use crate::kv::options::StoreOptions;
use crate::kv::site_writes::SiteWriteSet;
use crate::kv::snapshots::Published;
use crate::kv::space::Space;
use crate::kv::value::stamped;
use crate::kv::versioning::{ImportedWrite, Versioning};
use crate::kv::writes::WriteSet;
use atoll_model::{CommitTime, probes};
use atoll_scheduler::WriteSampler;
use fjall::{Database, Keyspace, OwnedWriteBatch, Slice};
use std::sync::Arc;

/// The size of the records that are written ahead at a time.
const CHUNK_BYTES: u64 = 4 << 20;

/// What an event counts toward the disk limit. This also bounds the memory of events.
const EVENT_BYTES: u64 = 16 << 10;

/// The number of keys per fragment from which a commit that only inserts is recorded as a load.
const MIN_LOAD_KEYS: usize = 128;

/// The length of the longest key that is listed in memory.
const MAX_RECENT_KEY_BYTES: usize = 1024;

/// The most keys that a round lists in memory. More would only evict each other.
const MAX_ROUND_KEYS: usize = 1 << 16;

/// The origin of some writes.
#[derive(Clone, Copy)]
struct Source<'a> {
    space: &'a Arc<Space>,
    fragment: u32,
    time: CommitTime,
    stamp: u64,
}

impl Source<'_> {
    fn replica(&self) -> ReplicaId {
        (self.space.index, self.fragment)
    }
}

/// The parts of the store that a [`Recorder`] uses.
#[derive(Clone, Copy)]
pub(crate) struct RecorderContext<'a> {
    pub(crate) db: &'a Database,
    pub(crate) compactor: &'a Arc<Compactor>,
    pub(crate) metadata: &'a Keyspace,
    pub(crate) undo: &'a UndoLog,
    pub(crate) undo_debt: &'a DebtAccount,
    pub(crate) options: &'a StoreOptions,
}

/// Records one round. `write_ahead` commits a batch without syncing it.
pub(crate) struct Recorder<'a, W> {
    context: RecorderContext<'a>,
    /// Chooses the records by which the debt of the undo log is attributed.
    sampler: &'a mut WriteSampler,
    write_ahead: W,
    /// The state before the round.
    before: Arc<Published>,
    generation: u64,
    /// If the round discards generations, the number of the first one that remains.
    first_kept: Option<u64>,
    /// The bytes that the round may still add.
    room: u64,
    free_bytes: u64,
    batch: OwnedWriteBatch,
    additions: Additions,
    event_count: u64,
    /// The replica and time of the last [`Event::Skipped`].
    skipped: Option<(ReplicaId, CommitTime)>,
}

impl<'a, W: FnMut(OwnedWriteBatch) -> fjall::Result<()>> Recorder<'a, W> {
    /// Starts the round whose first stamp is `stamp`, and discards the generations that are due. `has_built_changes`
    /// must be true if one of its ingestions has undo records.
    pub(crate) fn new(
        context: RecorderContext<'a>,
        sampler: &'a mut WriteSampler,
        before: Arc<Published>,
        stamp: u64,
        free_bytes: u64,
        has_built_changes: bool,
        write_ahead: W,
    ) -> Self {
        let mut generations = context.undo.generations.write();
        let mut batch = new_batch(context.db);
        let has_discarded = generations.discard(context.options, free_bytes);
        if has_discarded {
            context.undo.compactor.get_or_init(|| Arc::downgrade(context.compactor));
            // This key outlives the dropped files. The engine keeps its journals until a tree has a newer file.
            batch.insert(&context.undo.keyspace, format::generation_start(stamp), Slice::new(&[]));
        }
        let limit = generations.limit(context.options, free_bytes);
        Recorder {
            context,
            sampler,
            write_ahead,
            before,
            generation: generations.writable(context.options, limit).filter(|_| !has_built_changes).unwrap_or(stamp),
            first_kept: has_discarded.then(|| generations.list.front().map_or(stamp, |oldest| oldest.number)),
            room: limit / 2,
            free_bytes,
            batch,
            additions: Additions::default(),
            event_count: 0,
            skipped: None,
        }
    }

    /// Gives a commit its time, and records it.
    pub(crate) fn record(&mut self, stamp: u64, writes: &WriteSet) -> fjall::Result<()> {
        let Versioning { timing, imported, replaced, .. } = &writes.versioning;
        for (space, fragment, time) in replaced {
            self.add_event(Source { space, fragment: *fragment, time: *time, stamp }, Event::Replaced)?;
        }
        for ImportedWrite { space, key, time, previous } in imported {
            let is_versioned = |fragment: &u32| writes.deltas().contains_key(&(space.index, *fragment));
            let Some(fragment) = fragment_of(key).filter(is_versioned) else { continue };
            let stored = |payload: &Slice| stamped(stamp, payload, &mut Vec::new());
            let known = previous.as_ref().map(|payload| payload.as_ref().map(stored));
            self.add_record(Source { space, fragment, time: *time, stamp }, key, known)?;
        }
        let Some(time) = self.context.undo.clock.assign(*timing, stamp).filter(|_| imported.is_empty()) else {
            return Ok(());
        };
        if let Some(ingestion) = writes.ingestion().filter(|ingestion| ingestion.has_changes()) {
            self.record_built(writes, ingestion, time, stamp)?;
        }
        writes.parts().iter().try_for_each(|part| self.record_part(writes, part, time, stamp))
    }

    /// Lists the generation that the build of an ingestion has written.
    fn record_built(
        &mut self,
        writes: &WriteSet,
        ingestion: &Ingestion,
        time: CommitTime,
        stamp: u64,
    ) -> fjall::Result<()> {
        let Some((number, built)) = ingestion.built() else { return Ok(()) };
        let mut sources = Vec::new();
        for SiteWriteSet { space, .. } in ingestion.parts.iter().filter(|part| part.has_changes()) {
            let fragments = writes.deltas().keys().filter(|(index, _)| *index == space.index);
            sources.extend(fragments.map(|(_, fragment)| Source { space, fragment: *fragment, time, stamp }));
        }
        let bytes = built.undo_bytes;
        if !has_spare_room(self.context.options, self.free_bytes, bytes) {
            if bytes > self.room {
                return sources.into_iter().try_for_each(|source| self.skip(source));
            }
            self.room -= bytes;
        }
        let replicas = sources.iter().map(Source::replica).collect();
        self.additions.built.push(BuiltGeneration { number, time, bytes, replicas });
        // This opens the generation that follows it.
        self.count(time, EVENT_BYTES)
    }

    fn record_part(
        &mut self,
        writes: &WriteSet,
        part: &SiteWriteSet,
        time: CommitTime,
        stamp: u64,
    ) -> fjall::Result<()> {
        let space = &part.space;
        let min_load_keys = probes::threshold("undo: keys of a load", 2, MIN_LOAD_KEYS);
        let load = match writes.ingestion().and_then(|ingestion| ingestion.part(space).zip(ingestion.stamp.get())) {
            Some((ingested, build_stamp)) => ingested.is_load().then_some(*build_stamp),
            None => (part.is_fresh() && part.map.len() >= min_load_keys * writes.deltas().len()).then_some(stamp),
        };
        if let Some(load) = load {
            for (_, fragment) in writes.deltas().keys().filter(|(index, _)| *index == space.index) {
                self.add_event(Source { space, fragment: *fragment, time, stamp }, Event::Loaded(load))?;
            }
            if part.is_fresh() {
                return Ok(());
            }
        }
        let mut keys = part.journaled().iter().map(|(key, _)| key).peekable();
        let mut run = Vec::new();
        while let Some(key) = keys.next() {
            let Some(fragment) = fragment_of(key) else { continue };
            run.push(key);
            if run.len() == scan_keys() || keys.peek().is_none_or(|next| fragment_of(next) != Some(fragment)) {
                if writes.deltas().contains_key(&(space.index, fragment)) {
                    let is_new = |key: &[u8]| {
                        part.is_fresh() || writes.versioning.inserted.contains(&(space.index, Slice::new(key)))
                    };
                    self.record_run(Source { space, fragment, time, stamp }, &run, is_new)?;
                }
                run.clear();
            }
        }
        Ok(())
    }

    /// Records ascending keys of one fragment.
    fn record_run(&mut self, source: Source<'_>, keys: &[&[u8]], is_new: impl Fn(&[u8]) -> bool) -> fjall::Result<()> {
        if self.skipped == Some((source.replica(), source.time)) {
            return Ok(());
        }
        let mut scanned = scan_previous(source.space, &self.before, keys).into_iter();
        keys.iter().try_for_each(|key| {
            let known = scanned.next().or_else(|| is_new(key).then_some(None));
            self.add_record(source, key, known)
        })
    }

    /// Adds the record of a key. Reads its previous value unless that is `known`.
    fn add_record(&mut self, source: Source<'_>, key: &[u8], known: Option<Option<Slice>>) -> fjall::Result<()> {
        let Source { space, time, stamp, .. } = source;
        let replica = source.replica();
        if self.skipped == Some((replica, time)) {
            return Ok(());
        }
        let Ok(previous) = known.map_or_else(|| self.before.read(space, key), Ok) else { return self.skip(source) };
        let previous = previous.as_deref().unwrap_or_default();
        let record_key = format::record_key(self.generation, space, key, time);
        let bytes = (record_key.len() + previous.len()) as u64;
        if record_key.len() > MAX_KEY || bytes > self.room {
            return self.skip(source);
        }
        self.room -= bytes;
        if let Some(samples) = self.sampler.count(bytes + ENTRY_BYTES) {
            space.record_undo_writer(key, samples);
        }
        // The value is copied, because it would keep its whole block in memory.
        self.batch.insert(&self.context.undo.keyspace, record_key, Slice::new(previous));
        let additions = &mut self.additions;
        if additions.records.last().is_none_or(|(last, extent)| (*last, extent.latest) != (replica, time)) {
            additions.records.push((replica, Extent { latest: time, first_stamp: stamp }));
        }
        if additions.keys.len() < probes::threshold("undo: listed keys of a round", 2, MAX_ROUND_KEYS)
            && key.len() <= MAX_RECENT_KEY_BYTES
        {
            additions.keys.push(RecentKey { replica, key: Slice::new(key), time, stamp });
        } else {
            additions.unlisted = additions.unlisted.max(time);
        }
        self.count(time, bytes)
    }

    fn skip(&mut self, source: Source<'_>) -> fjall::Result<()> {
        self.skipped = Some((source.replica(), source.time));
        self.add_event(source, Event::Skipped)
    }

    fn add_event(&mut self, source: Source<'_>, event: Event) -> fjall::Result<()> {
        let Source { space, fragment, time, stamp } = source;
        self.event_count += 1;
        let key = format::event_key(self.generation, stamp, self.event_count);
        let value = saved::encode(&SavedEvent { space: &space.name, fragment, time, event })?;
        self.batch.insert(&self.context.undo.keyspace, key, value);
        self.additions.events.push((source.replica(), time, event));
        self.count(time, EVENT_BYTES)
    }

    /// Counts an entry of the batch, and writes the batch ahead if it is full.
    fn count(&mut self, time: CommitTime, bytes: u64) -> fjall::Result<()> {
        self.additions.latest = self.additions.latest.max(time);
        self.additions.bytes += bytes;
        if self.additions.bytes < probes::threshold("undo: bytes that are written ahead", 256, CHUNK_BYTES) {
            return Ok(());
        }
        self.complete_batch(true)?;
        (self.write_ahead)(std::mem::replace(&mut self.batch, new_batch(self.context.db)))
    }

    /// Tells readers about the batch, and adds the list of generations to it if necessary.
    fn complete_batch(&mut self, must_save: bool) -> fjall::Result<()> {
        let RecorderContext { compactor, undo, undo_debt, metadata, .. } = self.context;
        wait_for_room(compactor, undo_debt, self.additions.bytes + self.batch.len() as u64 * ENTRY_BYTES)?;
        let mut generations = undo.generations.write();
        if self.additions.bytes > 0 {
            generations.add(self.generation, std::mem::take(&mut self.additions));
        }
        if must_save || generations.needs_saving() {
            generations.save(&mut self.batch, metadata)?;
        }
        Ok(())
    }

    /// Returns the start of the round's batch. If a generation comes with it, the caller must sync the batch and then
    /// [release](UndoLog::release_before) the earlier ones.
    pub(crate) fn finish(mut self) -> fjall::Result<(OwnedWriteBatch, Option<u64>)> {
        if !self.batch.is_empty() || self.additions.bytes > 0 {
            self.complete_batch(self.first_kept.is_some())?;
        }
        Ok((self.batch, self.first_kept))
    }
}

fn new_batch(db: &Database) -> OwnedWriteBatch {
    OwnedWriteBatch::with_capacity(db.clone(), 16)
}

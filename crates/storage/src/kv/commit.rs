//! Group commit. One thread, the *committer*, validates, orders and writes all waiting transactions, using one journal
//! write and one fsync per round (Gray & Reuter, *Transaction Processing*, section 9.4.7; DeWitt et al. 1984).
//!
//! The guarantees depend on the order within a round: validate and assign timestamps → write and fsync → update
//! fragment sizes and versions → publish the snapshot → record the write history → release locks → respond. A
//! transaction that acquires a lock therefore sees the previous holder's commit, and an acknowledged commit is durable
//! and visible.
//!
//! The clock is hybrid: wall-clock microseconds, or the last timestamp plus one if the wall clock lags. An upper bound
//! on the timestamps issued (the clock *lease*) is written with the commits, so no timestamp is reused after a crash.
//!
//! A large transaction is [deferred](super::deferred) until other threads have built its SSTables ([`super::bulk`]).
//!
//! Two-phase commit uses the same rounds. A prepare adds its record to the batch, publishes nothing and keeps its
//! locks. Finishing a prepared transaction removes the record and, for a commit, applies its writes in the same batch.
//!
//! Each request carries an *epoch*, which increases when the cluster's coordinator changes. Because one thread sees all
//! requests in order, the first request of a new epoch fences all older epochs. The epoch is written and synced in the
//! same batch. Once the round is published, open transactions of older epochs lose their locks.
//!
//! Checked in `publish`. Tests: `killed_processes_lose_no_acknowledged_commit`, `rejects_changes_from_older_epochs`.

use super::backpressure::{Admission, MIN_LOGGED_STALL};
use super::builds::Builds;
use super::bulk;
use super::debt::{entry_bytes, sampler_for};
use super::deferred::{Deferred, Wait};
use super::error::{lsm_error, panic_text};
use super::ingestion::Ingestion;
use super::locks::{coordinator_changed, is_superseded};
use super::prepared::{Prepared, PreparedSet, PreparedSummary};
use super::reads::{History, ReadSet, serialization_failure};
use super::record;
use super::record_file::RecordFile;
use super::request::{Durability, Request, Task, shutdown};
use super::responder::Responder;
use super::shared::Shared;
use super::space::{CLOCK_KEY, EPOCH_KEY, UNDO_TREE, size_prefix};
use super::stamped::finalize_key;
use super::stats::Deltas;
use super::tracking::CLOCK_COPY_KEY;
use super::tree_options;
use super::tree_version::TreeVersions;
use super::undo::{Recorder, RecorderContext};
use super::value::stamped;
use super::versioning::Timing;
use super::writes::WriteSet;
use crate::delay::delay_point;
use crate::disk_space::available_space;
use atoll_model::{CommitTime, Error, ErrorKind, Result, clock, costly_invariant, invariant, probes};
use atoll_scheduler::WriteSampler;
use fjall::{OwnedWriteBatch, PersistMode, Slice};
use std::collections::HashSet;
use std::iter;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

/// The range of timestamps that one lease covers, in microseconds.
const CLOCK_LEASE_MICROS: u64 = 1_000_000;

/// The time after which a round saves all changed fragment sizes, in microseconds.
const SIZES_INTERVAL_MICROS: u64 = 1_000_000;

/// The maximum number of transactions in one round.
const MAX_ROUND_REQUESTS: usize = 1024;

/// The interval between checks of free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The initial write amplification of a commit: each byte is written to the journal and to an SSTable.
const WRITE_AMPLIFICATION: u64 = 2;

/// Essential commits, on which other transactions depend, may use the disk reserve down to this fraction of it (1/4).
const ESSENTIAL_RESERVE_DIVISOR: u64 = 4;

/// The requests that are committed together.
struct Round {
    /// The accepted requests with their timestamps. A request that commits a prepared transaction carries that
    /// transaction's writes.
    accepted: Vec<(u64, Request)>,
    /// The transactions that this round prepares.
    prepared: Vec<Arc<str>>,
    /// The prepared transactions that this round finishes, each with the number of pieces in which its prepare record
    /// is stored.
    finished: Vec<(Arc<str>, u32)>,
    /// The files of those records, which are deleted once the round is durable.
    finished_files: Vec<RecordFile>,
    admission: Admission,
}

impl Round {
    fn ingestions(&self) -> impl Iterator<Item = &Ingestion> {
        self.accepted.iter().filter_map(|(_, request)| request.writes.ingestion()).map(|ingestion| &**ingestion)
    }
}

/// The state that is owned by the committer thread.
pub(crate) struct Committer {
    clock: u64,
    lease: u64,
    /// The highest epoch of any accepted request.
    epoch: u64,
    history: History,
    prepared: PreparedSet,
    deferred: Deferred,
    /// Chooses the journaled writes by which the debt of the sites is attributed.
    sampler: WriteSampler,
    /// Does the same for the records of the undo log.
    undo_sampler: WriteSampler,
    builds: Builds,
    responder: Responder,
    /// The versions of the trees in the last published snapshot.
    trees: TreeVersions,
    /// The time of the oldest commit that waits for the periodic sync.
    unsynced_since: Option<Instant>,
    space_checked: Option<Instant>,
    /// The free disk space in bytes at the last check.
    space_left: u64,
    /// The timestamp from which a round saves all changed fragment sizes.
    sizes_due_at: u64,
    /// True once the tree of the prepare records has had entries.
    has_used_records: bool,
    scratch: Vec<u8>,
}

impl Committer {
    /// Creates a committer for `epoch` whose timestamps are all above `floor`. `memtable_bytes` is the size of a
    /// site's memtable.
    pub(crate) fn new(floor: u64, epoch: u64, memtable_bytes: u64) -> Self {
        let mut committer = Committer {
            clock: floor,
            lease: 0,
            epoch,
            history: History::default(),
            prepared: PreparedSet::default(),
            deferred: Deferred::default(),
            sampler: sampler_for(memtable_bytes),
            undo_sampler: sampler_for(tree_options::memtable_bytes(UNDO_TREE, memtable_bytes)),
            builds: Builds::default(),
            responder: Responder::default(),
            trees: TreeVersions::default(),
            unsynced_since: None,
            space_checked: None,
            space_left: u64::MAX,
            sizes_due_at: 0,
            has_used_records: false,
            scratch: Vec::new(),
        };
        committer.tick();
        committer.history.clear(committer.clock);
        committer
    }

    /// Returns the last assigned timestamp.
    pub(crate) fn now(&self) -> u64 {
        self.clock
    }

    /// Takes over the transactions that were prepared before the store was opened.
    pub(crate) fn resume(&mut self, prepared: PreparedSet) {
        self.prepared = prepared;
    }

    fn tick(&mut self) -> u64 {
        self.clock = clock::now().cast_unsigned().max(self.clock + 1);
        self.clock
    }

    /// Processes requests until the store closes.
    pub(crate) fn run(mut self, shared: &Shared) {
        while let Some(group) = self.next_group(shared) {
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                if group.is_empty() {
                    return self.sync(shared);
                }
                let requests = group.len();
                self.round(shared, group);
                self.start_builds(shared);
                self.deferred.end_round(requests);
            }));
            if let Err(payload) = outcome {
                // The panic dropped the round's requests, so their clients get an indeterminate error.
                let text = panic_text(payload.as_ref());
                reject_writes(shared, Error::panicked(format!("the committer failed: {text}")));
            }
        }
        if shared.write_error.get().is_none() {
            self.save(shared);
        }
        reject_writes(shared, shutdown());
    }

    /// Waits for the next group of requests. An empty group means that a sync is due, and `None` means that the store
    /// is closing.
    fn next_group(&mut self, shared: &Shared) -> Option<Vec<Request>> {
        let mut queue = shared.queue.lock();
        loop {
            let poll_at = self.deferred.resume(&mut queue.waiting);
            if !queue.waiting.is_empty() {
                break;
            }
            if queue.closing && poll_at.is_none() {
                return None;
            }
            let sync_at = self.unsynced_since.map(|since| since + shared.options.sync_interval);
            if sync_at.is_some_and(|due| due <= Instant::now()) {
                return Some(Vec::new());
            }
            match poll_at.or(sync_at) {
                Some(due) => _ = shared.wake.wait_until(&mut queue, due),
                None => shared.wake.wait(&mut queue),
            }
        }
        let mut group = Vec::with_capacity(queue.waiting.len().min(MAX_ROUND_REQUESTS));
        let mut bytes = 0;
        let mut names = HashSet::new();
        let max_requests = probes::threshold("store: requests in a round", 1, MAX_ROUND_REQUESTS);
        while let Some(next) = queue.waiting.front() {
            bytes += next.writes.bytes();
            if let Some(name) = next.name() {
                bytes += self.prepared.get(name).map_or(0, |prepared| prepared.bytes);
                // A batch does not order operations on the same key, so a round may contain each transaction name only
                // once.
                if !names.insert(name.clone()) {
                    break;
                }
            }
            // A request that exceeds the size limit forms a group of its own.
            if !group.is_empty() && (bytes > shared.options.group_bytes || group.len() == max_requests) {
                break;
            }
            group.extend(queue.waiting.pop_front());
        }
        Some(group)
    }

    fn round(&mut self, shared: &Shared, group: Vec<Request>) {
        self.refresh_free_space(shared);
        self.clock = self.clock.max(shared.min_clock.load(Ordering::Relaxed));
        let accepted = Vec::with_capacity(group.len());
        let admission = Admission::default();
        let mut round = Round { accepted, prepared: vec![], finished: vec![], finished_files: vec![], admission };
        for mut request in group {
            match self.accept(shared, &mut round, &mut request) {
                Ok(None) => round.accepted.push((self.tick(), request)),
                Ok(Some(wait)) => self.deferred.push(request, wait),
                Err(error) => self.responder.respond(request, Err(error)),
            }
        }
        if round.accepted.is_empty() {
            return;
        }
        // A later request may have met a failed flush.
        if let Some(error) = shared.write_error.get() {
            return round.accepted.into_iter().for_each(|(_, request)| request.respond(Err(error.clone())));
        }
        invariant!(self.epoch >= shared.locks.epoch(), "the committer fences an epoch before the locks do");
        let new_epoch = self.epoch > shared.locks.epoch();
        delay_point("store: before a round is written");
        let started_at = Instant::now();
        if let Err((nothing_committed, error)) = self.write(shared, &round, new_epoch) {
            return fail(shared, round.accepted, nothing_committed, &error);
        }
        log_slow_write(&round, started_at.elapsed());
        invariant!(!new_epoch || shared.journal.is_synced(), "an epoch is durable before it begins");
        delay_point("store: before a round is published");
        // Update fragment versions before publishing, so that a reader whose snapshot is not older than a fragment's
        // version always reads that version.
        shared.sizes.apply(round.accepted.iter().map(|(timestamp, request)| (*timestamp, request.writes.deltas())));
        for (timestamp, request) in &round.accepted {
            invariant!(shared.published.load().timestamp < *timestamp, "fragment versions precede their snapshot");
            for fragment in request.writes.uncounted_fragments() {
                shared.sizes.advance_version(fragment, *timestamp);
            }
            fill_gaps(&request.writes, *timestamp);
            if let Some(ingestion) = request.writes.ingestion() {
                shared.snapshots.record_ingestion(ingestion.fragments(), *timestamp);
            }
            shared.snapshots.row_cache.apply(&request.writes, *timestamp);
            shared.snapshots.range_cache.apply(&request.writes, *timestamp);
        }
        self.publish(shared, &round);
        self.update_prepared_list(shared, &round);
        shared.undo.clock.end_round();
        if new_epoch {
            shared.locks.admit(self.epoch, &self.prepared.owners());
        }
        delay_point("store: before a round is acknowledged");
        // Pairs with the fence in `Txn::new`. Either that transaction's snapshot includes this round, or the
        // transaction is counted here.
        fence(Ordering::SeqCst);
        let record_history = shared.serializable.load(Ordering::SeqCst) > 0;
        if !record_history {
            self.history.clear(self.clock);
        }
        for file in round.finished_files {
            self.responder.release(move || file.delete());
        }
        for (timestamp, request) in round.accepted {
            if record_history {
                self.history.record(timestamp, &request.writes);
            }
            self.responder.respond(request, Ok(timestamp));
        }
    }

    /// Starts the builds that deferred requests wait for.
    fn start_builds(&mut self, shared: &Shared) {
        for ingestion in self.builds.take_startable() {
            if shared.write_error.get().is_some() {
                return;
            }
            // The stamp names a generation of the undo log, so it must not be issued again after a crash.
            let stamp = self.tick();
            let mut batch =
                OwnedWriteBatch::with_capacity(shared.db.clone(), 4).durability(Some(PersistMode::SyncData));
            self.renew_lease(shared, &mut batch);
            match shared.journal.commit(batch, true) {
                Ok(()) => self.builds.start(shared, &ingestion, stamp, self.space_left),
                Err(error) => drop(disable_writes(shared, &error)),
            }
        }
    }

    /// Returns the running build, the backlog or the commit for which a request must wait, if there is one.
    fn wait_before_validation(&self, shared: &Shared, round: &mut Round, request: &Request) -> Result<Option<Wait>> {
        let Some(writes) = self.committed_writes(request) else { return Ok(None) };
        if writes.ingestion().is_some_and(|ingestion| ingestion.is_running()) {
            return Ok(Some(Wait::Ingestion));
        }
        let crowded =
            round.admission.check(&shared.compactor, writes).map_err(|error| disable_writes(shared, &error))?;
        if let Some((tree, backlog)) = crowded {
            probes::rare("store: a commit waits for a crowded tree");
            return Ok(Some(Wait::Backlog(tree, backlog)));
        }
        let wait = self.deferred.precedes(writes).then_some(Wait::EarlierCommit);
        Ok(wait.inspect(|_| probes::rare("store: a request waits for a deferred writer of its keys")))
    }

    /// Returns the build for which a valid request must wait because of its size, if there is one.
    fn wait_for_build(&mut self, shared: &Shared, request: &mut Request) -> Result<Option<Wait>> {
        let writes = match &request.task {
            Task::Commit => Some(&mut request.writes),
            Task::Finish { name, commit: true, .. } => self.prepared.get_mut(name).map(|prepared| &mut prepared.writes),
            _ => None,
        };
        let Some(writes) = writes else { return Ok(None) };
        Ok((!self.builds.advance_commit(shared, writes)?).then_some(Wait::Ingestion))
    }

    /// Returns the writes that a request would commit.
    fn committed_writes<'a>(&'a self, request: &'a Request) -> Option<&'a WriteSet> {
        match &request.task {
            Task::Commit => Some(&request.writes),
            Task::Finish { name, commit: true, .. } => self.prepared.get(name).map(|prepared| &prepared.writes),
            _ => None,
        }
    }

    /// Makes a written round visible.
    fn publish(&mut self, shared: &Shared, round: &Round) {
        invariant!(shared.write_error.get().is_none(), "nothing is published after a failed write");
        invariant!(self.clock <= self.lease, "published timestamps stay within the stored clock lease");
        let mut previous = shared.published.load().timestamp;
        let is_synced = shared.journal.is_synced();
        for (timestamp, request) in &round.accepted {
            invariant!(previous < *timestamp, "commit timestamps increase, but {timestamp} follows {previous}");
            let is_asynchronous = request.durability != Durability::Immediate;
            invariant!(is_asynchronous || is_synced, "a commit is durable before it is visible");
            previous = *timestamp;
        }
        let has_records = !(round.prepared.is_empty() && round.finished.is_empty());
        invariant!(!has_records || is_synced, "a prepare and its outcome are durable before they are acknowledged");
        invariant!(previous <= self.clock, "a snapshot contains all commits of its round");
        self.refresh_trees(shared, round);
        shared.published.store(shared.snapshots.take(&shared.db, self.clock, self.trees.clone()));
    }

    /// Refreshes the versions of the trees that a round has written, or on request of all.
    fn refresh_trees(&mut self, shared: &Shared, round: &Round) {
        if shared.must_refresh_trees.swap(false, Ordering::SeqCst) {
            shared.spaces.read().iter().for_each(|space| self.trees.refresh(space));
        }
        let mut refreshed = None;
        for part in round.accepted.iter().flat_map(|(_, request)| request.writes.parts()) {
            if refreshed.replace(part.space.index) != Some(part.space.index) {
                self.trees.refresh(&part.space);
            }
        }
    }

    /// Validates a request and orders it after those already in the round. Returns what it must first wait for, if
    /// anything.
    fn accept(&mut self, shared: &Shared, round: &mut Round, request: &mut Request) -> Result<Option<Wait>> {
        // A write may have failed while the request was deferred.
        if let Some(error) = shared.write_error.get() {
            return Err(error.clone());
        }
        let epoch = request.locks.epoch();
        if is_superseded(epoch, self.epoch) {
            probes::rare("store: a request of an old epoch is rejected");
            return Err(coordinator_changed(epoch, self.epoch));
        }
        if let Some(wait) = self.wait_before_validation(shared, round, request)? {
            return Ok(Some(wait));
        }
        self.check_disk_space(shared, request)?;
        if matches!(request.task, Task::Commit) && (request.reads.is_some() || !request.locks.is_protected()) {
            self.validate(round, request)?;
        }
        if let Some(wait) = self.wait_for_build(shared, request)? {
            return Ok(Some(wait));
        }
        match &request.task {
            Task::Prepare(name) => {
                self.validate(round, request)?;
                let reads = request.reads.take().map(|(_, reads)| reads);
                if reads.as_ref().is_some_and(|reads| self.prepared.conflicts_with_reads(reads)) {
                    probes::rare("store: a prepare has read what a prepared transaction writes");
                    return Err(serialization_failure());
                }
                let writes = std::mem::take(&mut request.writes);
                let prepared = Prepared::new(self.tick(), writes, reads, request.locks.clone());
                self.prepared.insert(name, prepared, shared.options.prepared_bytes)?;
                round.prepared.push(name.clone());
            }
            Task::Stage(staged) => {
                self.validate_sets(round, &staged.writes, Some((staged.snapshot, &staged.reads)))?;
                if self.prepared.conflicts_with_reads(&staged.reads) {
                    return Err(serialization_failure());
                }
                self.prepared.stage(staged);
            }
            Task::Build(ingestion) => {
                if !self.builds.advance(ingestion)? {
                    return Ok(Some(Wait::Ingestion));
                }
            }
            Task::Finish { name, commit, time } => {
                let mut prepared = self.prepared.remove(name).ok_or_else(|| {
                    probes::rare("store: a transaction that is not prepared is finished");
                    Error::new(
                        ErrorKind::UndefinedObject,
                        format!("prepared transaction with identifier \"{name}\" does not exist"),
                    )
                })?;
                round.finished.push((name.clone(), prepared.pieces));
                round.finished_files.extend(prepared.writes.record_file.take().map(|file| *file));
                request.locks = prepared.locks;
                if *commit {
                    costly_invariant!(
                        time.is_none_or(|time| follows_reads(shared, name, time)),
                        "transaction {name} commits at {time:?}, after every read that has not waited for it"
                    );
                    request.writes = prepared.writes;
                    request.writes.versioning.timing = time.map(Timing::At);
                } else if prepared.writes.has_bulk_load() || prepared.writes.ingestion().is_some() {
                    let writes = prepared.writes;
                    self.responder.release(move || drop(writes));
                }
            }
            Task::Commit | Task::BeginEpoch => {}
        }
        self.builds.record_commit(&request.writes);
        self.epoch = self.epoch.max(epoch);
        Ok(None)
    }

    /// Checks that committing a transaction now preserves serializability.
    fn validate(&self, round: &Round, request: &Request) -> Result<()> {
        // In a cluster, only serializable transactions conflict with the reads of others.
        if request.reads.is_none() && request.locks.epoch() > 0 {
            return Ok(());
        }
        self.validate_sets(round, &request.writes, request.reads.as_ref().map(|(snapshot, reads)| (*snapshot, reads)))
    }

    fn validate_sets(&self, round: &Round, writes: &WriteSet, reads: Option<(u64, &ReadSet)>) -> Result<()> {
        if self.prepared.conflicts_with_writes(writes) {
            probes::rare("store: a commit writes what a prepared or staged transaction has read");
            return Err(serialization_failure());
        }
        let Some((snapshot, reads)) = reads else { return Ok(()) };
        if round.accepted.iter().any(|(_, other)| reads.conflicts_with(&other.writes)) {
            return Err(serialization_failure());
        }
        self.history.validate(snapshot, reads)
    }

    fn refresh_free_space(&mut self, shared: &Shared) {
        if self.space_checked.is_none_or(|checked_at| checked_at.elapsed() > DISK_CHECK_INTERVAL) {
            // If the file system does not report free space, assume that there is enough.
            self.space_left = available_space(&shared.dir).unwrap_or(u64::MAX);
            self.space_checked = Some(Instant::now());
        }
    }

    /// Checks that there is enough disk space for a request, in addition to the space reserved for committing all
    /// prepared transactions.
    fn check_disk_space(&self, shared: &Shared, request: &Request) -> Result<()> {
        let reserve = shared.options.disk_reserve / if request.uses_reserve { ESSENTIAL_RESERVE_DIVISOR } else { 1 };
        let reserved = reserve.saturating_add(WRITE_AMPLIFICATION * self.prepared.size());
        let needed = match &request.task {
            // A build that has started has taken its space.
            Task::Commit if has_started_build(&request.writes) => reserve / ESSENTIAL_RESERVE_DIVISOR,
            // A decided commit must not fail for lack of a margin. A load bypasses the journal, so it is written once.
            Task::Commit if request.locks.is_protected() => reserved.saturating_add(request.writes.spilled()),
            Task::Commit => reserved.saturating_add(WRITE_AMPLIFICATION * request.writes.spilled()),
            // The record and the build are written. A restart repeats the spills and the build.
            Task::Prepare(_) if request.writes.record_file.is_some() => reserved
                .saturating_add(WRITE_AMPLIFICATION * (request.writes.bytes() as u64 + request.writes.spilled())),
            // Space for both the prepare record and the later commit.
            Task::Prepare(_) => reserved
                .saturating_add(2 * WRITE_AMPLIFICATION * (request.writes.bytes() as u64 + request.writes.spilled())),
            Task::Finish { name, commit: true, .. } => {
                let unwritten = self.prepared.get(name).filter(|prepared| !has_started_build(&prepared.writes));
                WRITE_AMPLIFICATION * unwritten.map_or(0, |prepared| prepared.bytes as u64 + prepared.writes.spilled())
            }
            Task::Build(ingestion) if !ingestion.is_started() => reserved.saturating_add(ingestion.bytes()),
            Task::Finish { commit: false, .. } | Task::Stage(_) | Task::Build(_) | Task::BeginEpoch => 0,
        };
        if self.space_left >= needed {
            return Ok(());
        }
        probes::rare("store: a commit is rejected for lack of disk space");
        Err(disk_full_error(shared, needed))
    }

    /// Updates the shared list of prepared transactions.
    fn update_prepared_list(&self, shared: &Shared, round: &Round) {
        if round.prepared.is_empty() && round.finished.is_empty() {
            return;
        }
        let clock = shared.undo.clock.now();
        let mut summaries = shared.prepared.lock();
        for (name, _) in &round.finished {
            let was_listed = summaries.remove(name).is_some();
            invariant!(was_listed, "prepared transaction {name} is listed until it is finished");
        }
        let summarize = |name: &Arc<str>| Some((name.clone(), PreparedSummary::of(self.prepared.get(name)?, clock)));
        summaries.extend(round.prepared.iter().filter_map(summarize));
        invariant!(summaries.len() == self.prepared.len(), "readers know exactly the prepared transactions");
    }

    /// Writes a round. On failure, the flag is true if it is certain that nothing was committed.
    fn write(&mut self, shared: &Shared, round: &Round, new_epoch: bool) -> Result<(), (bool, fjall::Error)> {
        if shared.compactor.has_failed() {
            return Err((true, fjall::Error::Poisoned));
        }
        let large = round.ingestions().next().is_some();
        let range_records = shared.tracker.log_round(round.accepted.iter().map(|(at, request)| (*at, &request.writes)));
        let (batch, first_kept) = self.record_undo(shared, round).map_err(|error| (true, error))?;
        let durable = large
            || first_kept.is_some()
            || range_records.needs_sync()
            || new_epoch
            || !(round.prepared.is_empty() && round.finished.is_empty())
            || round.accepted.iter().any(|(_, request)| request.durability == Durability::Immediate);
        // fdatasync also flushes the file's size and block map. It omits only times, which recovery does not read.
        let mut batch = batch.durability(Some(if durable { PersistMode::SyncData } else { PersistMode::Buffer }));
        self.write_ahead(shared, round, large, &mut batch).map_err(|error| (true, error))?;
        range_records.add_to(&mut batch, &shared.metadata);
        if new_epoch {
            batch.insert(&shared.metadata, EPOCH_KEY, Slice::new(&self.epoch.to_le_bytes()));
        }
        // The LSM engine reports an earlier failure (`Poisoned`) before it writes anything. Other errors come from the
        // write itself.
        shared.journal.commit(batch, durable).map_err(|error| (matches!(error, fjall::Error::Poisoned), error))?;
        if let Some(generation) = first_kept {
            invariant!(shared.journal.is_synced(), "undo records are dropped only below a durable horizon");
            shared.undo.release_before(generation.min(self.builds.first_generation()));
        }
        if durable {
            self.unsynced_since = None;
        } else if round.accepted.iter().any(|(_, request)| request.durability == Durability::Periodic) {
            self.unsynced_since.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Adds a round to the undo log. See [`Recorder::finish`] for the result.
    fn record_undo(&mut self, shared: &Shared, round: &Round) -> fjall::Result<(OwnedWriteBatch, Option<u64>)> {
        let first_stamp = round.accepted[0].0;
        let free_bytes = self.space_left;
        let Shared { db, compactor, metadata, undo, undo_debt, options, .. } = shared;
        let context = RecorderContext { db, compactor, metadata, undo, undo_debt, options };
        let before = shared.published.load_full();
        let has_built_changes = round.ingestions().any(Ingestion::has_changes);
        // This is a copy, because `write_ahead` borrows the whole committer.
        let mut sampler = self.undo_sampler.clone();
        let write_ahead = |mut batch: OwnedWriteBatch| {
            self.renew_lease(shared, &mut batch);
            shared.journal.commit(batch, false)
        };
        let mut recorder =
            Recorder::new(context, &mut sampler, before, first_stamp, free_bytes, has_built_changes, write_ahead);
        for (stamp, request) in &round.accepted {
            recorder.record(*stamp, &request.writes)?;
        }
        let result = recorder.finish();
        self.undo_sampler = sampler;
        result
    }

    /// Performs the writes that precede the commit point, and adds the others to the batch that commits the round.
    fn write_ahead(
        &mut self,
        shared: &Shared,
        round: &Round,
        large: bool,
        batch: &mut OwnedWriteBatch,
    ) -> fjall::Result<()> {
        if large {
            self.install(shared, round, batch)?;
        }
        self.add_writes(shared, &round.accepted, batch);
        // Like the sizes, this is due once a second.
        if self.clock >= self.sizes_due_at {
            self.has_used_records = self.has_used_records || shared.records.approximate_len() > 0;
            if self.has_used_records {
                record::keep_flushable(shared, batch);
            }
        }
        self.add_due_sizes(shared, &round.accepted, batch);
        for name in &round.prepared {
            if let Some(prepared) = self.prepared.get_mut(name) {
                record::write(shared, name, prepared, batch)?;
            }
        }
        for (name, pieces) in &round.finished {
            record::remove(shared, name, *pieces, batch);
        }
        Ok(())
    }

    /// Installs the SSTables of a round, which `batch` then commits. After an error the round is not committed, and
    /// recovery undoes what was written.
    fn install(&mut self, shared: &Shared, round: &Round, batch: &mut OwnedWriteBatch) -> fjall::Result<()> {
        let ingestions: Vec<&Ingestion> = round.ingestions().collect();
        let mut ahead = OwnedWriteBatch::with_capacity(shared.db.clone(), 2).durability(Some(PersistMode::SyncData));
        let intents = bulk::begin(shared, &ingestions, &mut ahead);
        self.renew_lease(shared, &mut ahead);
        shared.journal.commit(ahead, true)?;
        bulk::install(shared, &ingestions)?;
        delay_point("store: after a load is ingested");
        bulk::end(shared, &ingestions, intents, batch);
        Ok(())
    }

    /// Adds the writes of a round to its batch, excluding those that are ingested as SSTables.
    fn add_writes(&mut self, shared: &Shared, accepted: &[(u64, Request)], batch: &mut OwnedWriteBatch) {
        for (timestamp, request) in accepted {
            for part in request.writes.parts() {
                for (key, payload) in part.journaled().iter() {
                    if let Some(samples) = self.sampler.count(entry_bytes(key, payload)) {
                        part.space.record_writer(key, samples);
                    }
                    match payload {
                        Some(payload) => {
                            let value = stamped(*timestamp, payload, &mut self.scratch);
                            batch.insert(&part.space.keyspace, &*finalize_key(key, *timestamp), value);
                        }
                        None => batch.remove(&part.space.keyspace, key),
                    }
                }
            }
        }
        self.renew_lease(shared, batch);
    }

    fn renew_lease(&mut self, shared: &Shared, batch: &mut OwnedWriteBatch) {
        if self.clock >= self.lease {
            self.lease = self.clock + CLOCK_LEASE_MICROS;
            add_lease(shared, batch, self.lease);
        }
    }

    /// Adds the fragment sizes that are due to the batch that commits a round.
    fn add_due_sizes(&mut self, shared: &Shared, accepted: &[(u64, Request)], batch: &mut OwnedWriteBatch) {
        let takes_all = self.clock >= self.sizes_due_at;
        if takes_all {
            self.sizes_due_at = self.clock + SIZES_INTERVAL_MICROS;
        }
        if let [(_, only)] = accepted {
            return add_sizes(shared, batch, only.writes.deltas(), takes_all);
        }
        let mut sums = Deltas::new();
        for (key, delta) in accepted.iter().flat_map(|(_, request)| request.writes.deltas()) {
            let sum = sums.entry(*key).or_default();
            sum.rows += delta.rows;
            sum.bytes += delta.bytes;
        }
        add_sizes(shared, batch, &sums, takes_all);
    }

    /// Syncs the journal, which makes asynchronous commits durable.
    fn sync(&mut self, shared: &Shared) {
        self.unsynced_since = None;
        if shared.write_error.get().is_some() {
            return;
        }
        if let Err(error) = shared.journal.sync() {
            reject_writes(shared, lsm_error("syncing the journal in", &shared.dir, &error));
        }
    }

    /// Performs the final write before the store closes. Syncs everything and releases the unused part of the clock
    /// lease.
    fn save(&mut self, shared: &Shared) {
        let mut batch = OwnedWriteBatch::with_capacity(shared.db.clone(), 8).durability(Some(PersistMode::SyncAll));
        add_lease(shared, &mut batch, self.clock);
        add_sizes(shared, &mut batch, &Deltas::new(), true);
        shared.tracker.save_all().add_to(&mut batch, &shared.metadata);
        if let Err(error) = shared.journal.commit(batch, true) {
            reject_writes(shared, lsm_error("closing", &shared.dir, &error));
        }
    }
}

/// Logs a round whose write has stalled all commits, with what it had to do.
fn log_slow_write(round: &Round, waited: Duration) {
    if waited < MIN_LOGGED_STALL {
        return;
    }
    let bytes: usize = round.accepted.iter().map(|(_, request)| request.writes.bytes()).sum();
    let cause = if !round.prepared.is_empty() {
        "writing a prepared transaction"
    } else if round.ingestions().next().is_some() {
        "installing the files of a large commit"
    } else {
        "writing the journal"
    };
    tracing::warn!(?waited, cause, commits = round.accepted.len(), bytes, "commit is stalled");
}

fn has_started_build(writes: &WriteSet) -> bool {
    writes.ingestion().is_some_and(|ingestion| ingestion.is_started())
}

/// Returns true if `time` exceeds those of all reads and commits before a transaction was prepared.
fn follows_reads(shared: &Shared, name: &str, time: CommitTime) -> bool {
    shared.prepared.lock().get(name).is_none_or(|summary| summary.fragments.is_empty() || summary.clock < time)
}

/// Adds the clock lease to a batch.
fn add_lease(shared: &Shared, batch: &mut OwnedWriteBatch, lease: u64) {
    batch.insert(&shared.metadata, CLOCK_KEY, Slice::new(&lease.to_le_bytes()));
    batch.insert(&shared.metadata, CLOCK_COPY_KEY, Slice::new(&lease.to_le_bytes()));
    shared.undo.save_start(batch, &shared.metadata, lease);
}

/// Adds the result of [`Sizes::take_unsaved`](super::stats::Sizes::take_unsaved) to a batch.
fn add_sizes(shared: &Shared, batch: &mut OwnedWriteBatch, incoming: &Deltas, takes_all: bool) {
    for ((space, fragment), size) in shared.sizes.take_unsaved(incoming, takes_all) {
        let Some(mut key) = shared.spaces.read().get(space as usize).map(|own| size_prefix(&own.name)) else {
            continue;
        };
        key.extend_from_slice(&fragment.to_be_bytes());
        let value = [size.rows.to_le_bytes(), size.bytes.to_le_bytes()].concat();
        batch.insert(&shared.metadata, key, value);
    }
}

/// Removes the keys that a commit puts from the gaps of their spaces.
fn fill_gaps(writes: &WriteSet, timestamp: u64) {
    for part in writes.parts() {
        let puts = part.journaled().iter().filter(|(_, payload)| payload.is_some());
        part.space.gaps.fill(puts.map(|(key, _)| finalize_key(key, timestamp)), iter::empty(), timestamp);
    }
    for (part, tables) in writes.ingestion().into_iter().flat_map(|ingestion| ingestion.built_parts()) {
        part.space.gaps.fill(iter::empty::<&[u8]>(), tables.key_ranges(), timestamp);
    }
}

pub(crate) fn disk_full_error(shared: &Shared, needed: u64) -> Error {
    Error::new(
        ErrorKind::DiskFull,
        format!("could not commit: less than {} MB of disk space left for {}", needed >> 20, shared.dir.display()),
    )
    .hint("Nothing was written. Free some disk space and retry. Reads are not affected.")
}

/// Rejects all further writes and fails the waiting requests.
fn reject_writes(shared: &Shared, error: Error) {
    if error.kind() != ErrorKind::AdminShutdown {
        tracing::error!(%error, "store no longer accepts writes");
    }
    let error = shared.write_error.get_or_init(|| error).clone();
    let waiting = std::mem::take(&mut shared.queue.lock().waiting);
    waiting.into_iter().for_each(|request| request.respond(Err(error.clone())));
}

/// Rejects all further writes because of an error of the LSM engine, and returns that error for its client.
fn disable_writes(shared: &Shared, error: &fjall::Error) -> Error {
    let cause = lsm_error("writing the journal in", &shared.dir, error);
    let hint = cause
        .hint_text()
        .unwrap_or("Fix the cause, and restart Atoll unless it restarts itself. Reads are not affected.");
    let message = format!("writes are disabled after an earlier write failure: {}", cause.message());
    reject_writes(shared, cause.reworded(message).hint(hint));
    cause
}

/// Fails the requests of a round whose write failed. `nothing_committed` is true if the round is certainly not
/// committed.
fn fail(shared: &Shared, round: Vec<(u64, Request)>, nothing_committed: bool, error: &fjall::Error) {
    probes::rare("store: a round could not be written");
    let cause = disable_writes(shared, error);
    let client_error = if nothing_committed {
        cause
    } else {
        Error::new(
            ErrorKind::StatementCompletionUnknown,
            format!("commit failed and its outcome is unknown: {}", cause.message()),
        )
        .hint("Once Atoll has restarted, check whether the changes were committed.")
        .indeterminate()
    };
    round.into_iter().for_each(|(_, request)| request.respond(Err(client_error.clone())));
}

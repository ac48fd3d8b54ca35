//! Group commit: one thread validates, orders and writes the transactions that wait, with one journal write and one fsync
//! for all of them (Gray & Reuter, *Transaction Processing*, section 9.4.7; DeWitt et al. 1984).
//!
//! Order of one round, on which the guarantees rest: validate and give timestamps → write and fsync → count sizes and set
//! fragments' versions → publish the snapshot → remember writes → release locks → answer. So who gets a lock sees what its last holder committed, and who gets
//! an answer finds its commit durable and visible.
//!
//! The clock is hybrid: wall-clock microseconds, or one more than the last timestamp where the wall clock lags. A lease on
//! timestamps ahead is written with the commits, so that a crash never lets a timestamp be given twice.
//!
//! Transactions that are prepared, and prepared ones that end, go through the same rounds. The former put their record into the batch, publish
//! nothing and keep their locks; the latter are commits whose batch also removes the record, or only do that.
//!
//! Epochs: one thread sees all requests in one order, so from the first request of a new epoch on, all of older ones are refused. The epoch is
//! written in the same batch, and synced. Once the round is published, open transactions of older epochs lose their locks.

use super::bulk;
use super::error::{panic_text, tree_error};
use super::locks::{coordinator_changed, is_over};
use super::prepared::{Listed, Prepared, PreparedSet};
use super::reads::{History, serialization_failure};
use super::record;
use super::request::{Request, Task, shutdown};
use super::stamped::completed;
use super::store::{CLOCK_KEY, EPOCH_KEY, Published, Shared, size_prefix};
use atoll_model::{Error, ErrorKind, Result};
use fjall::{Database, Keyspace, OwnedWriteBatch, PersistMode, Slice};
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Timestamps (microseconds) that one lease covers.
const LEASE: u64 = 1_000_000;

/// Transactions in one round.
const MAX_GROUP: usize = 1024;

/// Sealed memtables of a site beyond which commits wait for the flushes. The tree itself stops at 4, sleeping in steps of 100 ms,
/// and would sleep for ever if its flush thread had died; waiting here is finer and notices that.
const MAX_SEALED: usize = 2;

/// Tables on a site's first level beyond which commits wait for compaction. The tree begins to stall writes at 20 runs.
const MAX_L0: usize = 40;

/// How often free disk space is looked at.
const SPACE_INTERVAL: Duration = Duration::from_millis(200);

/// Bytes on disk that a byte of a commit takes at first: in the journal, and in a table.
const COPIES: u64 = 2;

/// What part of the disk's reserve is left alone by commits without which others could not go on.
const LAST: u64 = 4;

/// Requests that are carried out together.
struct Round {
    /// With their timestamps. The writes of a prepared transaction that is committed now are its request's.
    accepted: Vec<(u64, Request)>,
    /// Transactions that are prepared now.
    prepared: Vec<Arc<str>>,
    /// Prepared transactions that end now, with the pieces of their records.
    ended: Vec<(Arc<str>, u32)>,
}

/// The state that the committer thread alone owns.
pub(crate) struct Committer {
    clock: u64,
    lease: u64,
    /// The newest epoch in whose name something was asked.
    epoch: u64,
    history: History,
    prepared: PreparedSet,
    /// Since when there are commits that a power failure could take back.
    undurable: Option<Instant>,
    space_checked: Option<Instant>,
    /// Free bytes on the disk, then.
    space_left: u64,
    scratch: Vec<u8>,
}

impl Committer {
    /// A committer whose timestamps all lie above `floor`, in this epoch.
    pub(crate) fn new(floor: u64, epoch: u64) -> Self {
        let mut committer = Committer {
            clock: floor,
            lease: 0,
            epoch,
            history: History::default(),
            prepared: PreparedSet::default(),
            undurable: None,
            space_checked: None,
            space_left: u64::MAX,
            scratch: Vec::new(),
        };
        committer.tick();
        committer.history.clear(committer.clock);
        committer
    }

    /// The last timestamp given.
    pub(crate) fn now(&self) -> u64 {
        self.clock
    }

    /// Takes over the transactions that were prepared before the store was opened.
    pub(crate) fn resume(&mut self, prepared: PreparedSet) {
        self.prepared = prepared;
    }

    fn tick(&mut self) -> u64 {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_micros() as u64);
        self.clock = wall.max(self.clock + 1);
        self.clock
    }

    /// Works until the store closes.
    pub(crate) fn run(mut self, shared: &Shared) {
        while let Some(group) = self.next_group(shared) {
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                if group.is_empty() { self.sync(shared) } else { self.round(shared, group) }
            }));
            if let Err(payload) = outcome {
                // The requests of the round are gone with the panic, and so their clients learn that the outcome is unknown.
                let text = panic_text(payload.as_ref());
                refuse(shared, Error::internal(format!("the committer failed: {text}")));
            }
        }
        if shared.refused.get().is_none() {
            self.save(shared);
        }
        refuse(shared, shutdown());
    }

    /// The next transactions; none in it: it is time to sync. `None`: the store closes.
    fn next_group(&mut self, shared: &Shared) -> Option<Vec<Request>> {
        let mut queue = shared.queue.lock();
        while queue.waiting.is_empty() {
            if queue.closing {
                return None;
            }
            match self.undurable {
                Some(since) => {
                    let due = since + shared.options.sync_interval;
                    if shared.wake.wait_until(&mut queue, due).timed_out() && queue.waiting.is_empty() {
                        return Some(Vec::new());
                    }
                }
                None => shared.wake.wait(&mut queue),
            }
        }
        let mut group = Vec::with_capacity(queue.waiting.len().min(MAX_GROUP));
        let mut bytes = 0;
        let mut names = HashSet::new();
        while let Some(next) = queue.waiting.front() {
            bytes += next.writes.bytes();
            if let Some(name) = next.name() {
                bytes += self.prepared.get(name).map_or(0, |prepared| prepared.bytes);
                // A batch does not order what it does to one key, and so not what happens to one name.
                if !names.insert(name.clone()) {
                    break;
                }
            }
            // One that is larger than the bound goes alone.
            if !group.is_empty() && (bytes > shared.options.group_bytes || group.len() == MAX_GROUP) {
                break;
            }
            group.extend(queue.waiting.pop_front());
        }
        Some(group)
    }

    fn round(&mut self, shared: &Shared, group: Vec<Request>) {
        self.look_at_disk(shared);
        let mut round = Round { accepted: Vec::with_capacity(group.len()), prepared: vec![], ended: vec![] };
        for mut request in group {
            match self.accept(shared, &mut round, &mut request) {
                Ok(()) => round.accepted.push((self.tick(), request)),
                Err(error) => request.answer(Err(error)),
            }
        }
        if round.accepted.is_empty() {
            return;
        }
        let new_epoch = self.epoch > shared.locks.epoch();
        if let Err((untouched, error)) = self.write(shared, &round, new_epoch) {
            return fail(shared, round.accepted, untouched, &error);
        }
        // Before anybody can see the round: who finds a fragment's version not above its snapshot reads that version.
        for (timestamp, request) in &round.accepted {
            shared.sizes.apply(request.writes.deltas(), *timestamp);
        }
        shared.published.store(Arc::new(Published { timestamp: self.clock, snapshot: shared.db.snapshot() }));
        self.list(shared, &round);
        if new_epoch {
            shared.locks.admit(self.epoch, &self.prepared.owners());
        }
        // Pairs with the fence in `Txn::new`: either that transaction's snapshot includes this round, or it is counted here.
        fence(Ordering::SeqCst);
        let remember = shared.serializable.load(Ordering::SeqCst) > 0;
        if !remember {
            self.history.clear(self.clock);
        }
        for (timestamp, request) in round.accepted {
            if remember {
                self.history.record(timestamp, &request.writes);
            }
            request.answer(Ok(timestamp));
        }
    }

    /// Takes a request into a round, behind those that it has, or says why not.
    fn accept(&mut self, shared: &Shared, round: &mut Round, request: &mut Request) -> Result<()> {
        let epoch = request.locks.epoch();
        if is_over(epoch, self.epoch) {
            return Err(coordinator_changed(epoch, self.epoch));
        }
        self.check_room(shared, request)?;
        match &request.task {
            Task::Commit => self.validate(round, request)?,
            Task::Prepare(name) => {
                self.validate(round, request)?;
                let reads = request.reads.take().map(|(_, reads)| reads);
                if reads.as_ref().is_some_and(|reads| self.prepared.change(reads)) {
                    return Err(serialization_failure());
                }
                let writes = std::mem::take(&mut request.writes);
                let prepared = Prepared::new(self.tick(), writes, reads, request.locks.clone());
                self.prepared.insert(name, prepared, shared.options.prepared_bytes)?;
                round.prepared.push(name.clone());
            }
            Task::Finish { name, commit } => {
                let prepared = self.prepared.remove(name).ok_or_else(|| {
                    Error::new(ErrorKind::UndefinedObject, format!("no transaction is prepared under \"{name}\""))
                })?;
                round.ended.push((name.clone(), prepared.pieces));
                request.locks = prepared.locks;
                if *commit {
                    request.writes = prepared.writes;
                }
            }
            Task::Admit => {}
        }
        self.epoch = self.epoch.max(epoch);
        Ok(())
    }

    /// Whether a transaction that ends now fits into a serial order.
    fn validate(&self, round: &Round, request: &Request) -> Result<()> {
        if self.prepared.have_read(&request.writes) {
            return Err(serialization_failure());
        }
        let Some((snapshot, reads)) = &request.reads else { return Ok(()) };
        if round.accepted.iter().any(|(_, other)| reads.conflicts_with(&other.writes)) {
            return Err(serialization_failure());
        }
        self.history.validate(*snapshot, reads)
    }

    fn look_at_disk(&mut self, shared: &Shared) {
        if self.space_checked.is_none_or(|at| at.elapsed() > SPACE_INTERVAL) {
            // A file system that does not tell is taken to have room.
            self.space_left = fs4::available_space(&shared.dir).unwrap_or(u64::MAX);
            self.space_checked = Some(Instant::now());
        }
    }

    /// Whether there is room on the disk for a request. What it takes to commit the prepared transactions is kept free for them.
    fn check_room(&self, shared: &Shared, request: &Request) -> Result<()> {
        let reserve = shared.options.disk_reserve / if request.uses_reserve { LAST } else { 1 };
        let kept = reserve.saturating_add(COPIES * self.prepared.size());
        let needed = match &request.task {
            Task::Commit => kept.saturating_add(COPIES * request.writes.spilled()),
            // For its record, and to commit it.
            Task::Prepare(_) => {
                kept.saturating_add(2 * COPIES * (request.writes.bytes() as u64 + request.writes.spilled()))
            }
            Task::Finish { name, commit: true } => {
                COPIES * self.prepared.get(name).map_or(0, |prepared| prepared.bytes as u64 + prepared.writes.spilled())
            }
            Task::Finish { commit: false, .. } | Task::Admit => 0,
        };
        if self.space_left >= needed {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::DiskFull,
            format!(
                "less than {} MB are left on the disk of {}: nothing was written",
                needed >> 20,
                shared.dir.display()
            ),
        )
        .hint("Free space there and try again. Reads go on."))
    }

    /// Brings the list of prepared transactions up to date.
    fn list(&self, shared: &Shared, round: &Round) {
        if round.prepared.is_empty() && round.ended.is_empty() {
            return;
        }
        let mut listed = shared.prepared.lock();
        for (name, _) in &round.ended {
            listed.remove(name);
        }
        let of = |name: &Arc<str>| Some((name.clone(), Listed::of(self.prepared.get(name)?)));
        listed.extend(round.prepared.iter().filter_map(of));
    }

    /// Writes a round. With an error comes whether it is certain that nothing of it is committed.
    fn write(&mut self, shared: &Shared, round: &Round, new_epoch: bool) -> Result<(), (bool, fjall::Error)> {
        let large = round.accepted.iter().any(|(_, request)| bulk::is_large(shared, &request.writes));
        let durable = large
            || new_epoch
            || !(round.prepared.is_empty() && round.ended.is_empty())
            || round.accepted.iter().any(|(_, request)| request.durable);
        let mut batch = self.write_ahead(shared, round, large, durable).map_err(|error| (true, error))?;
        if new_epoch {
            batch.insert(&shared.own, EPOCH_KEY, Slice::new(&self.epoch.to_le_bytes()));
        }
        // The tree checks for earlier failures before it writes anything; other errors come from the write itself.
        batch.commit().map_err(|error| (matches!(error, fjall::Error::Poisoned), error))?;
        if durable {
            self.undurable = None;
        } else {
            self.undurable.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Writes what of a round is written before its last batch, which is returned: that commits the round.
    fn write_ahead(
        &mut self,
        shared: &Shared,
        round: &Round,
        large: bool,
        durable: bool,
    ) -> fjall::Result<OwnedWriteBatch> {
        for part in round.accepted.iter().flat_map(|(_, request)| request.writes.parts()) {
            wait_for_flushes(&shared.db, &part.space.keyspace)?;
        }
        let mut batch = if large {
            self.write_large(shared, &round.accepted)?
        } else {
            self.batch(shared, &round.accepted, durable)
        };
        for name in &round.prepared {
            if let Some(prepared) = self.prepared.get_mut(name) {
                record::write(shared, name, prepared, &mut batch)?;
            }
        }
        for (name, pieces) in &round.ended {
            record::remove(shared, name, *pieces, &mut batch);
        }
        Ok(batch)
    }

    /// Writes the large parts of a round to tables of their own. What remains to be done to commit is the batch returned; after an
    /// error the round is not committed, and the next opening undoes what was written.
    fn write_large(&mut self, shared: &Shared, accepted: &[(u64, Request)]) -> fjall::Result<OwnedWriteBatch> {
        let mut note = OwnedWriteBatch::with_capacity(shared.db.clone(), 2).durability(Some(PersistMode::SyncAll));
        let large =
            bulk::begin(shared, accepted.iter().map(|(timestamp, request)| (*timestamp, &request.writes)), &mut note);
        self.renew_lease(shared, &mut note);
        note.commit()?;
        bulk::ingest(&large, shared.options.workers)?;
        let mut batch = self.batch(shared, accepted, true);
        bulk::end(shared, &large, &mut batch);
        Ok(batch)
    }

    /// The batch of a round, without its large parts.
    fn batch(&mut self, shared: &Shared, accepted: &[(u64, Request)], durable: bool) -> OwnedWriteBatch {
        let small = |request: &Request| -> usize {
            request
                .writes
                .parts()
                .iter()
                .filter(|part| !bulk::is_large_part(shared, part))
                .map(|part| part.map.len())
                .sum()
        };
        let items: usize = accepted.iter().map(|(_, request)| small(request)).sum();
        let mode = if durable { PersistMode::SyncAll } else { PersistMode::Buffer };
        let mut batch = OwnedWriteBatch::with_capacity(shared.db.clone(), items + 1).durability(Some(mode));
        for (timestamp, request) in accepted {
            for part in request.writes.parts().iter().filter(|part| !bulk::is_large_part(shared, part)) {
                for (key, payload) in part.map.iter() {
                    match payload {
                        Some(payload) => {
                            let value = stamped(*timestamp, payload, &mut self.scratch);
                            batch.insert(&part.space.keyspace, &*completed(key, *timestamp), value);
                        }
                        None => batch.remove(&part.space.keyspace, key),
                    }
                }
            }
        }
        self.renew_lease(shared, &mut batch);
        batch
    }

    fn renew_lease(&mut self, shared: &Shared, batch: &mut OwnedWriteBatch) {
        if self.clock >= self.lease {
            self.lease = self.clock + LEASE;
            self.records(shared, batch, self.lease);
        }
    }

    /// Adds the store's own records to a batch: the clock's lease, the sizes that changed.
    fn records(&self, shared: &Shared, batch: &mut OwnedWriteBatch, lease: u64) {
        batch.insert(&shared.own, CLOCK_KEY, Slice::new(&lease.to_le_bytes()));
        let dirty = shared.sizes.take_dirty();
        if dirty.is_empty() {
            return;
        }
        let spaces = shared.spaces.read();
        for ((space, fragment), size) in dirty {
            let Some(space) = spaces.get(space as usize) else { continue };
            let mut key = size_prefix(&space.name);
            key.extend_from_slice(&fragment.to_be_bytes());
            let value = [size.rows.to_le_bytes(), size.bytes.to_le_bytes()].concat();
            batch.insert(&shared.own, key, value);
        }
    }

    /// Makes commits that did not wait durable.
    fn sync(&mut self, shared: &Shared) {
        self.undurable = None;
        if shared.refused.get().is_some() {
            return;
        }
        if let Err(error) = shared.db.persist(PersistMode::SyncAll) {
            refuse(shared, tree_error("syncing the journal in", &shared.dir, &error));
        }
    }

    /// The last write before the store closes: everything durable, the lease taken back.
    fn save(&mut self, shared: &Shared) {
        let mut batch = OwnedWriteBatch::with_capacity(shared.db.clone(), 8).durability(Some(PersistMode::SyncAll));
        self.records(shared, &mut batch, self.clock);
        if let Err(error) = batch.commit() {
            refuse(shared, tree_error("closing", &shared.dir, &error));
        }
    }
}

/// Waits until a site takes more writes.
///
/// # Errors
/// A flush has failed.
pub(crate) fn wait_for_flushes(db: &Database, keyspace: &Keyspace) -> fjall::Result<()> {
    while keyspace.sealed_memtable_count() > MAX_SEALED || keyspace.l0_table_count() > MAX_L0 {
        db.persist(PersistMode::Buffer)?;
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The stored form of a payload.
pub(crate) fn stamped(timestamp: u64, payload: &[u8], scratch: &mut Vec<u8>) -> Slice {
    scratch.clear();
    scratch.extend_from_slice(&timestamp.to_le_bytes());
    scratch.extend_from_slice(payload);
    Slice::new(scratch)
}

/// Stops all further writes and answers those that wait.
fn refuse(shared: &Shared, error: Error) {
    if error.kind() != ErrorKind::AdminShutdown {
        tracing::error!(%error, "no more writes are taken");
    }
    let error = shared.refused.get_or_init(|| error).clone();
    let waiting = std::mem::take(&mut shared.queue.lock().waiting);
    waiting.into_iter().for_each(|request| request.answer(Err(error.clone())));
}

/// Answers a round whose write failed. `untouched`: it is certain that it is not committed.
fn fail(shared: &Shared, round: Vec<(u64, Request)>, untouched: bool, error: &fjall::Error) {
    let cause = tree_error("writing the journal in", &shared.dir, error);
    let answer = if untouched {
        cause.clone()
    } else {
        Error::new(
            ErrorKind::StatementCompletionUnknown,
            format!("commit failed in a way that leaves its outcome unknown: {}", cause.message()),
        )
        .hint("Restart Atoll, then look whether the changes are there.")
        .indeterminate()
    };
    refuse(
        shared,
        Error::new(cause.kind(), format!("writes are refused since a write failed: {}", cause.message()))
            .hint("Repair the cause and restart Atoll. Reads go on."),
    );
    round.into_iter().for_each(|(_, request)| request.answer(Err(answer.clone())));
}

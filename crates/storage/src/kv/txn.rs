//! A transaction over the key spaces of one store, with a snapshot, a private write set and row locks.
//!
//! Every write requires a lock in one of the exclusive modes, held until the commit is published. After locking,
//! [`Txn::changed`] compares the latest published version with the snapshot's.
//!
//! In `RepeatableRead` and `Serializable` a difference is an error, so only the first of two concurrent writers of a
//! key commits. This is snapshot isolation (Berenson et al. 1995), which prevents lost updates. In `ReadCommitted` the
//! caller re-evaluates its statement on the latest version. `Serializable` also validates the read set
//! ([`super::reads`]).
//!
//! Tests: `lost_update_per_level`, `write_skew_per_level`.

mod background;
mod building;
mod copy;
mod preparing;
mod replication;
mod versions;

use super::locks::{LockMode, LockOwner, LockWait};
use super::prepared::{Staged, check_name};
use super::reads::ReadSet;
use super::request::{Durability, Request, Task};
use super::scan::Scan;
use super::shared::Shared;
use super::site_writes::SiteWriteSet;
use super::snapshots::Published;
use super::space::Space;
use super::undo;
use super::value::StoredValue;
use super::view::View;
use super::writes::{KeyState, WriteSet};
use atoll_model::{CommitTime, Error, ErrorKind, Result, probes};
use fjall::{Readable, Slice};
use parking_lot::{Mutex, MutexGuard};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// The number of savepoints that may serve several callers, and are therefore never freed.
const SHARED_SAVEPOINTS: usize = 64;

/// Isolation levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// A new snapshot for every statement.
    #[default]
    ReadCommitted,
    /// One snapshot; the first updater wins.
    RepeatableRead,
    /// Equivalent to some serial execution of the transactions.
    Serializable,
}

/// The options of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// True if writes are rejected.
    pub read_only: bool,
    /// True if a commit waits until it is durable.
    pub synchronous_commit: bool,
    /// The epoch of the cluster coordinator under which the transaction runs. The transaction is fenced when a newer
    /// epoch begins ([`Store::admit`](super::Store::admit)). 0 for local transactions, which are never fenced.
    pub epoch: u64,
}

impl Default for TxnOptions {
    fn default() -> Self {
        TxnOptions { isolation: Isolation::default(), read_only: false, synchronous_commit: true, epoch: 0 }
    }
}

struct State {
    /// `None` if [`Txn::read_at`] has released it.
    snapshot: Option<Arc<Published>>,
    /// The timestamp of the snapshot with which the transaction or its statement began.
    snapshot_stamp: u64,
    read_time: Option<CommitTime>,
    writes: WriteSet,
    /// For each savepoint, its number in the write set and in the lock owner.
    savepoints: Vec<(u64, u32)>,
    /// The read set, shared with the transaction's views.
    reads: Option<Arc<Mutex<ReadSet>>>,
    /// See [`Txn::stage`].
    staged: Option<Arc<Staged>>,
    /// True if the writes may no longer change, because their prepare record is being written.
    is_sealed: bool,
    durability: Durability,
    /// True if the commit may use most of the disk reserve.
    uses_reserve: bool,
    finished: bool,
    /// True if a protected commit has failed, and the transaction still holds its locks.
    awaits_rollback: bool,
}

/// A transaction. Dropping it rolls it back. It can be used from several threads.
pub struct Txn {
    shared: Arc<Shared>,
    options: TxnOptions,
    locks: Arc<LockOwner>,
    state: Mutex<State>,
}

impl Txn {
    pub(crate) fn new(shared: Arc<Shared>, options: TxnOptions) -> Txn {
        let tracks_reads = options.isolation == Isolation::Serializable && !options.read_only;
        if tracks_reads {
            shared.serializable.fetch_add(1, Ordering::SeqCst);
            // Pairs with the fence in the committer, so that the count is visible before the snapshot is taken.
            fence(Ordering::SeqCst);
        }
        let snapshot = shared.published.load_full();
        Txn {
            locks: Arc::new(shared.locks.owner(options.epoch)),
            state: Mutex::new(State {
                snapshot_stamp: snapshot.timestamp,
                snapshot: Some(snapshot),
                read_time: None,
                writes: WriteSet::default(),
                savepoints: vec![],
                reads: tracks_reads.then(Arc::default),
                staged: None,
                is_sealed: false,
                durability: if options.synchronous_commit { Durability::Immediate } else { Durability::Periodic },
                uses_reserve: false,
                finished: false,
                awaits_rollback: false,
            }),
            options,
            shared,
        }
    }

    /// Returns the transaction's ID, which is unique within the process.
    pub fn id(&self) -> u64 {
        self.locks.id()
    }

    /// Returns the IDs of the transactions whose locks it is waiting for.
    pub fn blocked_by(&self) -> Vec<u64> {
        self.locks.blockers()
    }

    /// Returns the options with which the transaction began.
    pub fn options(&self) -> TxnOptions {
        self.options
    }

    /// Returns the timestamp of the current snapshot.
    pub fn snapshot(&self) -> u64 {
        self.state.lock().snapshot_stamp
    }

    /// Takes a new snapshot in `ReadCommitted`.
    pub fn begin_statement(&self) {
        if self.options.isolation == Isolation::ReadCommitted {
            let newest = self.shared.published.load_full();
            let mut state = self.state.lock();
            state.snapshot_stamp = newest.timestamp;
            state.snapshot = Some(newest);
            state.read_time = None;
        }
    }

    /// Returns the value of a key from the transaction's own writes or else its snapshot.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn get(&self, space: &Space, key: &[u8]) -> Result<Option<StoredValue>> {
        let snapshot = {
            let mut state = self.state.lock();
            if let Some(own_writes) = state.writes.get(space, key)? {
                return Ok(own_writes.map(StoredValue::uncommitted));
            }
            if let Some(reads) = &state.reads {
                reads.lock().record_key(space, key);
            }
            state.snapshot(&self.shared)
        };
        snapshot.read(space, key)?.map(|bytes| StoredValue::committed(bytes, space)).transpose()
    }

    /// Returns the value of a key from the transaction's own writes or else the latest committed state. The result is
    /// only stable while the key is locked.
    ///
    /// # Errors
    /// As `get`.
    pub fn latest(&self, space: &Space, key: &[u8]) -> Result<Option<StoredValue>> {
        {
            let state = self.state.lock();
            if let Some(own_writes) = state.writes.get(space, key)? {
                return Ok(own_writes.map(StoredValue::uncommitted));
            }
            if let Some(reads) = &state.reads {
                reads.lock().record_key(space, key);
            }
        }
        let newest = self.shared.published.load_full();
        newest.read(space, key)?.map(|bytes| StoredValue::committed(bytes, space)).transpose()
    }

    /// Caches the stored values of keys that the transaction will change without having read them. The committer needs
    /// them for the undo log, and all commits would wait while it read the disk.
    pub(crate) fn preload(&self, space: &Space, keys: &[Vec<u8>]) {
        // A large commit reads them while it builds its files.
        let is_large = |part: &SiteWriteSet| !part.layers.is_empty() || part.map.len() >= self.shared.options.bulk_keys;
        if self.state.lock().writes.for_site(space).is_some_and(is_large) {
            return;
        }
        let newest = self.shared.published.load_full();
        // The committer meets any error again.
        undo::preload(keys, |key| drop(newest.read(space, key)));
    }

    /// Returns a frozen view of a space as the transaction currently sees it.
    pub fn view(&self, space: &Arc<Space>) -> View {
        let mut state = self.state.lock();
        View {
            space: space.clone(),
            snapshot: state.snapshot(&self.shared),
            past: None,
            own_writes: state.writes.for_site(space).cloned(),
            reads: state.reads.clone(),
            uses_range_cache: true,
        }
    }

    /// Like [`Txn::view`], but over the latest committed state regardless of the isolation level, and without recording
    /// reads. The caller must hold a lock that excludes all other writers.
    pub fn newest_view(&self, space: &Arc<Space>) -> View {
        let snapshot = self.shared.published.load_full();
        let own_writes = self.state.lock().writes.for_site(space).cloned();
        View { space: space.clone(), snapshot, past: None, own_writes, reads: None, uses_range_cache: true }
    }

    /// Scans a range in key order, including the transaction's own earlier writes. Later writes are not reflected.
    pub fn scan(&self, space: &Arc<Space>, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Scan {
        self.view(space).scan(lower, upper, reverse)
    }

    /// Iterates over the committed keys starting at `from`, without adding them to the read set.
    pub(crate) fn keys_from<'a>(
        &self,
        space: &'a Space,
        from: Bound<Slice>,
    ) -> impl Iterator<Item = Result<Slice>> + use<'a> {
        let snapshot = self.state.lock().snapshot(&self.shared);
        snapshot
            .snapshot
            .range(&space.keyspace, (from, Bound::Unbounded))
            .map(move |entry| entry.key().map_err(|e| space.read_error(&e)))
    }

    /// Acquires a lock that is held until the transaction ends or rolls back to an earlier savepoint. `lock_space` is a
    /// caller-defined namespace for the key.
    ///
    /// Returns `Ok(false)` if another transaction holds the lock and `wait` is [`LockWait::Never`].
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`. `DiskFull` or `Io` if its locks cannot spill. `CoordinatorChanged` if its
    /// epoch has ended, in which case it has lost its locks and cannot commit.
    pub async fn lock(&self, lock_space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<bool> {
        self.locks.lock(lock_space, key, mode, wait).await
    }

    /// Acquires exclusive locks on many keys, which must be sorted and distinct. Equivalent to calling [`Txn::lock`]
    /// for each, but cheaper.
    ///
    /// # Errors
    /// As `lock`.
    pub async fn lock_run(&self, lock_space: u64, keys: &[&[u8]], wait: LockWait) -> Result<bool> {
        self.locks.lock_run(lock_space, keys, wait).await
    }

    /// Returns true if this transaction has written `key`.
    ///
    /// # Errors
    /// `Io`.
    pub fn has_written(&self, space: &Space, key: &[u8]) -> Result<bool> {
        Ok(self.state.lock().writes.get(space, key)?.is_some())
    }

    /// Writes a key. The caller must hold its lock or otherwise exclude concurrent writers.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`, `ProgramLimit` (key too long), `OutOfMemory` if the node is short of memory, or
    /// `DiskFull` or `Io` if the writes cannot spill.
    pub fn put(&self, space: &Arc<Space>, key: &[u8], payload: &[u8]) -> Result<()> {
        self.writer(space)?.put(key, payload)
    }

    /// Like [`Txn::put`], for a key that the caller has verified, under its lock, to have no committed version. Many such
    /// writes are bulk-loaded, and need no undo records.
    ///
    /// # Errors
    /// As `put`.
    pub fn put_new(&self, space: &Arc<Space>, key: &[u8], payload: &[u8]) -> Result<()> {
        self.writer(space)?.put_new(key, payload)
    }

    /// Deletes a key. The caller must hold its lock or otherwise exclude concurrent writers.
    ///
    /// # Errors
    /// As `put`.
    pub fn delete(&self, space: &Arc<Space>, key: &[u8]) -> Result<()> {
        self.writer(space)?.delete(key)
    }

    /// Returns a writer for many consecutive writes to one site.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`.
    pub fn writer<'a>(&'a self, space: &'a Arc<Space>) -> Result<Writer<'a>> {
        if self.options.read_only {
            return Err(Error::new(ErrorKind::ReadOnlyTransaction, "cannot write in a read-only transaction"));
        }
        let state = self.state.lock();
        if state.finished || state.is_sealed {
            return Err(Error::transaction_ended());
        }
        Ok(Writer { state, shared: &self.shared, space })
    }

    /// Returns true if the transaction has held any lock, or has a read set that [`Txn::prepare`] would protect.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty() || self.state.lock().reads.is_some()
    }

    /// Records the change in a fragment's row count and size caused by this transaction's writes.
    pub fn record_size_change(&self, space: &Space, fragment: u32, rows: i64, bytes: i64) {
        self.state.lock().writes.record_size_change(space, fragment, rows, bytes);
    }

    /// Returns true if a value may be [stored apart](super::Store::allow_large_values). The first such result raises
    /// the store's format, which blocks the calling thread.
    pub(crate) fn prepare_large_value(&self) -> Result<bool> {
        self.shared.format.raise_for_large_values(&self.shared.dir)
    }

    /// Creates a savepoint.
    pub fn savepoint(&self) -> u64 {
        let mut state = self.state.lock();
        let savepoint = (state.writes.savepoint(), self.locks.savepoint());
        if state.savepoints.len() > SHARED_SAVEPOINTS || state.savepoints.last() != Some(&savepoint) {
            state.savepoints.push(savepoint);
        }
        state.savepoints.len() as u64 - 1
    }

    /// Declares that the caller will not roll back to `savepoint` or a later one. Their numbers may be used again.
    pub fn release(&self, savepoint: u64) {
        let kept = (savepoint as usize).max(SHARED_SAVEPOINTS);
        let mut state = self.state.lock();
        if state.finished || state.is_sealed || kept >= state.savepoints.len() {
            return;
        }
        state.savepoints.truncate(kept);
        let (writes, locks) = state.savepoints[kept - 1];
        state.writes.release_after(writes);
        self.locks.release_after(locks);
    }

    /// Undoes all writes, locks and lock upgrades since `savepoint`, which remains valid. An unknown savepoint is
    /// ignored.
    pub fn rollback_to(&self, savepoint: u64) {
        let mut state = self.state.lock();
        // A transaction that is committing or prepared must keep its locks.
        if state.finished || state.is_sealed {
            return;
        }
        let Some((writes, locks)) = state.savepoints.get(savepoint as usize).copied() else { return };
        state.savepoints.truncate(savepoint as usize + 1);
        state.writes.rollback_to(writes);
        self.locks.rollback_to(locks);
    }

    /// Returns true if the transaction has written anything.
    pub fn has_writes(&self) -> bool {
        !self.state.lock().writes.is_empty()
    }

    /// Makes the commit asynchronous regardless of `synchronous_commit`.
    pub fn skip_sync(&self) {
        self.state.lock().durability = Durability::Deferred;
    }

    /// Makes the commit durable regardless of `synchronous_commit`.
    pub fn require_durable(&self) {
        self.state.lock().durability = Durability::Immediate;
    }

    /// Lets an asynchronous commit remain unsynced until another commit is synced. For writes that recovery repeats.
    pub fn defer_sync(&self) {
        let mut state = self.state.lock();
        if state.durability == Durability::Periodic {
            state.durability = Durability::Deferred;
        }
    }

    /// Allows the commit to use most of the disk reserve
    /// ([`StoreOptions::disk_reserve`](super::StoreOptions::disk_reserve)). Intended for small, bounded writes on which
    /// other transactions depend. Later writes do not fail if the node is short of memory.
    pub fn use_reserve(&self) {
        let mut state = self.state.lock();
        state.uses_reserve = true;
        state.writes.is_essential = true;
    }

    /// Declares that the commit is decided elsewhere. If it fails here, the locks are held until [`Txn::rollback`], so
    /// that no other transaction overwrites the rows meanwhile. Unless the transaction is serializable, the read sets
    /// of prepared transactions do not make it fail.
    pub fn protect_commit(&self) {
        self.locks.protect();
    }

    /// Commits the transaction. On return its writes are visible and, unless `synchronous_commit` is off, durable.
    /// Dropping the future does not cancel a commit in progress.
    ///
    /// # Errors
    /// `SerializationFailure`, `CoordinatorChanged` if its epoch has ended, `DiskFull` or `Io` if writes are rejected,
    /// or `StatementCompletionUnknown` (indeterminate).
    pub async fn commit(&self) -> Result<u64> {
        self.end(Task::Commit).await
    }

    /// Runs the first phase of two-phase commit. On return the writes and locks are durable under `name` until
    /// [`Store::finish`](super::Store::finish), which is guaranteed to be able to commit them. A serializable
    /// transaction is validated even if it has only read, because it may have written at another participant. At other
    /// isolation levels, nothing is recorded for a transaction without writes or locks.
    ///
    /// # Errors
    /// As `commit`. `InvalidParameterValue` if the name is empty, longer than 200 bytes or contains a zero byte.
    /// `DuplicateObject`. `OutOfMemory` if too many transactions are prepared. After a determinate error the
    /// transaction is rolled back.
    pub async fn prepare(&self, name: &str) -> Result<()> {
        let mut outcome = check_name(name);
        if outcome.is_ok() && self.needs_record_file() {
            outcome = Box::pin(self.write_record_file()).await;
        }
        if let Err(error) = outcome {
            self.rollback();
            return Err(error);
        }
        self.end(Task::Prepare(name.into())).await.map(drop)
    }

    async fn end(&self, task: Task) -> Result<u64> {
        let is_prepare = matches!(task, Task::Prepare(_));
        let (writes, reads, durability, uses_reserve) = {
            let mut state = self.state.lock();
            if state.finished {
                return Err(Error::transaction_ended());
            }
            if state.writes.is_empty() && (!is_prepare || self.locks.is_empty() && state.reads.is_none()) {
                let timestamp = state.snapshot_stamp;
                state.finished = true;
                state.staged = None;
                drop(state);
                self.locks.release_all();
                return Ok(timestamp);
            }
            let snapshot = match state.validate_past_reads(&self.shared) {
                Ok(snapshot) => snapshot,
                Err(error) => {
                    drop(state);
                    self.rollback();
                    return Err(error);
                }
            };
            state.finished = true;
            // A commit that is decided elsewhere must not fail for lack of a margin on the disk.
            state.writes.is_essential |= self.locks.is_protected();
            (
                std::mem::take(&mut state.writes),
                state.reads.take().map(|reads| (snapshot, std::mem::take(&mut *reads.lock()))),
                state.durability,
                state.uses_reserve,
            )
        };
        if is_prepare {
            self.locks.seal();
        }
        // If this future and the transaction are dropped before the committer handles the request, the history needed
        // for validation may have been discarded. The committer then rejects the commit (see `History::clear`), which
        // is safe.
        let locks = self.locks.clone();
        let result = self
            .shared
            .execute(|reply| Request {
                task,
                writes,
                reads,
                durability,
                uses_reserve,
                locks,
                reply,
                stalled_since: None,
            })
            .await;
        let mut state = self.state.lock();
        if result.is_err() && self.locks.is_protected() {
            probes::rare("store: a decided commit fails and keeps its locks");
            state.awaits_rollback = true;
        } else {
            state.staged = None;
        }
        result
    }

    /// Rolls back the transaction unless it has already ended.
    pub fn rollback(&self) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.finished, true) && !state.awaits_rollback {
            return;
        }
        state.writes = WriteSet::default();
        (state.reads, state.staged) = (None, None);
        drop(state);
        self.locks.release_all();
    }
}

/// A handle for writes to one site (see [`Txn::writer`]). Other calls on the transaction block until it is dropped.
pub struct Writer<'a> {
    state: MutexGuard<'a, State>,
    shared: &'a Shared,
    space: &'a Arc<Space>,
}

impl Writer<'_> {
    /// Returns the transaction's own write of a key, if it has one. Its payload is `None` for a deletion.
    pub(crate) fn written(&self, key: &[u8]) -> Result<Option<Option<Slice>>> {
        self.state.writes.get(self.space, key)
    }

    /// See [`Txn::put`].
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn put(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.state.writes.set(&self.shared.write_limits, self.space, key, Some(payload), KeyState::Unknown)
    }

    /// See [`Txn::put_new`].
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn put_new(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.state.writes.set(&self.shared.write_limits, self.space, key, Some(payload), KeyState::Uncommitted)
    }

    /// Like [`Writer::put_new`] for each key and payload, but faster if the keys ascend.
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn put_all_new(&mut self, entries: &[(&[u8], &[u8])]) -> Result<()> {
        self.state.writes.insert_all(&self.shared.write_limits, self.space, entries)
    }

    /// Like [`Writer::put_new`], for keys that arrive in no particular order and that the transaction rarely reads. If
    /// it has already inserted the key and not deleted it since, either payload may remain.
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn append(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.state.writes.set(&self.shared.write_limits, self.space, key, Some(payload), KeyState::Absent)
    }

    /// See [`Txn::delete`].
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.state.writes.set(&self.shared.write_limits, self.space, key, None, KeyState::Unknown)
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        if self.options.isolation == Isolation::Serializable && !self.options.read_only {
            self.shared.serializable.fetch_sub(1, Ordering::SeqCst);
        }
        // Do not release the locks explicitly. If a commit is in progress, its request shares the lock owner and
        // releases the locks when the commit is published. A prepared transaction also keeps its locks.
    }
}

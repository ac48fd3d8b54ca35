//! A transaction over the key spaces of one store: one snapshot, a private write set, row locks.
//!
//! Isolation: every write of a key takes place under the key's exclusive lock, held until the commit is published. After locking,
//! [`Txn::changed`] compares the newest published version with the snapshot's. In `RepeatableRead` and `Serializable` a difference is
//! an error, so of two concurrent writers of a key only the first commits: snapshot isolation (Berenson et al. 1995) without
//! lost updates. In `ReadCommitted` the caller evaluates its statement anew on the newest version. `Serializable` adds validation of
//! what was read ([`super::reads`]).

use super::error::tree_error;
use super::locks::{LockMode, LockOwner, LockWait, finished};
use super::prepared::check_name;
use super::reads::ReadSet;
use super::request::{Request, Task};
use super::scan::{Scan, lower_bound, upper_bound};
use super::store::{Published, Shared, Space};
use super::writes::{Part, WriteSet};
use atoll_model::{Error, ErrorKind, Result};
use fjall::{Readable, Slice};
use parking_lot::{Mutex, MutexGuard};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

/// Isolation levels.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Isolation {
    /// A new snapshot for every statement.
    #[default]
    ReadCommitted,
    /// One snapshot; the first updater wins.
    RepeatableRead,
    /// As if one transaction ran after the other.
    Serializable,
}

/// How a transaction behaves.
#[derive(Clone, Copy, Debug)]
pub struct TxnOptions {
    /// Its isolation.
    pub isolation: Isolation,
    /// Refuses writes.
    pub read_only: bool,
    /// Whether commit waits for the disk.
    pub synchronous_commit: bool,
    /// The coordinator's epoch ([`Store::admit`](super::Store::admit)); 0 for what the process does by itself, which no epoch ends.
    pub epoch: u64,
}

impl Default for TxnOptions {
    fn default() -> Self {
        TxnOptions { isolation: Isolation::default(), read_only: false, synchronous_commit: true, epoch: 0 }
    }
}

/// The bytes of a value that was read.
#[derive(Clone, Debug)]
pub struct Stored {
    bytes: Slice,
    /// Where the payload begins: behind the commit timestamp, or at once in a transaction's own writes.
    start: usize,
}

impl Stored {
    /// From the tree: timestamp and payload.
    pub(crate) fn committed(bytes: Slice, space: &Space) -> Result<Stored> {
        if bytes.len() < 8 {
            return Err(Error::new(
                ErrorKind::DataCorrupted,
                format!("a value without timestamp in {}", space.keyspace.path().display()),
            ));
        }
        Ok(Stored { bytes, start: 8 })
    }

    pub(crate) fn own(bytes: Slice) -> Stored {
        Stored { bytes, start: 0 }
    }

    /// What was put.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// The timestamp of the commit that put it; `None`: this transaction itself.
    pub fn timestamp(&self) -> Option<u64> {
        let head = self.bytes.get(..self.start)?;
        head.try_into().ok().map(u64::from_le_bytes)
    }
}

struct State {
    snapshot: Arc<Published>,
    writes: WriteSet,
    /// Shared with the views taken from it.
    reads: Option<Arc<Mutex<ReadSet>>>,
    /// The commit waits for the disk.
    durable: bool,
    /// The commit may take most of the room that is kept free on the disk.
    uses_reserve: bool,
    finished: bool,
}

/// What a transaction sees of one space, frozen: later statements and writes do not show in it. It may outlive the transaction and
/// be read from other threads.
#[derive(Clone)]
pub struct View {
    space: Arc<Space>,
    snapshot: Arc<Published>,
    own: Option<Part>,
    reads: Option<Arc<Mutex<ReadSet>>>,
}

impl View {
    /// The value of a key.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Stored>> {
        if let Some(own) = self.own.as_ref().map_or(Ok(None), |own| own.get(key))? {
            return Ok(own.map(Stored::own));
        }
        if let Some(reads) = &self.reads {
            reads.lock().key(&self.space, key);
        }
        self.snapshot.read(&self.space, key)?.map(|bytes| Stored::committed(bytes, &self.space)).transpose()
    }

    /// The timestamp of its snapshot.
    pub fn timestamp(&self) -> u64 {
        self.snapshot.timestamp
    }

    /// Whether the transaction had written anything in the space.
    pub fn has_own_writes(&self) -> bool {
        self.own.is_some()
    }

    /// Records that a range has been read, without reading it.
    pub(crate) fn note_range(&self, lower: Bound<Slice>, upper: Bound<Slice>) {
        if let Some(reads) = &self.reads {
            reads.lock().range(&self.space, (lower, upper));
        }
    }

    /// Keys and values of a range in order.
    pub fn scan(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Scan {
        let (lower, upper) = (lower_bound(lower), upper_bound(upper));
        self.note_range(lower.clone(), upper.clone());
        Scan::new(&self.space, &self.snapshot, self.own.as_ref(), lower, upper, reverse)
    }
}

/// A transaction. Dropping it rolls it back. Calls may come from several threads.
pub struct Txn {
    shared: Arc<Shared>,
    options: TxnOptions,
    locks: Arc<LockOwner>,
    state: Mutex<State>,
}

impl Txn {
    pub(crate) fn new(shared: Arc<Shared>, options: TxnOptions) -> Txn {
        let validated = options.isolation == Isolation::Serializable && !options.read_only;
        if validated {
            shared.serializable.fetch_add(1, Ordering::SeqCst);
            // Pairs with the fence in the committer: the count is visible before the snapshot is taken.
            fence(Ordering::SeqCst);
        }
        let snapshot = shared.published.load_full();
        Txn {
            locks: Arc::new(shared.locks.owner(options.epoch)),
            state: Mutex::new(State {
                snapshot,
                writes: WriteSet::default(),
                reads: validated.then(Arc::default),
                durable: options.synchronous_commit,
                uses_reserve: false,
                finished: false,
            }),
            options,
            shared,
        }
    }

    /// Its number, unique in the process.
    pub fn id(&self) -> u64 {
        self.locks.id()
    }

    /// The transactions for whose locks it waits now.
    pub fn blocked_by(&self) -> Vec<u64> {
        self.locks.blockers()
    }

    /// How it was begun.
    pub fn options(&self) -> TxnOptions {
        self.options
    }

    /// The timestamp of its snapshot.
    pub fn snapshot(&self) -> u64 {
        self.state.lock().snapshot.timestamp
    }

    /// Takes a new snapshot in `ReadCommitted`.
    pub fn begin_statement(&self) {
        if self.options.isolation == Isolation::ReadCommitted {
            let newest = self.shared.published.load_full();
            self.state.lock().snapshot = newest;
        }
    }

    /// The value of a key: this transaction's own, or the snapshot's.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub fn get(&self, space: &Space, key: &[u8]) -> Result<Option<Stored>> {
        let snapshot = {
            let state = self.state.lock();
            if let Some(own) = state.writes.get(space, key)? {
                return Ok(own.map(Stored::own));
            }
            if let Some(reads) = &state.reads {
                reads.lock().key(space, key);
            }
            state.snapshot.clone()
        };
        snapshot.read(space, key)?.map(|bytes| Stored::committed(bytes, space)).transpose()
    }

    /// The value of a key: this transaction's own, or the newest that is committed. Only under the key's lock does it stay so.
    ///
    /// # Errors
    /// As `get`.
    pub fn latest(&self, space: &Space, key: &[u8]) -> Result<Option<Stored>> {
        {
            let state = self.state.lock();
            if let Some(own) = state.writes.get(space, key)? {
                return Ok(own.map(Stored::own));
            }
            if let Some(reads) = &state.reads {
                reads.lock().key(space, key);
            }
        }
        let newest = self.shared.published.load_full();
        newest.read(space, key)?.map(|bytes| Stored::committed(bytes, space)).transpose()
    }

    /// Whether the newest committed version of a key is another than the snapshot's. To be asked under the key's lock.
    ///
    /// # Errors
    /// `SerializationFailure` instead of `true` in `RepeatableRead` and `Serializable`.
    pub fn changed(&self, space: &Space, key: &[u8]) -> Result<bool> {
        let snapshot = self.state.lock().snapshot.clone();
        let newest = self.shared.published.load_full();
        if snapshot.timestamp == newest.timestamp {
            return Ok(false);
        }
        let version = |at: &Published| -> Result<Option<u64>> {
            Ok(at.read(space, key)?.map(|b| Stored::committed(b, space)).transpose()?.and_then(|s| s.timestamp()))
        };
        let changed = version(&snapshot)? != version(&newest)?;
        if changed && self.options.isolation != Isolation::ReadCommitted {
            return Err(Error::new(
                ErrorKind::SerializationFailure,
                "could not serialize access due to concurrent update",
            )
            .hint("The transaction might succeed if retried."));
        }
        Ok(changed)
    }

    /// What the transaction sees of a space now.
    pub fn view(&self, space: &Arc<Space>) -> View {
        let state = self.state.lock();
        View {
            space: space.clone(),
            snapshot: state.snapshot.clone(),
            own: state.writes.of(space).cloned(),
            reads: state.reads.clone(),
        }
    }

    /// As [`Txn::view`], but over the newest committed state whatever the isolation, and not recorded as read. For work under a
    /// lock that keeps all other writers away.
    pub fn newest_view(&self, space: &Arc<Space>) -> View {
        let snapshot = self.shared.published.load_full();
        let own = self.state.lock().writes.of(space).cloned();
        View { space: space.clone(), snapshot, own, reads: None }
    }

    /// Keys and values of a range in order, own writes included. What is written later does not show in it.
    pub fn scan(&self, space: &Arc<Space>, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Scan {
        self.view(space).scan(lower, upper, reverse)
    }

    /// The committed keys from a bound on, without recording that they were read.
    pub(crate) fn keys_from<'a>(
        &self,
        space: &'a Space,
        from: Bound<Slice>,
    ) -> impl Iterator<Item = Result<Slice>> + use<'a> {
        let snapshot = self.state.lock().snapshot.clone();
        snapshot
            .snapshot
            .range(&space.keyspace, (from, Bound::Unbounded))
            .map(move |entry| entry.key().map_err(|e| tree_error("reading", space.keyspace.path(), &e)))
    }

    /// Takes a lock, held to the end of the transaction. `locks` names what the key is a key of: the caller's numbering.
    /// `Ok(false)`: held by another, and [`LockWait::Never`].
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`; `OutOfMemory` when the transaction holds too many; `CoordinatorChanged` when its epoch is over: then it
    /// has lost its locks, and cannot commit.
    pub async fn lock(&self, locks: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<bool> {
        self.check_locks()?;
        self.locks.lock(locks, key, mode, wait).await
    }

    /// Takes exclusive locks on many keys, given in ascending order without repetition: as [`Txn::lock`] on each, but cheaper.
    ///
    /// # Errors
    /// As `lock`.
    pub async fn lock_run(&self, locks: u64, keys: &[&[u8]], wait: LockWait) -> Result<bool> {
        self.check_locks()?;
        self.locks.lock_run(locks, keys, wait).await
    }

    fn check_locks(&self) -> Result<()> {
        let (bytes, limit) = (self.locks.bytes(), self.shared.options.transaction_bytes);
        if bytes > limit / 4 && self.state.lock().writes.has_load() {
            self.locks.escalate();
        }
        if bytes <= limit {
            return Ok(());
        }
        Err(Error::new(ErrorKind::OutOfMemory, "transaction holds too many row locks")
            .hint("Commit more often, or raise cache.transaction in the server's configuration."))
    }

    /// Whether this transaction itself has written a key.
    ///
    /// # Errors
    /// `Io`.
    pub fn wrote(&self, space: &Space, key: &[u8]) -> Result<bool> {
        Ok(self.state.lock().writes.get(space, key)?.is_some())
    }

    /// Sets a key. The caller holds its lock, or knows that nobody else writes it.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`, `ProgramLimit` (key too long), `OutOfMemory` (transaction too large).
    pub fn put(&self, space: &Arc<Space>, key: &[u8], payload: &[u8]) -> Result<()> {
        self.writer(space)?.put(key, payload)
    }

    /// As [`Txn::put`], for a key of which the caller knows, under its lock, that no committed version exists. Large transactions of
    /// such writes are committed in a cheaper way, and need not fit into memory.
    ///
    /// # Errors
    /// As `put`.
    pub fn put_new(&self, space: &Arc<Space>, key: &[u8], payload: &[u8]) -> Result<()> {
        self.writer(space)?.put_new(key, payload)
    }

    /// Deletes a key. The caller holds its lock, or knows that nobody else writes it.
    ///
    /// # Errors
    /// As `put`.
    pub fn delete(&self, space: &Arc<Space>, key: &[u8]) -> Result<()> {
        self.writer(space)?.delete(key)
    }

    /// For many writes at one site without anything else in between.
    ///
    /// # Errors
    /// `ReadOnlyTransaction`.
    pub fn writer<'a>(&'a self, space: &'a Arc<Space>) -> Result<Writer<'a>> {
        if self.options.read_only {
            return Err(Error::new(ErrorKind::ReadOnlyTransaction, "cannot write in a read-only transaction"));
        }
        let state = self.state.lock();
        if state.finished {
            return Err(finished());
        }
        let limit = self.shared.options.transaction_bytes.saturating_sub(self.locks.bytes());
        Ok(Writer { state, shared: &self.shared, space, limit })
    }

    /// Whether it holds any lock now.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Counts rows and bytes that a fragment gains or loses with this transaction's writes.
    pub fn count(&self, space: &Space, fragment: u32, rows: i64, bytes: i64) {
        self.state.lock().writes.count(space, fragment, rows, bytes);
    }

    /// Marks the present state of the writes.
    pub fn savepoint(&self) -> u64 {
        self.state.lock().writes.savepoint()
    }

    /// Undoes the writes since a mark. Locks stay.
    pub fn rollback_to(&self, savepoint: u64) {
        self.state.lock().writes.rollback_to(savepoint);
    }

    /// Whether anything was written.
    pub fn has_writes(&self) -> bool {
        !self.state.lock().writes.is_empty()
    }

    /// From now on the commit waits for the disk, whatever was said at the beginning.
    pub fn require_durable(&self) {
        self.state.lock().durable = true;
    }

    /// Without this commit others could not go on, so it may take most of the room that is kept free on the disk
    /// ([`StoreOptions::disk_reserve`](super::StoreOptions::disk_reserve)). It is for little that does not grow.
    pub fn use_reserve(&self) {
        self.state.lock().uses_reserve = true;
    }

    /// Commits: when this returns, the writes are durable (unless it was begun without `synchronous_commit`) and visible.
    /// Dropping the future does not undo a commit that was under way.
    ///
    /// # Errors
    /// `SerializationFailure`; `CoordinatorChanged` when its epoch is over; `DiskFull` and `Io` when writes are refused;
    /// `StatementCompletionUnknown` (indeterminate).
    pub async fn commit(&self) -> Result<u64> {
        self.end(Task::Commit).await
    }

    /// First phase of two: when this returns, what was written and locked is durable under a name, with the locks, until
    /// [`Store::finish`](super::Store::finish) ends it. That can commit it whatever happens in between. Of a transaction that has neither
    /// written nor locked, nothing is kept.
    ///
    /// # Errors
    /// As `commit`; `InvalidParameterValue` for a name that is empty, longer than 200 bytes or with a zero byte; `DuplicateObject`;
    /// `OutOfMemory` when too many are prepared. After any that is determinate the transaction is rolled back.
    pub async fn prepare(&self, name: &str) -> Result<()> {
        if let Err(error) = check_name(name) {
            self.rollback();
            return Err(error);
        }
        self.end(Task::Prepare(name.into())).await.map(drop)
    }

    async fn end(&self, task: Task) -> Result<u64> {
        let prepares = matches!(task, Task::Prepare(_));
        let (writes, reads, durable, uses_reserve) = {
            let mut state = self.state.lock();
            if state.finished {
                return Err(finished());
            }
            state.finished = true;
            if state.writes.is_empty() && (!prepares || self.locks.is_empty()) {
                let timestamp = state.snapshot.timestamp;
                drop(state);
                self.locks.release_all();
                return Ok(timestamp);
            }
            let snapshot = state.snapshot.timestamp;
            (
                std::mem::take(&mut state.writes),
                state.reads.take().map(|reads| (snapshot, std::mem::take(&mut *reads.lock()))),
                state.durable,
                state.uses_reserve,
            )
        };
        if prepares {
            self.locks.seal();
        }
        // If this future and the transaction are dropped before the committer gets to it, the committer may have forgotten the
        // commits to validate against; then it refuses (see `History::clear`), which is safe.
        let locks = self.locks.clone();
        self.shared.ask(|reply| Request { task, writes, reads, durable, uses_reserve, locks, reply }).await
    }

    /// Rolls back, unless it has ended otherwise.
    pub fn rollback(&self) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.finished, true) {
            return;
        }
        state.writes = WriteSet::default();
        state.reads = None;
        drop(state);
        self.locks.release_all();
    }
}

/// Writes at one site ([`Txn::writer`]); the transaction waits for its end with all else.
pub struct Writer<'a> {
    state: MutexGuard<'a, State>,
    shared: &'a Shared,
    space: &'a Arc<Space>,
    limit: usize,
}

impl Writer<'_> {
    /// As [`Txn::put`].
    ///
    /// # Errors
    /// As there.
    pub fn put(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.state.writes.set(self.shared, self.space, key, Some(payload), false, self.limit)
    }

    /// As [`Txn::put_new`].
    ///
    /// # Errors
    /// As there.
    pub fn put_new(&mut self, key: &[u8], payload: &[u8]) -> Result<()> {
        self.state.writes.set(self.shared, self.space, key, Some(payload), true, self.limit)
    }

    /// As [`Txn::delete`].
    ///
    /// # Errors
    /// As there.
    pub fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.state.writes.set(self.shared, self.space, key, None, false, self.limit)
    }
}

impl Drop for Txn {
    fn drop(&mut self) {
        if self.options.isolation == Isolation::Serializable && !self.options.read_only {
            self.shared.serializable.fetch_sub(1, Ordering::SeqCst);
        }
        // Locks of a commit that is still under way are kept by its request and released when it is published; those of a prepared
        // transaction stay.
    }
}

//! The state that a store shares with its transactions and its committer, and the submission of
//! [requests](super::request) to the committer.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use atoll_model::{Error, ErrorKind, Result};
use fjall::{Database, Keyspace};
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::oneshot;

use super::compaction::Compactions;
use super::compactor::Compactor;
use super::damage::Damage;
use super::debt::DebtAccount;
use super::error::lsm_error;
use super::format::Format;
use super::gaps::Gaps;
use super::inventory::InventoryWriter;
use super::journal::Journal;
use super::locks::LockTable;
use super::options::StoreOptions;
use super::prepared::PreparedSummary;
use super::request::{Durability, Queue, Request, Task, shutdown};
use super::snapshots::{Published, Snapshots};
use super::space::{SkipCounts, Space, keyspace_name, size_prefix};
use super::stats::{FragmentSize, Sizes};
use super::tracking::Tracker;
use super::tree_options;
use super::tree_version::TreeVersions;
use super::undo::UndoLog;
use super::writes::{WriteLimits, WriteSet};

/// The state shared by transactions, the committer and the store's handle.
pub(crate) struct Shared {
    // Declared first, so that the LSM engine does not wait for paced compactions when it closes.
    pub(crate) compactions: Arc<Compactions>,
    pub(crate) compactor: Arc<Compactor>,
    pub(crate) db: Database,
    pub(crate) metadata: Keyspace,
    /// Records of prepared transactions.
    pub(crate) records: Keyspace,
    pub(super) records_debt: DebtAccount,
    pub(super) journal: Journal,
    pub(super) inventory: InventoryWriter,
    pub(crate) undo: UndoLog,
    pub(super) undo_debt: Arc<DebtAccount>,
    pub(crate) dir: PathBuf,
    pub(super) format: Format,
    pub(crate) options: StoreOptions,
    pub(crate) write_limits: WriteLimits,
    pub(crate) published: ArcSwap<Published>,
    pub(crate) snapshots: Snapshots,
    /// True if the next round must refresh the versions of all trees, and not only of those that it writes.
    pub(super) must_refresh_trees: AtomicBool,
    /// The versions that a requested refresh replaces. They are kept for a while, so that the committer does not have to
    /// free their memtables and files.
    pub(super) outdated_trees: Mutex<Option<TreeVersions>>,
    pub(crate) locks: Arc<LockTable>,
    pub(crate) sizes: Sizes,
    pub(crate) tracker: Arc<Tracker>,
    pub(crate) queue: Mutex<Queue>,
    pub(crate) wake: Condvar,
    /// The error with which writes are rejected, once the store has stopped accepting them.
    pub(crate) write_error: OnceLock<Error>,
    pub(crate) damage: Arc<Damage>,
    /// The number of open serializable transactions.
    pub(crate) serializable: AtomicUsize,
    /// See `Store::advance_clock`.
    pub(crate) min_clock: AtomicU64,
    pub(crate) spaces: RwLock<Vec<Arc<Space>>>,
    /// The prepared transactions by name. A finished one stays listed until its commit is visible.
    pub(crate) prepared: Mutex<BTreeMap<Arc<str>, PreparedSummary>>,
    // Declared last, so that the lock is released after the LSM engine has closed.
    pub(super) _lock: File,
}

impl Shared {
    /// See `Store::space`.
    pub(crate) fn space(&self, name: &str) -> Result<Arc<Space>> {
        if name.is_empty() || name.len() > 200 {
            return Err(Error::new(ErrorKind::InvalidParameterValue, "site name must be 1 to 200 bytes long"));
        }
        let mut spaces = self.spaces.write();
        if let Some(space) = spaces.iter().find(|s| s.name == name) {
            return Ok(space.clone());
        }
        let options = &self.options;
        let tree = keyspace_name(name);
        let keyspace = self
            .db
            .keyspace(&tree, || tree_options::for_new_tree(&tree, options.memtable_bytes))
            .map_err(|e| lsm_error("opening site in", &self.dir, &e))?;
        self.compactions.register(&keyspace);
        let space = Arc::new(Space {
            index: spaces.len() as u32,
            name: name.to_string(),
            debt: DebtAccount::new(&keyspace, options.memtable_bytes),
            undo_debt: self.undo_debt.clone(),
            keyspace,
            damage: self.damage.clone(),
            gaps: Gaps::default(),
            skips: SkipCounts::default(),
            kept_tombstones: AtomicU64::new(0),
            searched_tombstones: AtomicU64::new(0),
        });
        self.load_sizes(&space)?;
        spaces.push(space.clone());
        Ok(space)
    }

    fn load_sizes(&self, space: &Space) -> Result<()> {
        let prefix = size_prefix(&space.name);
        let opened_at = self.published.load().timestamp;
        for entry in self.metadata.prefix(&prefix) {
            let (key, value) =
                entry.into_inner().map_err(|e| self.damage.report(lsm_error("reading", &self.dir, &e)))?;
            let (Some(fragment), Some((rows, bytes))) = (
                key.get(prefix.len()..).and_then(|b| b.try_into().ok()).map(u32::from_be_bytes),
                value.split_at_checked(8).and_then(|(r, b)| Some((r.try_into().ok()?, b.try_into().ok()?))),
            ) else {
                // Sizes are only estimates, so skip a malformed record instead of failing.
                continue;
            };
            let size = FragmentSize {
                rows: u64::from_le_bytes(rows),
                bytes: u64::from_le_bytes(bytes),
                last_commit: opened_at,
            };
            self.sizes.load(space.index, fragment, size);
        }
        Ok(())
    }

    /// Submits a request to the committer and returns the timestamp at which it was executed. Dropping the future does
    /// not cancel the request.
    ///
    /// # Errors
    /// Any error from the committer, or `StatementCompletionUnknown` (indeterminate) if it stopped before replying.
    pub(crate) async fn execute(&self, request: impl FnOnce(oneshot::Sender<Result<u64>>) -> Request) -> Result<u64> {
        let (reply, receiver) = oneshot::channel();
        self.submit(request(reply));
        let stopped = || {
            Error::new(ErrorKind::StatementCompletionUnknown, "commit outcome is unknown because the committer stopped")
                .indeterminate()
        };
        receiver.await.unwrap_or_else(|_| Err(stopped())).map_err(|error| self.damage.report(error))
    }

    /// Like [`Shared::execute`], for a task that does not end an open transaction.
    ///
    /// # Errors
    /// As [`Shared::execute`].
    pub(crate) async fn execute_standalone(&self, task: Task, epoch: u64) -> Result<u64> {
        self.execute(|reply| Request::empty(task, self.locks.owner(epoch), reply)).await
    }

    /// See [`Store::sync`](super::Store::sync).
    pub(crate) async fn sync(&self) -> Result<()> {
        self.execute(|reply| Request { durability: Durability::Immediate, ..self.no_op(reply) }).await.map(drop)
    }

    /// See [`Store::await_round`](super::Store::await_round).
    pub(crate) fn await_round(&self) -> Result<u64> {
        let (reply, receiver) = oneshot::channel();
        self.must_refresh_trees.store(true, Ordering::SeqCst);
        self.submit(self.no_op(reply));
        receiver.blocking_recv().unwrap_or_else(|_| Err(shutdown()))
    }

    /// Commits writes that need no locks. Blocks the calling thread.
    pub(super) fn await_commit(&self, writes: WriteSet) -> Result<()> {
        let (reply, receiver) = oneshot::channel();
        self.submit(Request { task: Task::Commit, writes, uses_reserve: true, ..self.no_op(reply) });
        receiver.blocking_recv().unwrap_or_else(|_| Err(shutdown())).map(drop)
    }

    /// Causes a round that refreshes the versions of the trees, if the LSM engine has changed any of them.
    pub(super) fn request_tree_refresh(&self) {
        let trees = self.published.load().trees.clone();
        let spaces = self.spaces.read().clone();
        let is_outdated = spaces.iter().any(|space| !trees.is_current(space));
        *self.outdated_trees.lock() = is_outdated.then_some(trees);
        if is_outdated {
            let mut request = self.no_op(oneshot::channel().0);
            request.durability = Durability::Deferred;
            request.writes.is_periodic = true;
            self.must_refresh_trees.store(true, Ordering::SeqCst);
            self.submit(request);
        }
    }

    /// Causes a commit round without waiting for it.
    pub(crate) fn request_round(&self) {
        self.submit(self.no_op(oneshot::channel().0));
    }

    /// Like [`Shared::execute_standalone`], but does not wait.
    pub(crate) fn submit_standalone(&self, task: Task, epoch: u64) {
        self.submit(Request::empty(task, self.locks.owner(epoch), oneshot::channel().0));
    }

    fn no_op(&self, reply: oneshot::Sender<Result<u64>>) -> Request {
        // Beginning the local epoch has no effect.
        Request::empty(Task::BeginEpoch, self.locks.owner(0), reply)
    }

    fn submit(&self, request: Request) {
        let mut queue = self.queue.lock();
        let rejection = match self.write_error.get() {
            Some(error) => Some(error.clone()),
            None if queue.closing => Some(shutdown()),
            None => None,
        };
        if let Some(error) = rejection {
            drop(queue);
            return request.respond(Err(error));
        }
        queue.submitted += u64::from(!request.writes.is_periodic);
        queue.waiting.push_back(request);
        let first = queue.waiting.len() == 1;
        drop(queue);
        if first {
            self.wake.notify_one();
        }
    }
}

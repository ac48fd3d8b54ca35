//! Requests to the committer (the thread that performs all commits), and the queue in which they wait.
//!
//! Invariants:
//! - Each request gets exactly one reply. Test: `closing_completes_all_waiting_loads`.
//! - The reply is `Ok` only once the request's effects are visible and, unless it is an asynchronous commit, durable.
//!   Checked in `commit::publish`. Test: `killed_processes_lose_no_acknowledged_commit`.
//! - The transaction's locks are released before the reply, except after a successful prepare or the failure of a
//!   protected commit. Tests: `prepared_writes_locks_and_sizes_persist_until_finished`,
//!   `protected_commit_ignores_read_sets_and_keeps_locks_on_failure`.

use super::locks::LockOwner;
use super::prepared::Staged;
use super::reads::ReadSet;
use super::store::Shared;
use super::writes::WriteSet;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The operation that a request performs.
pub(crate) enum Task {
    /// Commits the transaction's writes.
    Commit,
    /// Prepares the transaction under this name, retaining its writes, reads and locks.
    Prepare(Arc<str>),
    /// Validates a serializable transaction that stays open, and protects its reads while the value exists.
    Stage(Arc<Staged>),
    /// Commits or rolls back the prepared transaction with this name.
    Finish { name: Arc<str>, commit: bool, time: Option<CommitTime> },
    /// Begins the epoch of the request's `locks`, which fences the transactions of earlier cluster coordinators. No
    /// transaction is involved.
    BeginEpoch,
}

/// When the writes of a request are synced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Before the reply, together with all earlier commits.
    Immediate,
    /// Within [`StoreOptions::sync_interval`](super::StoreOptions::sync_interval).
    Periodic,
    /// With the next sync that another request causes.
    Deferred,
}

/// A task and the state of its transaction. The request's epoch is that of `locks`.
pub(crate) struct Request {
    pub(crate) task: Task,
    pub(crate) writes: WriteSet,
    /// The snapshot timestamp and read set of a serializable transaction.
    pub(crate) reads: Option<(u64, ReadSet)>,
    /// A prepare, its end and a new epoch are always synced before the reply.
    pub(crate) durability: Durability,
    /// True if the commit may use most of the disk reserve.
    pub(crate) uses_reserve: bool,
    pub(crate) locks: Arc<LockOwner>,
    pub(crate) reply: oneshot::Sender<Result<u64>>,
}

impl Request {
    /// Creates a request without writes or reads.
    pub(crate) fn empty(task: Task, locks: LockOwner, reply: oneshot::Sender<Result<u64>>) -> Request {
        let (writes, locks) = (WriteSet::default(), Arc::new(locks));
        Request { task, writes, reads: None, durability: Durability::Periodic, uses_reserve: false, locks, reply }
    }

    /// Returns the name of the prepared transaction that the request creates or finishes.
    pub(crate) fn name(&self) -> Option<&Arc<str>> {
        match &self.task {
            Task::Prepare(name) | Task::Finish { name, .. } => Some(name),
            Task::Commit | Task::Stage(_) | Task::BeginEpoch => None,
        }
    }

    pub(crate) fn respond(self, result: Result<u64>) {
        let keeps_locks =
            if result.is_ok() { matches!(self.task, Task::Prepare(_)) } else { self.locks.is_protected() };
        if !keeps_locks {
            self.locks.release_all();
        }
        // The receiver is gone if the client has disconnected. The commit remains in effect.
        let _ = self.reply.send(result);
    }
}

/// The requests that are waiting for the committer.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) waiting: VecDeque<Request>,
    pub(crate) closing: bool,
    /// The number of requests so far, without periodic ones.
    pub(crate) submitted: u64,
}

impl Shared {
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
        receiver.await.unwrap_or_else(|_| Err(stopped()))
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
        self.submit(self.no_op(reply));
        receiver.blocking_recv().unwrap_or_else(|_| Err(shutdown()))
    }

    /// Causes a commit round without waiting for it.
    pub(crate) fn request_round(&self) {
        self.submit(self.no_op(oneshot::channel().0));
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

pub(crate) fn shutdown() -> Error {
    Error::new(ErrorKind::AdminShutdown, "the store is closing")
}

//! Requests to the committer (the thread that performs all commits), and the queue in which they wait.
//!
//! Invariants:
//! - Each request gets exactly one reply. Test: `closing_completes_all_waiting_loads`.
//! - The reply is `Ok` only once the request's effects are visible and, unless it is an asynchronous commit, durable.
//!   Checked in `commit::publish`. Test: `killed_processes_lose_no_acknowledged_commit`.
//! - The transaction's locks are released before the reply, except after a successful prepare or the failure of a
//!   protected commit. Tests: `prepared_writes_locks_and_sizes_persist_until_finished`,
//!   `protected_commit_ignores_read_sets_and_keeps_locks_on_failure`.

use super::ingestion::Ingestion;
use super::locks::LockOwner;
use super::prepared::Staged;
use super::reads::ReadSet;
use super::writes::WriteSet;
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::oneshot;

/// The operation that a request performs.
pub(crate) enum Task {
    /// Commits the transaction's writes.
    Commit,
    /// Prepares the transaction under this name, retaining its writes, reads and locks.
    Prepare(Arc<str>),
    /// Validates a serializable transaction that stays open, and protects its reads while the value exists.
    Stage(Arc<Staged>),
    /// Builds the ingestion of a transaction that stays open.
    Build(Arc<Ingestion>),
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
    /// The time since which the committer has [deferred](super::deferred) it because of a tree.
    pub(crate) stalled_since: Option<Instant>,
}

impl Request {
    /// Creates a request without writes or reads.
    pub(crate) fn empty(task: Task, locks: LockOwner, reply: oneshot::Sender<Result<u64>>) -> Request {
        let writes = WriteSet::default();
        let locks = Arc::new(locks);
        Request {
            task,
            writes,
            reads: None,
            durability: Durability::Periodic,
            uses_reserve: false,
            locks,
            reply,
            stalled_since: None,
        }
    }

    /// Returns the name of the prepared transaction that the request creates or finishes.
    pub(crate) fn name(&self) -> Option<&Arc<str>> {
        match &self.task {
            Task::Prepare(name) | Task::Finish { name, .. } => Some(name),
            Task::Commit | Task::Stage(_) | Task::Build(_) | Task::BeginEpoch => None,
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

pub(crate) fn shutdown() -> Error {
    Error::new(ErrorKind::AdminShutdown, "the store is closing")
}

//! The engine-independent state of a branch at an external database: its phase, savepoints and first error.
//!
//! Invariant: a savepoint, or a rollback to one, is queued until [`State::take_savepoint_commands`] returns it for
//! sending. All savepoints are queued again when a new server transaction starts.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, Result, Table, Timestamp};
use atoll_ports::site::BranchOptions;
use std::sync::Arc;

/// The kind of transaction that is open on the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// No transaction is open.
    Idle,
    /// A transaction for the reads of one statement under `ReadCommitted`.
    Reading,
    /// The main transaction, which runs all remaining reads and writes of the branch.
    Writing,
}

#[derive(Clone, Copy)]
struct Savepoint {
    /// True if the savepoint has been sent to the server.
    sent: bool,
    /// True if the branch had written before the savepoint.
    wrote: bool,
}

/// The effect on the server of a rollback to a savepoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SavepointRollback {
    /// The server has nothing to undo.
    LocalOnly,
    /// The server must also roll back to the savepoint.
    AtServer,
}

/// The state of a branch whose transaction runs on a connection of type `L`. `R` is the engine-specific state of its
/// reads.
pub(super) struct State<L, R> {
    pub(super) link: Option<Arc<L>>,
    pub(super) phase: Phase,
    /// True if a new statement has started since the read transaction began.
    pub(super) stale: bool,
    /// Engine-specific state for the branch's reads.
    pub(super) reads: R,
    pub(super) wrote: bool,
    pub(super) locked: bool,
    pub(super) snapshot: Timestamp,
    savepoints: Vec<Savepoint>,
    /// The savepoint that the server must roll back to before any other command.
    pending_rollback: Option<usize>,
    /// The first error. Once it is set, only a rollback is allowed.
    failed: Option<Error>,
    ended: bool,
}

impl<L, R: Default> State<L, R> {
    pub(super) fn new(snapshot: Timestamp) -> Self {
        State {
            link: None,
            phase: Phase::Idle,
            stale: false,
            reads: R::default(),
            wrote: false,
            locked: false,
            snapshot,
            savepoints: vec![],
            pending_rollback: None,
            failed: None,
            ended: false,
        }
    }

    /// Returns an error if the branch has ended or failed.
    pub(super) fn check(&self) -> Result<()> {
        if self.ended {
            return Err(ended());
        }
        // All scans of a statement share the branch, and any of them may be the one whose error reaches the client.
        // Each must therefore report the original error.
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Records an error and returns the one to report. `InFailedTransaction` is replaced by the branch's first error.
    pub(super) fn fail(&mut self, error: Error) -> Error {
        let first = self.failed.get_or_insert_with(|| error.clone());
        if error.kind() == ErrorKind::InFailedTransaction { first.clone() } else { error }
    }

    /// Takes the read transaction's connection. The flag is true if the transaction belongs to an earlier statement.
    pub(super) fn take_read_link(&mut self) -> (Option<Arc<L>>, bool) {
        (self.link.take(), std::mem::take(&mut self.stale))
    }

    /// Sets the connection of the read transaction.
    pub(super) fn set_read_link(&mut self, link: Arc<L>) -> Result<Arc<L>> {
        self.enter_phase(Phase::Reading, link)
    }

    /// Sets the connection of the main transaction, which has just begun, and queues all savepoints for it.
    pub(super) fn set_write_link(&mut self, link: Arc<L>) -> Result<Arc<L>> {
        self.pending_rollback = None;
        self.savepoints.iter_mut().for_each(|savepoint| savepoint.sent = false);
        self.enter_phase(Phase::Writing, link)
    }

    /// Sets the phase and the connection. Fails if the branch was rolled back while waiting for the connection, because
    /// the new server transaction would otherwise stay open.
    fn enter_phase(&mut self, phase: Phase, link: Arc<L>) -> Result<Arc<L>> {
        if self.ended {
            return Err(ended());
        }
        self.phase = phase;
        Ok(self.link.insert(link).clone())
    }

    /// Returns the connection of the main transaction, if that has started.
    pub(super) fn write_link(&self) -> Option<&Arc<L>> {
        self.link.as_ref().filter(|_| self.phase == Phase::Writing)
    }

    pub(super) fn has_locks(&self) -> bool {
        // A locking request holds no locks if the main transaction failed to start.
        self.wrote || self.locked && self.phase == Phase::Writing
    }

    /// Marks the branch as ended and takes its connection.
    pub(super) fn end(&mut self) -> Option<Arc<L>> {
        self.ended = true;
        self.link.take()
    }

    pub(super) fn savepoint(&mut self) -> u64 {
        self.savepoints.push(Savepoint { sent: false, wrote: self.wrote });
        self.savepoints.len() as u64 - 1
    }

    /// Rolls back to a savepoint. Returns `None` if it does not exist.
    pub(super) fn rollback_to(&mut self, savepoint: u64) -> Option<SavepointRollback> {
        let index = usize::try_from(savepoint).ok()?;
        let Savepoint { sent, wrote } = *self.savepoints.get(index)?;
        self.savepoints.truncate(index + 1);
        self.wrote = wrote;
        let failed = self.failed.take().is_some();
        if self.phase == Phase::Writing && sent {
            self.pending_rollback = Some(index);
            return Some(SavepointRollback::AtServer);
        }
        if self.phase != Phase::Writing && failed {
            self.phase = Phase::Idle;
            self.link = None;
        }
        Some(SavepointRollback::LocalOnly)
    }

    /// Takes the pending `ROLLBACK TO SAVEPOINT` command, if any.
    pub(super) fn take_rollback_command(&mut self) -> Option<String> {
        self.pending_rollback.take().map(|index| format!("ROLLBACK TO SAVEPOINT s{index}"))
    }

    /// Takes the pending savepoint commands, which must be sent before the next statement.
    pub(super) fn take_savepoint_commands(&mut self) -> Option<String> {
        let mut commands = Vec::from_iter(self.take_rollback_command());
        for (index, savepoint) in self.savepoints.iter_mut().enumerate().filter(|(_, s)| !s.sent) {
            commands.push(format!("SAVEPOINT s{index}"));
            savepoint.sent = true;
        }
        (!commands.is_empty()).then(|| commands.join("; "))
    }
}

/// Checks that the branch is not read-only.
pub(super) fn check_writable(options: &BranchOptions, table: &Table) -> Result<()> {
    if !options.read_only {
        return Ok(());
    }
    let message = format!("cannot write to \"{}\" in a read-only transaction", table.name);
    Err(Error::new(ErrorKind::ReadOnlyTransaction, message))
}

/// Returns the error for a call on a branch that has ended.
pub(super) fn ended() -> Error {
    Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended")
}

/// Returns the error for a commit that was sent but got no response.
pub(super) fn lost_commit(site: &SiteName) -> Error {
    let message = format!("connection to site \"{}\" was lost during a commit, whose outcome is not known", site.0);
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .hint("Check whether the transaction committed before retrying it.")
        .indeterminate()
}

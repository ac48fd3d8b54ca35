//! What a branch keeps of its transaction at a database, whatever the engine: what that is for, its savepoints, its first failure.
//!
//! Invariant: a savepoint, or the return to one, is among the [`State::outstanding`] commands until the server is told of it; a transaction
//! that begins anew is told of all savepoints again.

use super::name::SiteName;
use atoll_model::{Error, ErrorKind, Result, Table, Timestamp};
use atoll_ports::site::BranchOptions;
use std::sync::Arc;

/// What the transaction at the server is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// There is none.
    Idle,
    /// One statement's reads in `ReadCommitted`.
    Reading,
    /// Everything.
    Writing,
}

#[derive(Clone, Copy)]
struct Savepoint {
    /// The server knows it.
    sent: bool,
    /// Something had been written by then.
    wrote: bool,
}

/// What a return to a savepoint means for the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Return {
    /// It has done nothing since.
    Unnoticed,
    /// It has to return as well.
    AtServer,
}

/// The state of a branch whose transaction is on a link `L`.
pub(super) struct State<L, R> {
    pub(super) link: Option<Arc<L>>,
    pub(super) phase: Phase,
    /// A new statement has begun since the reading transaction.
    pub(super) stale: bool,
    /// What the engine keeps of the branch's reads.
    pub(super) reads: R,
    pub(super) wrote: bool,
    pub(super) locked: bool,
    pub(super) snapshot: Timestamp,
    savepoints: Vec<Savepoint>,
    /// A savepoint that the server has to return to before anything else.
    back_to: Option<usize>,
    /// The first failure, after which only a rollback is possible.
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
            back_to: None,
            failed: None,
            ended: false,
        }
    }

    /// Makes sure that the branch can go on.
    pub(super) fn check(&self) -> Result<()> {
        if self.ended {
            return Err(ended());
        }
        // Several scans of a statement share the branch, and its client hears of any: so each of them says what is wrong.
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Notes a failure, and gives what is to be told: where the server only says that there was one before, that one.
    pub(super) fn fail(&mut self, error: Error) -> Error {
        let first = self.failed.get_or_insert_with(|| error.clone());
        if error.kind() == ErrorKind::InFailedTransaction { first.clone() } else { error }
    }

    /// Takes the reading transaction out, and tells whether it is an earlier statement's.
    pub(super) fn take_reading(&mut self) -> (Option<Arc<L>>, bool) {
        (self.link.take(), std::mem::take(&mut self.stale))
    }

    /// This is the reading transaction.
    pub(super) fn read_in(&mut self, link: Arc<L>) -> Result<Arc<L>> {
        self.go_on_in(Phase::Reading, link)
    }

    /// This is the transaction for everything, which has just begun.
    pub(super) fn write_in(&mut self, link: Arc<L>) -> Result<Arc<L>> {
        self.back_to = None;
        self.savepoints.iter_mut().for_each(|savepoint| savepoint.sent = false);
        self.go_on_in(Phase::Writing, link)
    }

    /// The branch may have been rolled back while the connection was waited for. Nobody would end this transaction then.
    fn go_on_in(&mut self, phase: Phase, link: Arc<L>) -> Result<Arc<L>> {
        if self.ended {
            return Err(ended());
        }
        self.phase = phase;
        Ok(self.link.insert(link).clone())
    }

    /// The transaction for everything, once there is one.
    pub(super) fn writing(&self) -> Option<&Arc<L>> {
        self.link.as_ref().filter(|_| self.phase == Phase::Writing)
    }

    pub(super) fn has_locks(&self) -> bool {
        // What failed to begin a transaction that locks has locked nothing.
        self.wrote || self.locked && self.phase == Phase::Writing
    }

    /// Ends the branch, and takes its transaction out.
    pub(super) fn end(&mut self) -> Option<Arc<L>> {
        self.ended = true;
        self.link.take()
    }

    pub(super) fn savepoint(&mut self) -> u64 {
        self.savepoints.push(Savepoint { sent: false, wrote: self.wrote });
        self.savepoints.len() as u64 - 1
    }

    /// Returns to a savepoint, if there is such a one.
    pub(super) fn rollback_to(&mut self, savepoint: u64) -> Option<Return> {
        let at = usize::try_from(savepoint).ok()?;
        let Savepoint { sent, wrote } = *self.savepoints.get(at)?;
        self.savepoints.truncate(at + 1);
        self.wrote = wrote;
        let failed = self.failed.take().is_some();
        if self.phase == Phase::Writing && sent {
            self.back_to = Some(at);
            return Some(Return::AtServer);
        }
        if self.phase != Phase::Writing && failed {
            self.phase = Phase::Idle;
            self.link = None;
        }
        Some(Return::Unnoticed)
    }

    /// The return to a savepoint that the server has yet to make.
    pub(super) fn returning(&mut self) -> Option<String> {
        self.back_to.take().map(|at| format!("ROLLBACK TO SAVEPOINT s{at}"))
    }

    /// What the server has to be told of savepoints first, if anything.
    pub(super) fn outstanding(&mut self) -> Option<String> {
        let mut commands = Vec::from_iter(self.returning());
        for (at, savepoint) in self.savepoints.iter_mut().enumerate().filter(|(_, s)| !s.sent) {
            commands.push(format!("SAVEPOINT s{at}"));
            savepoint.sent = true;
        }
        (!commands.is_empty()).then(|| commands.join("; "))
    }
}

/// Makes sure that a branch may write.
pub(super) fn may_write(options: &BranchOptions, table: &Table) -> Result<()> {
    if !options.read_only {
        return Ok(());
    }
    let message = format!("cannot write to \"{}\" in a read-only transaction", table.name);
    Err(Error::new(ErrorKind::ReadOnlyTransaction, message))
}

/// A call has come after the end.
pub(super) fn ended() -> Error {
    Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended")
}

/// A commit was sent, and no answer came.
pub(super) fn lost_commit(site: &SiteName) -> Error {
    let message = format!("site \"{}\" was lost during a commit, whose outcome is not known", site.0);
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .hint("Look at the data before trying again.")
        .indeterminate()
}

//! What a session tells a transaction about itself and about its next statement.

use crate::branch_options::BranchOptions;
use crate::leaderless::SessionClock;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// What the only statement of a transaction does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnlyStatement {
    /// It neither writes nor locks.
    Read,
    /// It writes, and the client has already asked for the commit. Its timestamp may precede the end of the statement.
    Write,
}

/// How old the snapshot of a reader may be.
#[derive(Clone, Copy, Debug)]
pub struct Staleness {
    /// The longest time since the snapshot was requested.
    pub max_age: Duration,
    /// The end of the session's last commit, which the snapshot must contain.
    pub after: Option<Instant>,
}

/// The options of a transaction.
pub trait TransactionSettings: Send + Sync {
    /// Returns the options with which the transaction began, and its current lock timeout.
    fn options(&self) -> BranchOptions;

    /// Changes the timeout of later lock waits. A rollback to a savepoint does not undo this.
    fn set_lock_timeout(&self, timeout: Duration);

    /// Makes a transaction that began as read-write reject further writes, or accept them again. A rollback to a
    /// savepoint does not undo this.
    fn set_read_only(&self, is_read_only: bool);

    /// Declares that the next statement is the transaction's only one.
    fn set_only_statement(&self, statement: OnlyStatement);

    /// Lets the next statement use a recent snapshot instead of a new one, or with `None` ends that. The statement must
    /// neither write nor lock. Above `ReadCommitted`, only a read-only transaction without a snapshot is affected.
    fn set_staleness(&self, staleness: Option<Staleness>);

    /// Declares that the transaction with this ID, on the same node, waits for this one to end. Deadlock detection and
    /// the views of locks then attribute the locks and waits of both to `principal`.
    fn work_for(&self, principal: u64);

    /// Names the session's roles for the archived change log. A call after the first write has no effect.
    fn set_author(&self, role: &Arc<str>, session_role: &Arc<str>);

    /// Attaches the transaction to a session's clock, which tracks the leaderless writes that the session has observed.
    /// Also sets the request ID for subsequent writes to leaderless tables.
    fn attach_session(&self, session: &Arc<SessionClock>, request: Option<&str>);
}

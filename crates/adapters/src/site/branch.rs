//! The engine-independent state of a branch at an external database: its phase, savepoints and first error.
//!
//! Invariant: a savepoint, or a rollback to one, is queued until [`State::take_savepoint_commands`] returns it for
//! sending. All savepoints are queued again when a new transaction starts on the database server.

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
    is_sent: bool,
    /// True if the branch had written before the savepoint.
    had_writes: bool,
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
    pub(super) connection: Option<Arc<L>>,
    pub(super) phase: Phase,
    /// True if a new statement has started since the read transaction began.
    pub(super) is_read_stale: bool,
    /// Engine-specific state for the branch's reads.
    pub(super) reads: R,
    pub(super) has_writes: bool,
    pub(super) has_requested_locks: bool,
    pub(super) snapshot: Timestamp,
    savepoints: Vec<Savepoint>,
    /// The savepoint that the server must roll back to before any other command.
    pending_rollback: Option<usize>,
    /// The savepoint that the server must release after that.
    pending_release: Option<usize>,
    /// The first error. Once it is set, only a rollback is allowed.
    first_error: Option<Error>,
    is_ended: bool,
}

impl<L, R: Default> State<L, R> {
    pub(super) fn new(snapshot: Timestamp) -> Self {
        State {
            connection: None,
            phase: Phase::Idle,
            is_read_stale: false,
            reads: R::default(),
            has_writes: false,
            has_requested_locks: false,
            snapshot,
            savepoints: vec![],
            pending_rollback: None,
            pending_release: None,
            first_error: None,
            is_ended: false,
        }
    }

    /// Returns an error if the branch has ended or failed.
    pub(super) fn check(&self) -> Result<()> {
        if self.is_ended {
            return Err(Error::transaction_ended());
        }
        // All scans of a statement share the branch, and any of them may be the one whose error reaches the client.
        // Each must therefore report the original error.
        self.first_error.clone().map_or(Ok(()), Err)
    }

    /// Records an error and returns the one to report. `InFailedTransaction` is replaced by the branch's first error.
    pub(super) fn fail(&mut self, error: Error) -> Error {
        let first = self.first_error.get_or_insert_with(|| error.clone());
        if error.kind() == ErrorKind::InFailedTransaction { first.clone() } else { error }
    }

    /// Takes the read transaction's connection. The flag is true if the transaction belongs to an earlier statement.
    pub(super) fn take_read_connection(&mut self) -> (Option<Arc<L>>, bool) {
        (self.connection.take(), std::mem::take(&mut self.is_read_stale))
    }

    /// Sets the connection of the read transaction.
    pub(super) fn set_read_connection(&mut self, connection: Arc<L>) -> Result<Arc<L>> {
        self.enter_phase(Phase::Reading, connection)
    }

    /// Sets the connection of the main transaction, which has just begun, and queues all savepoints for it.
    pub(super) fn set_write_connection(&mut self, connection: Arc<L>) -> Result<Arc<L>> {
        (self.pending_rollback, self.pending_release) = (None, None);
        self.savepoints.iter_mut().for_each(|savepoint| savepoint.is_sent = false);
        self.enter_phase(Phase::Writing, connection)
    }

    /// Sets the phase and the connection. Fails if the branch was rolled back while waiting for the connection, because
    /// the new server transaction would otherwise stay open.
    fn enter_phase(&mut self, phase: Phase, connection: Arc<L>) -> Result<Arc<L>> {
        if self.is_ended {
            return Err(Error::transaction_ended());
        }
        self.phase = phase;
        Ok(self.connection.insert(connection).clone())
    }

    /// Returns the connection of the main transaction, if that has started.
    pub(super) fn write_connection(&self) -> Option<&Arc<L>> {
        self.connection.as_ref().filter(|_| self.phase == Phase::Writing)
    }

    pub(super) fn has_locks(&self) -> bool {
        // A locking request holds no locks if the main transaction failed to start.
        self.has_writes || self.has_requested_locks && self.phase == Phase::Writing
    }

    /// Marks the branch as ended and takes its connection.
    pub(super) fn end(&mut self) -> Option<Arc<L>> {
        self.is_ended = true;
        self.connection.take()
    }

    pub(super) fn savepoint(&mut self) -> u64 {
        self.savepoints.push(Savepoint { is_sent: false, had_writes: self.has_writes });
        self.savepoints.len() as u64 - 1
    }

    /// Rolls back to a savepoint. Returns `None` if it does not exist.
    pub(super) fn rollback_to(&mut self, savepoint: u64) -> Option<SavepointRollback> {
        let index = usize::try_from(savepoint).ok()?;
        let Savepoint { is_sent, had_writes } = *self.savepoints.get(index)?;
        self.savepoints.truncate(index + 1);
        self.has_writes = had_writes;
        let had_failed = self.first_error.take().is_some();
        if self.phase == Phase::Writing && is_sent {
            (self.pending_rollback, self.pending_release) = (Some(index), None);
            return Some(SavepointRollback::AtServer);
        }
        if self.phase != Phase::Writing && had_failed {
            self.phase = Phase::Idle;
            self.connection = None;
        }
        Some(SavepointRollback::LocalOnly)
    }

    /// Forgets a savepoint and all later ones.
    pub(super) fn release(&mut self, savepoint: u64) {
        let Ok(index) = usize::try_from(savepoint) else { return };
        if self.phase == Phase::Writing && self.savepoints.get(index).is_some_and(|savepoint| savepoint.is_sent) {
            self.pending_release = Some(index);
        }
        self.savepoints.truncate(index);
    }

    /// Takes the pending `ROLLBACK TO SAVEPOINT` command, if any.
    pub(super) fn take_rollback_command(&mut self) -> Option<String> {
        self.pending_rollback.take().map(|index| format!("ROLLBACK TO SAVEPOINT s{index}"))
    }

    /// Takes the pending savepoint commands, which must be sent before the next statement.
    pub(super) fn take_savepoint_commands(&mut self) -> Option<String> {
        let mut commands = Vec::from_iter(self.take_rollback_command());
        commands.extend(self.pending_release.take().map(|index| format!("RELEASE SAVEPOINT s{index}")));
        for (index, savepoint) in self.savepoints.iter_mut().enumerate().filter(|(_, s)| !s.is_sent) {
            commands.push(format!("SAVEPOINT s{index}"));
            savepoint.is_sent = true;
        }
        (!commands.is_empty()).then(|| commands.join("; "))
    }
}

/// Defines the methods of `Branch` that are the same for every engine. They use the branch's [`State`], or call the
/// engine's modules, which must be in scope. `#[dyn_async]` does not see into a macro, so the futures are boxed here.
macro_rules! common_branch_methods {
    () => {
        fn snapshot(&self) -> Timestamp {
            self.0.state.lock().snapshot
        }

        fn get<'a>(&'a self, replica: &'a Replica, key: &'a [Value]) -> BoxFuture<'a, Result<Option<Row>>> {
            Box::pin(async move { scan::get(&self.0, &*self.0.site.layout(replica)?, key).await })
        }

        fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream> {
            scan::scan(self.0.clone(), self.0.site.layout(replica)?, request)
        }

        fn lock<'a>(
            &'a self,
            replica: &'a Replica,
            keys: &'a [Vec<Value>],
            mode: LockMode,
            wait: LockWait,
        ) -> BoxFuture<'a, Result<Vec<LockedRow>>> {
            Box::pin(async move { lock::lock(&self.0, &*self.0.site.layout(replica)?, keys, mode, wait).await })
        }

        fn find_unique<'a>(
            &'a self,
            replica: &'a Replica,
            index: Option<IndexId>,
            values: &'a [Value],
            mode: LockMode,
        ) -> BoxFuture<'a, Result<Option<Row>>> {
            Box::pin(
                async move { lock::find_unique(&self.0, &*self.0.site.layout(replica)?, index, values, mode).await },
            )
        }

        fn apply<'a>(&'a self, replica: &'a Replica, changes: Vec<RowChange>) -> BoxFuture<'a, Result<()>> {
            Box::pin(async move { write::apply(&self.0, &*self.0.site.layout(replica)?, changes).await })
        }

        fn build_index<'a>(&'a self, replica: &'a Replica, index: IndexId) -> BoxFuture<'a, Result<()>> {
            Box::pin(async move { define::build_index(&self.0, &*self.0.site.layout(replica)?, index).await })
        }

        fn define<'a>(&'a self, replica: &'a Replica, before: Option<&'a Table>) -> BoxFuture<'a, Result<()>> {
            Box::pin(async move { define::define(&self.0, &*self.0.site.layout(replica)?, before).await })
        }

        fn drift<'a>(&'a self, replica: &'a Replica) -> BoxFuture<'a, Result<Vec<Drift>>> {
            Box::pin(async move { adopt::drift(&self.0, &*self.0.site.layout(replica)?).await })
        }

        fn blocked_by(&self) -> Vec<u64> {
            vec![]
        }

        fn savepoint(&self) -> u64 {
            self.0.state.lock().savepoint()
        }

        fn release(&self, savepoint: u64) {
            self.0.state.lock().release(savepoint);
        }

        fn has_writes(&self) -> bool {
            self.0.state.lock().has_writes
        }

        fn has_locks(&self) -> bool {
            self.0.state.lock().has_locks()
        }

        fn rollback(&self) {
            self.0.end();
        }

        fn meta(&self) -> Option<&dyn Meta> {
            None
        }

        fn embedded_reads(&self) -> Option<&dyn EmbeddedReads> {
            None
        }

        fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites> {
            None
        }

        fn index_steps(&self) -> Option<&dyn atoll_ports::site::IndexSteps> {
            None
        }

        fn external_tables(&self) -> Option<&dyn ExternalTables> {
            Some(self)
        }

        fn query_pushdown(&self) -> Option<&dyn QueryPushdown> {
            Some(self)
        }

        fn shipping(&self) -> Option<&dyn Shipping> {
            None
        }

        fn large_commits(&self) -> Option<&dyn LargeCommits> {
            None
        }

        fn voting(&self) -> Option<&dyn Voting> {
            None
        }
    };
}
pub(super) use common_branch_methods;

/// Defines the methods of `ExternalTables`, in the same way.
macro_rules! external_table_methods {
    () => {
        fn misplaced<'a>(&'a self, replica: &'a Replica) -> BoxFuture<'a, Result<PlacementCheck>> {
            Box::pin(async move { adopt::misplaced(&self.0, &*self.0.site.layout(replica)?).await })
        }

        fn native_digest<'a>(
            &'a self,
            replica: &'a Replica,
            range: &'a KeyRange,
        ) -> BoxFuture<'a, Result<Option<Digest>>> {
            Box::pin(async move { digest::range_digest(&self.0, &*self.0.site.layout(replica)?, range).await })
        }

        fn clear<'a>(&'a self, replica: &'a Replica) -> BoxFuture<'a, Result<()>> {
            Box::pin(async move { adopt::clear(&self.0, &*self.0.site.layout(replica)?).await })
        }
    };
}
pub(super) use external_table_methods;

/// Checks that the branch is not read-only.
pub(super) fn check_writable(options: &BranchOptions, table: &Table) -> Result<()> {
    if !options.read_only {
        return Ok(());
    }
    let message = format!("cannot write to \"{}\" in a read-only transaction", table.name);
    Err(Error::new(ErrorKind::ReadOnlyTransaction, message))
}

/// Returns the error for a commit that was sent but got no response.
pub(super) fn commit_outcome_unknown(site: &SiteName) -> Error {
    let message = format!("connection to site \"{}\" was lost during a commit, whose outcome is not known", site.0);
    Error::new(ErrorKind::StatementCompletionUnknown, message)
        .hint("Check whether the transaction committed before retrying it.")
        .indeterminate()
}

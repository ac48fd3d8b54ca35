//! A transaction's branch at a PostgreSQL site.
//!
//! `RepeatableRead` and `Serializable` run as one server transaction at that level.
//!
//! `ReadCommitted` starts as a *read* transaction at REPEATABLE READ that each statement renews. One Atoll statement
//! can be several server statements, and this gives them all the same snapshot. At the first lock or write, the branch
//! switches permanently to a *write* transaction at READ COMMITTED, in which each server statement has its own
//! snapshot. The snapshot of the Atoll statement's first read is then recorded ([`Snapshot`]) to detect rows that have
//! changed since.
//!
//! Invariants: a read transaction never locks or writes, so it can be abandoned at any time or left to unfinished
//! scans. A savepoint reaches the server no later than the next statement, so a rollback to it is always possible.

use super::connection::SiteConnection;
use super::error::with_user_names;
use super::last_write::LastWriteCache;
use super::layout::Layout;
use super::shared::SharedSite;
use super::snapshot::Snapshot;
use super::values::Raw;
use super::{types, values};
use crate::site::branch::{Phase, State, check_writable};
use crate::site::locks::ValueLocks;
use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Table, Value, effort};
use atoll_ports::site::{BranchOptions, Isolation, LockTimeout};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::Column;

/// The maximum size of [`EndedTransactions`]. Older entries are cleared when it is exceeded.
const MAX_ENDED_TRANSACTIONS: usize = 10_000;

/// Other transactions that are known to have ended, because this one could lock rows that they wrote. Any later
/// snapshot includes their rows. Without this, a statement could restart indefinitely because of
/// `Visibility::Uncertain`.
#[derive(Default)]
pub(super) struct EndedTransactions {
    pub(super) earlier_statements: HashSet<u64>,
    /// The transactions that the current statement found to have ended. They may have committed after its snapshot, so
    /// only later statements may treat their rows as visible.
    pub(super) current_statement: HashSet<u64>,
}

impl EndedTransactions {
    /// Starts a new statement, whose snapshot will include all transactions recorded so far.
    pub(super) fn begin_statement(&mut self) {
        if self.earlier_statements.len() + self.current_statement.len() > MAX_ENDED_TRANSACTIONS {
            self.earlier_statements.clear();
        }
        self.earlier_statements.extend(self.current_statement.drain());
    }
}

/// What is known about the snapshot that the current statement's reads used.
#[derive(Clone, Default, Debug)]
pub(super) enum ReadSnapshot {
    /// The statement has read nothing.
    #[default]
    NotRead,
    /// The statement has started reading, and its snapshot is being fetched.
    Unknown,
    /// The oldest snapshot in which the statement may have read.
    Oldest(Snapshot),
}

/// The PostgreSQL-specific state of a branch's reads.
#[derive(Default)]
pub(super) struct ReadState {
    pub(super) read_snapshot: ReadSnapshot,
    /// The number of rollbacks to a savepoint so far. Each closes the cursors that were opened after its savepoint.
    pub(super) savepoint_rollbacks: u64,
}

/// The state of a branch, shared with its scans.
pub(super) struct BranchInner {
    pub(super) site: Arc<SharedSite>,
    pub(super) options: BranchOptions,
    pub(super) lock_timeout: LockTimeout,
    /// The last change of the lock timeout that was sent, and the number of savepoint rollbacks before it.
    pub(super) sent_lock_timeout: Mutex<Option<(Duration, u64)>>,
    pub(super) state: Mutex<State<SiteConnection, ReadState>>,
    /// Held while a server transaction is started or ended, so that the branch has only one.
    pub(super) transaction_lock: tokio::sync::Mutex<()>,
    /// The value locks held.
    pub(super) value_locks: ValueLocks<i64>,
    pub(super) ended_transactions: Mutex<EndedTransactions>,
    pub(super) last_write: LastWriteCache,
}

impl BranchInner {
    /// Returns the transaction in which to read. Records the snapshot if the statement may need it to detect changes.
    pub(super) async fn transaction_for_read(&self) -> Result<Arc<SiteConnection>> {
        let conn = self.transaction_for_untracked_read().await?;
        self.record_failure(conn.flush_deferred().await)?;
        {
            let mut state = self.state.lock();
            let needs_snapshot = self.options.isolation == Isolation::ReadCommitted
                && state.phase == Phase::Writing
                && matches!(state.reads.read_snapshot, ReadSnapshot::NotRead);
            if !needs_snapshot {
                return Ok(conn);
            }
            state.reads.read_snapshot = ReadSnapshot::Unknown;
        }
        self.record_snapshot(&conn).await?;
        Ok(conn)
    }

    /// Like [`BranchInner::transaction_for_read`], for rows that the statement will not lock, so that the snapshot need
    /// not be recorded.
    pub(super) async fn transaction_for_untracked_read(&self) -> Result<Arc<SiteConnection>> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        let phase = self.state.lock().phase;
        if self.options.isolation != Isolation::ReadCommitted || phase == Phase::Writing {
            self.main_transaction().await
        } else {
            self.read_transaction().await
        }
    }

    /// Returns the transaction in which to lock and write.
    pub(super) async fn transaction_for_write(&self) -> Result<Arc<SiteConnection>> {
        let _guard = self.transaction_lock.lock().await;
        self.state.lock().check()?;
        self.state.lock().has_requested_locks = true;
        self.main_transaction().await
    }

    async fn read_transaction(&self) -> Result<Arc<SiteConnection>> {
        let begin = self.begin_command(" ISOLATION LEVEL REPEATABLE READ READ ONLY");
        let (conn, is_stale) = self.state.lock().take_read_connection();
        let conn = match conn {
            Some(conn) if !is_stale => conn,
            // Reuse the connection only if no scan of an earlier statement still needs its snapshot.
            Some(conn) if Arc::strong_count(&conn) == 1 && !conn.is_closed() => {
                conn.send_begin(&format!("COMMIT; {begin}"));
                conn
            }
            _ => Arc::new(SiteConnection::begin(&self.site.pool, &begin).await?),
        };
        self.state.lock().set_read_connection(conn)
    }

    async fn main_transaction(&self) -> Result<Arc<SiteConnection>> {
        let (conn, phase) = {
            let state = self.state.lock();
            (state.connection.clone(), state.phase)
        };
        let conn = match (phase, conn) {
            (Phase::Writing, Some(conn)) => conn,
            (_, read_conn) => {
                let conn = self.begin_main_transaction(read_conn).await?;
                self.state.lock().set_write_connection(conn)?
            }
        };
        self.record_failure(self.send_savepoints(&conn).await)?;
        self.send_lock_timeout(&conn);
        Ok(conn)
    }

    /// Sends a changed lock timeout, and again after a rollback to a savepoint, which may have undone it.
    fn send_lock_timeout(&self, conn: &SiteConnection) {
        let current = (self.lock_timeout.get(), self.savepoint_rollbacks());
        let mut sent = self.sent_lock_timeout.lock();
        if sent.map_or(current.0 != self.options.lock_timeout, |sent| sent != current) {
            conn.send(&lock_timeout_command(current.0));
            *sent = Some(current);
        }
    }

    /// Sends the pending savepoint commands, which must precede the next statement.
    async fn send_savepoints(&self, conn: &SiteConnection) -> Result<()> {
        let commands = self.state.lock().take_savepoint_commands();
        if let Some(commands) = commands {
            // A deferred insert was issued before these savepoints, so it must be sent first.
            conn.flush_deferred().await?;
            conn.send(&commands);
        }
        Ok(())
    }

    async fn begin_main_transaction(&self, read_conn: Option<Arc<SiteConnection>>) -> Result<Arc<SiteConnection>> {
        let level = match self.options.isolation {
            // READ COMMITTED is the default on Atoll's connections.
            Isolation::ReadCommitted => "",
            Isolation::RepeatableRead => " ISOLATION LEVEL REPEATABLE READ",
            Isolation::Serializable => " ISOLATION LEVEL SERIALIZABLE",
        };
        let level = if self.options.read_only { format!("{level} READ ONLY") } else { level.to_owned() };
        let begin = self.begin_command(&level);
        if let Some(read_conn) = read_conn {
            if !self.state.lock().is_read_stale {
                self.record_snapshot(&read_conn).await?;
            }
            self.state.lock().connection = None;
            // Reuse the connection only if no scan of this statement still needs it.
            if Arc::strong_count(&read_conn) == 1 {
                read_conn.send_begin(&format!("COMMIT; {begin}"));
                return Ok(read_conn);
            }
        }
        Ok(Arc::new(SiteConnection::begin(&self.site.pool, &begin).await?))
    }

    fn begin_command(&self, level: &str) -> String {
        let mut begin = format!("BEGIN{level}");
        let timeout = self.options.lock_timeout;
        // Connections start with the default lock timeout.
        if timeout != BranchOptions::LOCK_TIMEOUT {
            // Writing to a String cannot fail.
            let _ = write!(begin, "; {}", lock_timeout_command(timeout));
        }
        if !self.options.synchronous_commit {
            begin.push_str("; SET LOCAL synchronous_commit = off");
        }
        begin
    }

    /// Fetches and records the snapshot of the statement's reads.
    pub(super) async fn record_snapshot(&self, conn: &SiteConnection) -> Result<()> {
        let snapshot = self.snapshot_of(conn).await?;
        self.state.lock().reads.read_snapshot = ReadSnapshot::Oldest(snapshot);
        Ok(())
    }

    /// Returns the snapshot that the connection's transaction is using, or that its next statement would take.
    pub(super) async fn snapshot_of(&self, conn: &SiteConnection) -> Result<Snapshot> {
        let rows = self.record_failure(conn.query("SELECT pg_current_snapshot()::text", &[]).await)?;
        let text: String = rows.first().and_then(|row| row.try_get(0).ok()).unwrap_or_default();
        let invalid = || Error::internal(format!("site \"{}\" returned invalid snapshot {text:?}", self.site.name.0));
        Snapshot::parse(&text).ok_or_else(invalid)
    }

    /// Returns the number of savepoint rollbacks so far. Pass it to [`BranchInner::close_cursor`] for a cursor that is
    /// opened now.
    pub(super) fn savepoint_rollbacks(&self) -> u64 {
        self.state.lock().reads.savepoint_rollbacks
    }

    /// Closes a cursor if it certainly still exists. Closing a missing cursor would abort the transaction.
    pub(super) fn close_cursor(&self, conn: &SiteConnection, name: &str, savepoint_rollbacks: u64) {
        let state = self.state.lock();
        // Holding the lock prevents a rollback to a savepoint between the check and the command.
        if state.reads.savepoint_rollbacks == savepoint_rollbacks && state.check().is_ok() {
            conn.send(&format!("CLOSE {name}"));
        }
    }

    pub(super) fn read_snapshot(&self) -> ReadSnapshot {
        self.state.lock().reads.read_snapshot.clone()
    }

    /// Records a failure, after which only a rollback is allowed. `InFailedTransaction` is replaced by the branch's
    /// first error.
    pub(super) fn record_failure<T>(&self, outcome: Result<T>) -> Result<T> {
        outcome.map_err(|error| self.state.lock().fail(error))
    }

    /// Like [`BranchInner::record_failure`], but also replaces the site's constraint names with the user's.
    pub(super) fn record_table_failure<T>(&self, layout: &Layout, outcome: Result<T>) -> Result<T> {
        self.record_failure(outcome.map_err(|e| with_user_names(e, &layout.table, |name| layout.constraint_name(name))))
    }

    /// Checks that writing is allowed, and marks the branch as having written.
    pub(super) fn prepare_write(&self, table: &Table) -> Result<()> {
        check_writable(&self.options, table)?;
        self.state.lock().has_writes = true;
        self.last_write.clear();
        Ok(())
    }

    /// Rolls back the transaction unless it has already ended.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        let conn = state.end();
        let has_locks = state.has_locks();
        drop(state);
        if let Some(conn) = conn {
            self.track_rollback(&conn, has_locks);
            conn.rollback();
        }
    }

    /// Tracks the upcoming rollback if the transaction holds locks.
    fn track_rollback(&self, conn: &SiteConnection, has_locks: bool) {
        if has_locks {
            conn.track_rollback(&self.site.rollbacks);
        }
    }

    /// Ends the branch and returns its transaction for committing or preparing. Returns `None` if there is nothing to
    /// commit. If `even_without_writes` is true, a write transaction is returned even if it has written nothing.
    pub(super) async fn take_for_commit(&self, even_without_writes: bool) -> Result<Option<Arc<SiteConnection>>> {
        let _guard = self.transaction_lock.lock().await;
        let mut state = self.state.lock();
        let outcome = state.check();
        let conn = state.end();
        if let Err(error) = outcome {
            if let Some(conn) = conn {
                self.track_rollback(&conn, state.has_locks());
                conn.rollback();
            }
            return Err(error);
        }
        let Some(conn) = conn else { return Ok(None) };
        if state.phase != Phase::Writing || !(even_without_writes || state.has_writes) {
            // Nothing was written, so a rollback suffices to release the snapshot and locks.
            self.track_rollback(&conn, state.has_locks());
            return Ok(None);
        }
        drop(state);
        Ok(Some(conn))
    }

    /// Ends the transaction with the given command.
    pub(super) async fn end_with(&self, conn: &SiteConnection, command: &str) -> Result<()> {
        // Unsent savepoints no longer matter, but an unsent rollback to a savepoint must be sent. `rollback_to` has
        // already discarded any insert that was deferred before that rollback.
        let rollback_command = self.state.lock().take_rollback_command();
        if let Some(rollback_command) = rollback_command {
            conn.send(&rollback_command);
        }
        // In a failed transaction, COMMIT would roll back and report success. The empty SELECT raises an error instead.
        let check = if conn.may_have_failed() { "SELECT; " } else { "" };
        let outcome = conn.execute(&format!("{check}{command}")).await;
        match &outcome {
            Ok(()) => conn.mark_ended(),
            Err(_) => conn.rollback(),
        }
        outcome
    }
}

fn lock_timeout_command(timeout: Duration) -> String {
    // Zero means no limit, both in Atoll and on the server. A nonzero timeout must not round down to zero.
    let millis = if timeout.is_zero() { 0 } else { timeout.as_millis().clamp(1, 2_147_483_647) };
    format!("SET LOCAL lock_timeout = {millis}")
}

/// Decodes a complete table row that starts at result column `first`.
pub(super) fn decode_row(layout: &Layout, row: &tokio_postgres::Row, first: usize) -> Result<Row> {
    effort::add_rows_read(1);
    decode_columns(layout, row, first, 0..layout.table.columns.len())
}

/// Decodes the table columns at `positions`, which start at result column `first`. The other columns are NULL.
pub(super) fn decode_columns(
    layout: &Layout,
    row: &tokio_postgres::Row,
    first: usize,
    positions: impl Iterator<Item = usize> + Clone,
) -> Result<Row> {
    let columns = &layout.table.columns;
    let expected = positions.clone().map(|position| (columns[position].name.as_str(), &columns[position].ty));
    check_types(&layout.table.name, expected, &row.columns()[first..])?;
    let mut values = vec![Value::Null; columns.len()];
    for (n, position) in positions.enumerate() {
        match row.try_get::<_, Raw<'_>>(first + n) {
            Ok(Raw(Some(bytes))) => values[position] = values::decode(&columns[position].ty, bytes)?,
            Ok(Raw(None)) => {}
            Err(error) => return Err(Error::internal(format!("could not decode row from site: {error}"))),
        }
    }
    Ok(values)
}

/// Checks that the result columns have the types in the table's definition.
pub(super) fn check_types<'a>(
    table: &str,
    expected: impl Iterator<Item = (&'a str, &'a SqlType)>,
    columns: &[Column],
) -> Result<()> {
    for ((name, ty), column) in expected.zip(columns) {
        let oid = column.type_().oid();
        let is_compatible_type = oid == ty.pg_oid()
            || types::from_site_type(oid, -1).is_some_and(|site_type| types::is_compatible(&site_type, ty));
        if !is_compatible_type {
            return Err(Error::new(
                ErrorKind::DatatypeMismatch,
                format!(
                    "column \"{name}\" of table \"{table}\" is of type {ty}, but of type {} at the site",
                    column.type_().name()
                ),
            )
            .hint("The table may have been altered directly at the site.")
            .table(table));
        }
    }
    Ok(())
}

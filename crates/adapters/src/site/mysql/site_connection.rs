//! A connection to a site and the transaction that is open on it.
//!
//! Invariants:
//!
//! * A connection returns to its pool only if it has no open transaction.
//! * If a statement is abandoned before its response arrives, the connection is killed on the server and closed. This
//!   ends the statement and releases its locks. The connection is not used in the meantime, because the driver would
//!   mistake the rest of that response for the next one.
//! * A connection with a prepared transaction is closed, not reused.
//! * Deferred commands run before the next statement. If one fails, that statement and all later ones fail, so nothing
//!   ever runs outside the intended transaction.

use super::connection::{Flavor, Lease, PacketLimit, Pool, ServerRun};
use super::error::number;
use super::values::{Params, column_u64};
use crate::site::name::SiteName;
use crate::site::rollbacks::{PendingRollbacks, RollbackGuard};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::task::TaskScope;
use atoll_ports::work;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Row};
use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The timeout for killing an abandoned statement.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a rollback, after which the connection is closed instead.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);

/// How long and how often `information_schema` is read again while DDL hides a table from it.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(30);
const SCHEMA_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The kind of transaction on a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum TransactionKind {
    /// No transaction: each statement commits by itself.
    Autocommit,
    /// A read-only transaction.
    ReadOnly,
    /// An XA transaction with this XID, which can be prepared.
    Xa(String),
}

/// Receives the rows of a result as they arrive.
pub(super) trait RowSink: Send {
    /// Processes one row.
    fn push_row(&mut self, row: Row) -> Result<()>;

    /// Waits until there is room for another row, but only briefly if other statements are waiting for the connection.
    /// Returns false if no more rows are wanted.
    fn wait_for_room(&mut self, queue: &WaitQueue) -> impl Future<Output = bool> + Send;

    /// Completes when no more rows are wanted.
    fn abandoned(&self) -> impl Future<Output = ()> + Send;
}

/// Counts the statements that are waiting for the connection.
#[derive(Default)]
pub(super) struct WaitQueue {
    length: AtomicUsize,
    waiter_added: Notify,
}

impl WaitQueue {
    /// Returns true if any statement is waiting.
    pub(super) fn has_waiters(&self) -> bool {
        self.length.load(Ordering::Acquire) > 0
    }

    /// Completes when another statement starts waiting.
    pub(super) async fn waiter_added(&self) {
        self.waiter_added.notified().await;
    }
}

/// Counts one waiting statement until it is dropped.
struct WaitGuard<'a>(&'a WaitQueue);

impl<'a> WaitGuard<'a> {
    fn new(queue: &'a WaitQueue) -> Self {
        queue.length.fetch_add(1, Ordering::Release);
        queue.waiter_added.notify_one();
        WaitGuard(queue)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.length.fetch_sub(1, Ordering::Release);
    }
}

/// A connection and the transaction that is open on it.
pub(super) struct SiteConnection {
    lease: tokio::sync::Mutex<Option<Lease>>,
    queue: WaitQueue,
    site: SiteName,
    /// The pool of control connections, used to kill this connection.
    control_pool: Arc<Pool>,
    pub(super) kind: TransactionKind,
    pub(super) flavor: Flavor,
    pub(super) id: u32,
    server_run: ServerRun,
    rollback_on_timeout: bool,
    /// The maximum size of a statement in bytes, including its parameters.
    pub(super) max_packet: usize,
    pub(super) packet_limit: PacketLimit,
    /// Deferred commands, which run before the next statement.
    deferred_commands: Mutex<String>,
    /// The error that made the connection unusable.
    poison_error: Mutex<Option<Error>>,
    /// True if a transaction is open.
    is_open: AtomicBool,
    /// True if the transaction is prepared. It must then not be rolled back, and it survives a disconnect.
    is_prepared: AtomicBool,
    /// The number of statements awaiting a response.
    in_flight: AtomicUsize,
    /// True if a statement was abandoned before its response arrived.
    is_abandoned: AtomicBool,
    /// Held until the server has completed the rollback.
    rollback: Mutex<Option<RollbackGuard>>,
}

impl SiteConnection {
    /// Wraps a pooled connection and starts a transaction on it. The `begin` commands are deferred until the first
    /// statement.
    pub(super) fn begin(
        lease: Lease,
        site: SiteName,
        control_pool: Arc<Pool>,
        kind: TransactionKind,
        begin: &str,
    ) -> Self {
        SiteConnection {
            site,
            control_pool,
            flavor: lease.flavor,
            id: lease.conn.id(),
            server_run: lease.server_run,
            rollback_on_timeout: lease.rollback_on_timeout,
            max_packet: lease.max_packet,
            packet_limit: lease.packet_limit.clone(),
            is_prepared: AtomicBool::new(false),
            is_open: AtomicBool::new(kind != TransactionKind::Autocommit),
            kind,
            deferred_commands: Mutex::new(begin.to_owned()),
            lease: tokio::sync::Mutex::new(Some(lease)),
            queue: WaitQueue::default(),
            poison_error: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            is_abandoned: AtomicBool::new(false),
            rollback: Mutex::default(),
        }
    }

    /// Defers commands until the next statement.
    pub(super) fn queue(&self, commands: &str) {
        let mut deferred = self.deferred_commands.lock();
        if !deferred.is_empty() {
            deferred.push_str("; ");
        }
        deferred.push_str(commands);
    }

    /// Runs commands and waits for them to complete.
    pub(super) async fn execute(&self, commands: &str) -> Result<()> {
        self.queue(commands);
        self.with_connection(async |_| Ok(())).await
    }

    /// Runs the deferred commands.
    pub(super) async fn flush(&self) -> Result<()> {
        self.with_connection(async |_| Ok(())).await
    }

    /// Runs a query as a cached prepared statement and returns its rows.
    pub(super) async fn query(&self, sql: &str, params: Params) -> Result<Vec<Row>> {
        self.check_size(sql, &params)?;
        self.with_connection(async |conn| conn.exec(sql, params.into_driver()).await).await
    }

    /// Like [`SiteConnection::query`], but passes each row to a callback. If the callback fails, the remaining rows are
    /// read and discarded.
    pub(super) async fn for_each_row(
        &self,
        sql: &str,
        params: Params,
        on_row: &mut (impl FnMut(Row) -> Result<()> + Send),
    ) -> Result<()> {
        self.check_size(sql, &params)?;
        let mut row_error = None;
        self.with_connection(async |conn| {
            let mut rows = conn.exec_iter(sql, params.into_driver()).await?;
            while let Some(row) = rows.next().await? {
                if row_error.is_none() {
                    row_error = on_row(row).err();
                }
            }
            Ok(())
        })
        .await?;
        row_error.map_or(Ok(()), Err)
    }

    /// Runs a query and passes its rows to `sink` as they arrive. Cancels the query if no more rows are wanted.
    pub(super) async fn stream(&self, sql: &str, sink: &mut impl RowSink) -> Result<()> {
        self.check_size(sql, &Params::none())?;
        let mut row_error = None;
        self.with_connection(async |conn| {
            let mut is_stopped = false;
            let response = conn.exec_iter(sql, mysql_async::Params::Empty);
            match self.await_or_interrupt(sink, &mut is_stopped, response).await {
                Err(error) if !(is_stopped && is_interruption(&error)) => return Err(error),
                Err(_) => {}
                Ok(mut rows) => loop {
                    let row = match self.await_or_interrupt(sink, &mut is_stopped, rows.next()).await {
                        Err(error) if is_stopped && is_interruption(&error) => None,
                        row => row?,
                    };
                    let Some(row) = row else { break };
                    if is_stopped {
                        continue;
                    }
                    row_error = sink.push_row(row).err();
                    if row_error.is_some() || !sink.wait_for_room(&self.queue).await {
                        is_stopped = true;
                        self.interrupt().await;
                    }
                },
            }
            // If the statement ended before the interrupt arrived, the interrupt would cancel the next command instead.
            // Send a ping, so that the next command is a harmless one.
            if is_stopped { conn.ping().await } else { Ok(()) }
        })
        .await?;
        row_error.map_or(Ok(()), Err)
    }

    /// Waits for the server's response. If the sink wants no more rows meanwhile, interrupts the statement and keeps
    /// waiting.
    async fn await_or_interrupt<T>(
        &self,
        sink: &impl RowSink,
        is_stopped: &mut bool,
        response: impl Future<Output = Result<T, mysql_async::Error>>,
    ) -> Result<T, mysql_async::Error> {
        let mut response = std::pin::pin!(response);
        loop {
            tokio::select! {
                biased;
                response = &mut response => return response,
                () = sink.abandoned(), if !*is_stopped => {
                    *is_stopped = true;
                    self.interrupt().await;
                }
            }
        }
    }

    /// Cancels the running statement without ending the transaction.
    async fn interrupt(&self) {
        // If this fails, the result is read to its end.
        send_kill(self.control_pool.clone(), self.server_run, format!("KILL QUERY {}", self.id)).await;
    }

    /// Like [`SiteConnection::query`], but returns the number of affected rows.
    pub(super) async fn execute_dml(&self, sql: &str, params: Params) -> Result<u64> {
        self.check_size(sql, &params)?;
        self.with_connection(async |conn| Ok(conn.exec_iter(sql, params.into_driver()).await?.affected_rows())).await
    }

    /// Like [`SiteConnection::query`], but uses the text protocol, for statements that cannot be prepared.
    pub(super) async fn query_text(&self, sql: &str) -> Result<Vec<Row>> {
        self.with_connection(async |conn| conn.query(sql).await).await
    }

    /// Queries `information_schema` about a table. Within a transaction, the server does not wait for DDL on that table,
    /// but omits its rows with a warning.
    pub(super) async fn query_schema(&self, sql: &str) -> Result<Vec<Row>> {
        let deadline = Instant::now() + SCHEMA_TIMEOUT;
        loop {
            let (rows, warnings) = self
                .with_connection(async |conn| {
                    let rows: Vec<Row> = conn.query(sql).await?;
                    let has_warnings = conn.get_warnings() > 0;
                    let warnings: Vec<Row> = if has_warnings { conn.query("SHOW WARNINGS").await? } else { vec![] };
                    Ok((rows, warnings))
                })
                .await?;
            if !warnings.iter().any(|warning| column_u64(warning, 1) == u64::from(number::TABLE_SKIPPED)) {
                return Ok(rows);
            }
            if Instant::now() >= deadline {
                let message = format!("a table at site \"{}\" is being altered by another session", self.site.0);
                return Err(Error::new(ErrorKind::LockTimeout, message));
            }
            tokio::time::sleep(SCHEMA_RETRY_INTERVAL).await;
        }
    }

    /// Rejects an oversized statement, which would make the server close the connection.
    fn check_size(&self, sql: &str, params: &Params) -> Result<()> {
        if sql.len() + params.size() <= self.max_packet {
            return Ok(());
        }
        // The limit may have been raised since this connection was opened. The next transaction gets a new one.
        self.packet_limit.store(0, Ordering::Relaxed);
        Err(Error::new(ErrorKind::ProgramLimit, format!("row is too large for site \"{}\"", self.site.0))
            .detail(format!("The site accepts packets of at most {} bytes.", self.max_packet))
            .hint("Increase max_allowed_packet on that server."))
    }

    /// Runs the deferred commands, then calls `run` with the connection.
    async fn with_connection<T>(&self, run: impl AsyncFnOnce(&mut Conn) -> Result<T, mysql_async::Error>) -> Result<T> {
        self.await_response(async {
            let mut lease = match self.lease.try_lock() {
                Ok(lease) => lease,
                Err(_) => {
                    let _waiting = WaitGuard::new(&self.queue);
                    self.lease.lock().await
                }
            };
            if let Some(error) = self.poison_error.lock().clone() {
                return Err(error);
            }
            let Some(lease) = lease.as_mut() else { return Err(Error::transaction_ended()) };
            // If the connection had been lost, `poison_error` would already be set. The disconnect therefore means that
            // a statement was abandoned, possibly because the site is not responding.
            if lease.conn.is_disconnected() {
                let reason = || self.control_pool.down_error().unwrap_or_else(|| abandoned(&self.site));
                return Err(self.poison_error.lock().get_or_insert_with(reason).clone());
            }
            let deferred = std::mem::take(&mut *self.deferred_commands.lock());
            if !deferred.is_empty() {
                let result = lease.conn.query_drop(deferred).await.map_err(|e| self.handle_error(e));
                if let Err(error) = &result {
                    *self.poison_error.lock() = Some(error.clone());
                }
                result?;
            }
            run(&mut lease.conn).await.map_err(|e| self.handle_error(e))
        })
        .await
    }

    /// Converts a driver error, and poisons the connection if the error ended the connection or its transaction.
    fn handle_error(&self, error: mysql_async::Error) -> Error {
        let is_connection_lost = !matches!(error, mysql_async::Error::Server(_));
        let converted = self.site.convert_mysql_error(error);
        let is_rolled_back = match converted.kind() {
            ErrorKind::Deadlock | ErrorKind::SiteUnavailable => true,
            ErrorKind::LockTimeout => self.rollback_on_timeout,
            _ => is_connection_lost,
        };
        if is_connection_lost || is_rolled_back && self.kind != TransactionKind::Autocommit {
            *self.poison_error.lock() = Some(converted.clone());
        }
        if is_connection_lost || converted.kind() == ErrorKind::SiteUnavailable {
            self.is_abandoned.store(true, Ordering::Relaxed);
        }
        converted
    }

    /// Waits for a response, and marks the connection as abandoned if the wait is cancelled. The wait fails if the site
    /// also stops responding on other connections.
    async fn await_response<T>(&self, response: impl Future<Output = Result<T>>) -> Result<T> {
        let mut guard = InFlightGuard { conn: self, completed: false };
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let answered = work::send_request();
        let response = self.control_pool.with_liveness_probe(response).await.inspect_err(|e| {
            self.poison_error.lock().get_or_insert_with(|| e.clone());
        })?;
        answered.reach();
        guard.completed = true;
        response
    }

    /// Records that the transaction has ended, so no rollback is needed.
    pub(super) fn mark_ended(&self) {
        self.is_open.store(false, Ordering::Relaxed);
        self.is_prepared.store(false, Ordering::Relaxed);
    }

    /// Marks the transaction as prepared. Only [`Site::finish`](atoll_ports::site::Site::finish) can end it afterwards.
    pub(super) fn mark_prepared(&self) {
        self.is_open.store(false, Ordering::Relaxed);
        self.is_prepared.store(true, Ordering::Relaxed);
    }

    /// Starts a rollback without waiting for it. Scans that still use the connection will fail.
    pub(super) fn rollback(&self) {
        if !self.is_open.load(Ordering::Relaxed) {
            return;
        }
        self.poison_error.lock().get_or_insert_with(Error::transaction_ended);
        let is_busy = self.in_flight.load(Ordering::Relaxed) > 0;
        if is_busy && self.kind == TransactionKind::ReadOnly {
            // The transaction holds no locks, so let the running statement finish. Dropping `self` ends the
            // transaction.
            return;
        }
        if is_busy {
            self.is_abandoned.store(true, Ordering::Relaxed);
            self.spawn_kill();
        } else if let Ok(mut lease) = self.lease.try_lock()
            && let Some(lease) = lease.take()
        {
            self.release_connection(lease);
        }
    }

    /// Like [`SiteConnection::rollback`], but tracks the rollback in `rollbacks` if the transaction may hold locks.
    pub(super) fn rollback_tracked(&self, rollbacks: &PendingRollbacks) {
        if matches!(self.kind, TransactionKind::Xa(_)) && self.is_open.load(Ordering::Relaxed) {
            *self.rollback.lock() = Some(rollbacks.begin());
        }
        self.rollback();
    }

    /// Rolls back any open transaction in the background and returns the connection to the pool, or closes it.
    fn release_connection(&self, mut lease: Lease) {
        let was_open = self.is_open.swap(false, Ordering::Relaxed);
        if self.is_abandoned.load(Ordering::Relaxed) {
            self.spawn_kill();
            lease.close();
            return;
        }
        if self.is_prepared.load(Ordering::Relaxed) {
            lease.close();
            return;
        }
        if !was_open {
            return;
        }
        // Deferred commands are discarded. If they include the start of the transaction, there is nothing to roll back.
        let kind = self.kind.clone();
        let rollback = self.rollback.lock().take();
        lease.is_broken = true;
        match TaskScope::try_current() {
            Some(tasks) => {
                tasks.spawn_unboxed(async move {
                    let rolled_back = tokio::time::timeout(ROLLBACK_TIMEOUT, roll_back(&mut lease.conn, &kind)).await;
                    drop(rollback);
                    lease.is_broken = !matches!(rolled_back, Ok(Ok(())));
                    if lease.is_broken {
                        lease.close();
                    }
                });
            }
            // Without a runtime the process is exiting, which closes the connection.
            None => lease.close(),
        }
    }

    /// Kills the connection on the server in the background, which also ends its statement.
    fn spawn_kill(&self) {
        if let Some(tasks) = TaskScope::try_current() {
            tasks.spawn(send_kill(self.control_pool.clone(), self.server_run, format!("KILL {}", self.id)));
        }
    }
}

/// Sends a KILL command if the server is reachable. After a restart it sends nothing, because the connection ID may
/// belong to another client.
async fn send_kill(control_pool: Arc<Pool>, server_run: ServerRun, command: String) {
    let send = async {
        if let Ok(mut lease) = control_pool.get().await
            && lease.server_run.is_same(server_run)
        {
            let _ = lease.conn.query_drop(command).await;
        }
    };
    let _ = tokio::time::timeout(KILL_TIMEOUT, send).await;
}

/// Returns true if the error means that the statement was interrupted.
fn is_interruption(error: &mysql_async::Error) -> bool {
    matches!(error, mysql_async::Error::Server(server) if server.code == number::INTERRUPTED)
}

/// Returns the error for a connection that holds a partially read response.
fn abandoned(site: &SiteName) -> Error {
    let reason = format!(
        "a statement at site \"{}\" was canceled before it completed; the transaction must be rolled back",
        site.0
    );
    Error::new(ErrorKind::InFailedTransaction, reason)
}

async fn roll_back(conn: &mut Conn, kind: &TransactionKind) -> Result<(), mysql_async::Error> {
    let TransactionKind::Xa(xid) = kind else { return conn.query_drop("ROLLBACK").await };
    // Ignore errors: the transaction may have been ended by a deadlock, or may never have started.
    let _ = conn.query_drop(format!("XA END '{xid}'")).await;
    match conn.query_drop(format!("XA ROLLBACK '{xid}'")).await {
        Err(mysql_async::Error::Server(e)) if e.code == number::XA_UNKNOWN => Ok(()),
        outcome => outcome,
    }
}

impl Drop for SiteConnection {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.get_mut().take() {
            self.release_connection(lease);
        }
    }
}

struct InFlightGuard<'a> {
    conn: &'a SiteConnection,
    completed: bool,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.conn.in_flight.fetch_sub(1, Ordering::Relaxed);
        if !self.completed {
            self.conn.is_abandoned.store(true, Ordering::Relaxed);
        }
    }
}

//! A connection to a site's server and the transaction that is open on it.
//!
//! Invariants: the driver queues statements in the order in which their futures are first polled, so they can be
//! pipelined and `BEGIN` need not be awaited. A connection returns to its pool only after any open transaction's
//! rollback has been queued, ahead of the next user's statements. If a client's read or a statement in a transaction
//! is abandoned, it is cancelled and the connection is closed, so that the cancellation cannot hit the next user.
//!
//! The server autocommits any statement that it receives outside a transaction. Nothing is therefore sent after a
//! rollback, even by a call that is still in progress. No cancellation is sent before `BEGIN` has completed, because it
//! could cancel the `BEGIN` and leave the following statements running.
//!
//! An insert that the server cannot reject is *deferred* to save a round trip. It is sent with the next statement or
//! the commit, which also reports its failure. CockroachDB pipelines and buffers writes similarly.

use super::pool::{Connection, Lease, Pool};
use super::values::{Encoded, Parameter, param_type};
use crate::site::name::SiteName;
use crate::site::rollbacks::{PendingRollbacks, RollbackGuard};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use atoll_ports::task::{self, Task, TaskScope};
use atoll_ports::work;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{BoxFuture, MaybeDone, OptionFuture, Shared, join, maybe_done};
use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::{Mutex, RwLock};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, CopyInSink, Row, SimpleQueryStream, Statement};

/// The timeout for cancelling an abandoned statement.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// An insert that is sent with the next statement.
struct DeferredInsert {
    statement: Statement,
    values: Vec<Encoded>,
}

/// A deferred insert that has been sent but not yet awaited. `insert` is `None` if no insert was deferred.
struct SentInsert<F: Future> {
    /// The connection's count of possible failures before the insert was sent.
    possible_failures: usize,
    insert: Option<Pin<Box<MaybeDone<F>>>>,
}

/// The pending response to a `BEGIN`.
type PendingBegin = Shared<BoxFuture<'static, Result<()>>>;

/// The end of a request in [`SiteConnection::prefetch`], with its error.
type Prefetch = Shared<oneshot::Receiver<Option<Error>>>;

/// Replaces `InFailedTransaction` with the error of `prefetch`.
async fn with_cause<T>(outcome: Result<T>, prefetch: Option<Prefetch>) -> Result<T> {
    match (outcome, prefetch) {
        (Err(error), Some(prefetch)) if error.kind() == ErrorKind::InFailedTransaction => {
            Err(prefetch.await.ok().flatten().unwrap_or(error))
        }
        (outcome, _) => outcome,
    }
}

/// A connection and the transaction that is open on it.
pub(super) struct SiteConnection {
    /// The pooled connection. `None` only during drop.
    lease: Option<Lease>,
    pool: Arc<Pool>,
    /// True if the commands sent so far leave a transaction open.
    is_open: AtomicBool,
    /// True if the connection only reads, outside a transaction.
    is_for_reads: bool,
    /// The pending `BEGIN`, or `None` once it has succeeded.
    pending_begin: Mutex<Option<PendingBegin>>,
    /// True after a rollback. Any code that may send a command holds this lock for reading.
    is_rolled_back: RwLock<bool>,
    /// The number of statements awaiting a response.
    in_flight: AtomicUsize,
    /// True if a statement was abandoned before its response arrived.
    is_abandoned: AtomicBool,
    /// Counts the events that may have aborted the transaction: errors, and commands that were not awaited.
    possible_failures: AtomicUsize,
    /// The number of those events that a later successful statement has ruled out.
    ruled_out_failures: AtomicUsize,
    deferred_insert: Mutex<Option<DeferredInsert>>,
    /// The latest request whose response a task reads. It yields the error that has aborted the transaction, if known.
    last_prefetch: Mutex<Option<Prefetch>>,
    /// The guard that marks the rollback as pending. It is held until the server has completed the rollback.
    rollback: Mutex<Option<RollbackGuard>>,
}

impl SiteConnection {
    /// Acquires a connection and begins a transaction with the given commands.
    ///
    /// # Errors
    /// The errors of [`Pool::get`].
    pub(super) async fn begin(pool: &Arc<Pool>, begin: &str) -> Result<Self> {
        let conn = SiteConnection::autocommit(pool).await?;
        conn.is_open.store(true, Ordering::Relaxed);
        conn.send_begin(begin);
        Ok(conn)
    }

    /// Acquires a connection for statements in autocommit mode.
    ///
    /// # Errors
    /// The errors of [`Pool::get`].
    pub(super) async fn autocommit(pool: &Arc<Pool>) -> Result<Self> {
        Ok(SiteConnection::from_lease(pool, pool.get().await?))
    }

    /// Like [`SiteConnection::autocommit`], for a client's reads. They are cancelled if the client abandons them.
    pub(super) async fn for_reads(pool: &Arc<Pool>) -> Result<Self> {
        let mut conn = SiteConnection::autocommit(pool).await?;
        conn.is_for_reads = true;
        Ok(conn)
    }

    /// Like [`SiteConnection::autocommit`], but returns `None` unless a connection is available without waiting.
    pub(super) async fn try_autocommit(pool: &Arc<Pool>) -> Option<Self> {
        Some(SiteConnection::from_lease(pool, pool.try_get().await?))
    }

    fn from_lease(pool: &Arc<Pool>, lease: Lease) -> Self {
        SiteConnection {
            lease: Some(lease),
            pool: pool.clone(),
            is_open: AtomicBool::new(false),
            is_for_reads: false,
            pending_begin: Mutex::default(),
            is_rolled_back: RwLock::new(false),
            in_flight: AtomicUsize::new(0),
            is_abandoned: AtomicBool::new(false),
            possible_failures: AtomicUsize::new(0),
            ruled_out_failures: AtomicUsize::new(0),
            deferred_insert: Mutex::default(),
            last_prefetch: Mutex::default(),
            rollback: Mutex::default(),
        }
    }

    fn connection(&self) -> &Connection {
        self.lease.as_ref().expect("the lease is present until the connection is dropped")
    }

    /// Returns the id of the backend process that holds the transaction's locks.
    pub(super) fn backend_pid(&self) -> u64 {
        self.connection().backend_pid
    }

    /// Returns true if the connection is closed.
    pub(super) fn is_closed(&self) -> bool {
        self.connection().client.is_closed()
    }

    /// Sends commands without waiting for them. If they fail, the next statement in the transaction fails too.
    pub(super) fn send(&self, commands: &str) {
        let is_rolled_back = self.is_rolled_back.read();
        if !*is_rolled_back {
            self.queue(commands);
        }
    }

    /// Like [`SiteConnection::send`], for commands that begin a transaction. The next awaited statement reports their
    /// failure.
    pub(super) fn send_begin(&self, commands: &str) {
        let is_rolled_back = self.is_rolled_back.read();
        if *is_rolled_back {
            return;
        }
        // If the commands cannot be sent, the next statement fails too.
        let response = self.connection().client.simple_query_raw(commands).now_or_never().and_then(Result::ok);
        let site = self.pool.site().clone();
        let await_begin = |response: SimpleQueryStream| {
            response
                .try_for_each(|_| std::future::ready(Ok(())))
                .map(move |end| end.map_err(|e| begin_error(&site, &e)))
        };
        *self.pending_begin.lock() = response.map(|response| await_begin(response).boxed().shared());
        self.possible_failures.fetch_add(1, Ordering::Relaxed);
    }

    fn queue(&self, commands: &str) {
        // The first poll queues the commands on the connection. The driver discards the response.
        let _ = self.connection().client.batch_execute(commands).now_or_never();
        self.possible_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if the transaction may have failed on the server without the failure having been reported.
    pub(super) fn may_have_failed(&self) -> bool {
        // The order matters: a statement records its failure before it stops counting as in flight.
        self.in_flight.load(Ordering::Acquire) > 0
            || self.is_abandoned.load(Ordering::Relaxed)
            || self.ruled_out_failures.load(Ordering::Relaxed) < self.possible_failures.load(Ordering::Relaxed)
    }

    /// Defers an insert until the next statement. Returns false if the caller must run it instead: it is not prepared
    /// yet, another insert is deferred, or the connection is closed.
    ///
    /// # Errors
    /// Fails if a value cannot be represented in the server's type.
    pub(super) fn defer_insert<'a>(
        &self,
        sql: &str,
        row: impl Iterator<Item = (&'a SqlType, &'a Value)> + Clone,
    ) -> Result<bool> {
        let mut deferred = self.deferred_insert.lock();
        if deferred.is_some() || !self.is_open.load(Ordering::Relaxed) || self.is_closed() {
            return Ok(false);
        }
        let types: Vec<Type> = row.clone().map(|(ty, _)| param_type(ty)).collect();
        let Some(statement) = self.connection().cached_statement(sql, &types) else { return Ok(false) };
        let values = row.map(|(ty, value)| Encoded::new(ty, value)).collect::<Result<_>>()?;
        *deferred = Some(DeferredInsert { statement, values });
        Ok(true)
    }

    /// Runs the deferred insert, if any. Call it before using the client directly.
    pub(super) async fn flush_deferred(&self) -> Result<()> {
        match self.send_deferred() {
            SentInsert { insert: None, .. } => Ok(()),
            sent_insert => self.wait(sent_insert, pin!(std::future::ready(Ok(())))).await,
        }
    }

    /// Discards the deferred insert, which has been rolled back.
    pub(super) fn discard_deferred(&self) {
        *self.deferred_insert.lock() = None;
    }

    /// Runs commands and waits for them to complete.
    pub(super) async fn execute(&self, commands: &str) -> Result<()> {
        self.run(pin!(self.connection().client.batch_execute(commands))).await
    }

    /// Runs a query as a cached prepared statement and returns its rows.
    pub(super) async fn query(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>> {
        let types: Vec<Type> = parameters.iter().map(|(_, ty)| ty.clone()).collect();
        let values: Vec<&(dyn ToSql + Sync)> = parameters.iter().map(|(value, _)| *value).collect();
        let connection = self.connection();
        let response = pin!(async {
            let statement = connection.prepare(sql, &types).await?;
            connection.client.query(&statement, &values).await
        });
        self.run(response).await
    }

    /// Like [`SiteConnection::query`], but returns the number of affected rows.
    pub(super) async fn execute_dml(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<u64> {
        let types: Vec<Type> = parameters.iter().map(|(_, ty)| ty.clone()).collect();
        let values: Vec<&(dyn ToSql + Sync)> = parameters.iter().map(|(value, _)| *value).collect();
        let connection = self.connection();
        let response = pin!(async {
            let statement = connection.prepare(sql, &types).await?;
            connection.client.execute(&statement, &values).await
        });
        self.run(response).await
    }

    /// Sends the deferred insert and waits for a statement. The future is passed by reference because it is large and
    /// would be copied into every enclosing future.
    async fn run<T>(&self, response: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>) -> Result<T> {
        let sent_insert = self.send_deferred();
        self.wait(sent_insert, response).await
    }

    /// Sends the deferred insert, if any. A rollback discards it, so it is never sent outside its transaction.
    fn send_deferred(&self) -> SentInsert<impl Future<Output = Result<(), tokio_postgres::Error>>> {
        let possible_failures = self.possible_failures.load(Ordering::Relaxed);
        // Hold the lock until the insert is queued, so that no other statement overtakes it.
        let mut deferred = self.deferred_insert.lock();
        let insert = deferred.take().map(|DeferredInsert { statement, values }| {
            let client = &self.connection().client;
            let mut insert = Box::pin(maybe_done(async move {
                let values: Vec<&(dyn ToSql + Sync)> = values.iter().map(|value| value as _).collect();
                client.execute(&statement, &values).await.map(drop)
            }));
            let _ = insert.as_mut().now_or_never();
            insert
        });
        SentInsert { possible_failures, insert }
    }

    /// Waits for a statement and the insert before it. Every statement fails in an aborted transaction, so a success
    /// confirms all earlier commands.
    async fn wait<T>(
        &self,
        SentInsert { possible_failures, mut insert }: SentInsert<
            impl Future<Output = Result<(), tokio_postgres::Error>>,
        >,
        response: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>,
    ) -> Result<T> {
        let response = pin!(async {
            let response = match &mut insert {
                None => response.await,
                Some(insert) => {
                    let ((), response) = join(insert.as_mut(), response).await;
                    insert.as_mut().take_output().unwrap_or(Ok(())).and(response)
                }
            };
            response.map_err(|e| self.handle_error(&e))
        });
        let answered = work::send_request();
        let outcome = self.await_response(response).await?;
        answered.reach();
        let prefetch = outcome.is_err().then(|| self.last_prefetch.lock().clone()).flatten();
        let response = with_cause(outcome, prefetch).await?;
        self.ruled_out_failures.fetch_max(possible_failures, Ordering::Relaxed);
        Ok(response)
    }

    /// Starts a COPY to the site. The caller must wrap it in [`SiteConnection::await_response`].
    pub(super) async fn copy_in(&self, sql: &str) -> Result<CopyInSink<Bytes>> {
        let connection = self.connection();
        let start_copy = async {
            let statement = connection.prepare(sql, &[]).await?;
            connection.client.copy_in(&statement).await
        };
        start_copy.await.map_err(|e| self.handle_error(&e))
    }

    /// Returns the driver's client, for streaming results. The caller must wrap its calls in
    /// [`SiteConnection::await_response`].
    pub(super) fn client(&self) -> &Client {
        &self.connection().client
    }

    /// Waits for a response, and marks the connection as abandoned if the wait is cancelled.
    ///
    /// # Errors
    /// `SiteUnavailable` if the site stops responding, `SerializationFailure` if the transaction was rolled back, or
    /// the error of `BEGIN`.
    pub(super) async fn await_response<T>(&self, response: impl Future<Output = T>) -> Result<T> {
        let mut guard = InFlightGuard { conn: self, completed: false };
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let mut response = pin!(response);
        let mut pending_begin = self.pending_begin.lock().clone();
        // Check on every poll, because a driver future may send at any poll, for example once its statement is
        // prepared.
        let within_transaction = poll_fn(|context| {
            let is_rolled_back = self.is_rolled_back.read();
            if *is_rolled_back {
                return Poll::Ready(Err(Error::transaction_ended()));
            }
            if let Some(Poll::Ready(outcome)) =
                pending_begin.as_mut().map(|pending_begin| pending_begin.poll_unpin(context))
            {
                outcome?;
                (pending_begin, *self.pending_begin.lock()) = (None, None);
            }
            response.as_mut().poll(context).map(Ok)
        });
        let response = self.pool.with_liveness_probe(within_transaction).await??;
        guard.completed = true;
        Ok(response)
    }

    /// Sends a request immediately, ahead of any later CLOSE or rollback to a savepoint, and spawns a task to read its
    /// response. If it fails only because an earlier one has aborted the transaction, it returns that one's error.
    pub(super) fn prefetch<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Task<Result<T>> {
        let mut request = request.boxed();
        let (ended, end) = oneshot::channel();
        // The lock keeps the chain in the order in which the requests are sent.
        let mut last = self.last_prefetch.lock();
        let ready = (&mut request).now_or_never();
        let previous = last.replace(end.shared());
        task::spawn_unboxed(async move {
            let outcome = match ready {
                Some(outcome) => outcome,
                None => request.await,
            };
            let outcome = with_cause(outcome, previous).await;
            // The receiver is gone if a later request has succeeded.
            let _ = ended.send(outcome.as_ref().err().cloned());
            outcome
        })
    }

    /// Converts a driver error, and records that the transaction may have failed.
    pub(super) fn handle_error(&self, error: &tokio_postgres::Error) -> Error {
        self.possible_failures.fetch_add(1, Ordering::Relaxed);
        let site = self.pool.site();
        let converted = site.convert_postgres_error(error);
        if converted.kind() == ErrorKind::NotSupported && converted.message().starts_with("cached plan") {
            self.connection().statements.lock().clear();
            return Error::new(
                ErrorKind::SerializationFailure,
                format!("a table definition has changed at site \"{}\"", site.0),
            )
            .hint("Retry the transaction.");
        }
        converted
    }

    /// Records that no rollback is needed, because the transaction has ended or the commands already sent will end it.
    pub(super) fn mark_ended(&self) {
        self.is_open.store(false, Ordering::Relaxed);
    }

    /// Tracks the upcoming rollback of a transaction that holds locks. The rollback is sent by
    /// [`SiteConnection::rollback`] or on drop.
    pub(super) fn track_rollback(&self, rollbacks: &PendingRollbacks) {
        if self.is_open.load(Ordering::Relaxed) {
            *self.rollback.lock() = Some(rollbacks.begin());
        }
    }

    /// Starts a rollback without waiting for it. Scans that still use the connection will fail.
    pub(super) fn rollback(&self) {
        // Hold the lock, so that the deferred insert cannot be sent after the rollback.
        let mut deferred = self.deferred_insert.lock();
        *deferred = None;
        if !self.is_open.swap(false, Ordering::Relaxed) {
            return;
        }
        *self.is_rolled_back.write() = true;
        if self.in_flight.load(Ordering::Relaxed) > 0 {
            self.is_abandoned.store(true, Ordering::Relaxed);
        }
        if self.is_abandoned.load(Ordering::Relaxed) {
            self.spawn_cancel();
        }
        self.queue_rollback();
    }

    fn queue_rollback(&self) {
        let Some(rollback) = self.rollback.lock().take() else { return self.queue("ROLLBACK") };
        self.queue_tracked("ROLLBACK", rollback);
    }

    /// Like [`SiteConnection::send`], for a rollback to a savepoint that may release locks.
    pub(super) fn send_savepoint_rollback(&self, command: &str, rollbacks: &PendingRollbacks) {
        let is_rolled_back = self.is_rolled_back.read();
        if !*is_rolled_back {
            self.queue_tracked(command, rollbacks.begin());
            self.possible_failures.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn queue_tracked(&self, command: &str, rollback: RollbackGuard) {
        if let Some(Ok(response)) = self.connection().client.simple_query_raw(command).now_or_never() {
            rollback.hold_until(response.try_for_each(|_| std::future::ready(Ok(()))).map(drop));
        }
    }

    /// Cancels the running statement in the background.
    fn spawn_cancel(&self) {
        let connection = self.connection();
        let token = connection.client.cancel_token();
        let tls = connection.tls.clone();
        let pending_begin = self.pending_begin.lock().clone();
        let cancel = async move {
            OptionFuture::from(pending_begin).await;
            token.cancel_query(tls).await
        };
        // Without a runtime the process is exiting, which closes the connection.
        if let Some(tasks) = TaskScope::try_current() {
            tasks.spawn(async move { tokio::time::timeout(CANCEL_TIMEOUT, cancel).await });
        }
    }
}

/// Converts the error of a failed `BEGIN`. If an external cancellation aborts the `BEGIN`, the statements pipelined
/// after it may run outside a transaction, so their outcome is unknown. No other failure has this effect.
fn begin_error(site: &SiteName, error: &tokio_postgres::Error) -> Error {
    match site.convert_postgres_error(error) {
        error if error.kind() == ErrorKind::QueryCanceled => {
            let message = format!(
                "BEGIN was canceled at site \"{}\", so the next statement may have committed on its own",
                site.0
            );
            Error::new(ErrorKind::StatementCompletionUnknown, message)
                .hint("Run VERIFY to compare the replicas.")
                .indeterminate()
        }
        error => error,
    }
}

impl Drop for SiteConnection {
    fn drop(&mut self) {
        let is_abandoned = self.is_abandoned.load(Ordering::Relaxed);
        let is_open = self.is_open.swap(false, Ordering::Relaxed);
        // Cancelling COMMIT PREPARED would end its wait for the server's standbys, so other statements complete.
        if is_abandoned && (is_open || self.is_for_reads) {
            self.spawn_cancel();
        }
        if is_open {
            self.queue_rollback();
        }
        if is_abandoned && let Some(lease) = self.lease.take() {
            // Close the connection. The driver first waits for the commands already sent.
            lease.close();
        }
    }
}

struct InFlightGuard<'a> {
    conn: &'a SiteConnection,
    completed: bool,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if !self.completed {
            self.conn.is_abandoned.store(true, Ordering::Relaxed);
        }
        // See `may_have_failed`.
        self.conn.in_flight.fetch_sub(1, Ordering::Release);
    }
}

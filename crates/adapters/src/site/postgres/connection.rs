//! One connection to a site's server, and a transaction on it.
//!
//! Invariants: statements are sent in the order in which their futures are first polled (the driver queues them), so several may be under
//! way and a `BEGIN` need not be waited for. A connection goes back to its pool only with no transaction open: a rollback is sent before,
//! and whoever gets it next is served after that. A connection whose statement was given up before its answer came is cancelled and
//! closed instead, lest the cancellation hit its next user.
//!
//! The server commits at once what it gets outside of a transaction. So nothing is sent after a rollback, whoever is still in the middle of
//! a call; and no cancellation before the `BEGIN` is answered, as it might hit that and spare what follows.
//!
//! An insert that cannot be refused is not worth a way there and back of its own: it is *held* here, and goes with the next statement, or with
//! the commit (CockroachDB pipelines and buffers writes alike). Whoever waits for that one is told if the insert has failed.

use super::pool::{Lease, Pool};
use super::tls::Tls;
use super::values::{Encoded, Parameter, param_type};
use crate::site::branch::ended;
use crate::site::name::SiteName;
use crate::site::rollbacks::{Rollback, Rollbacks};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value};
use bytes::Bytes;
use futures::future::{BoxFuture, MaybeDone, OptionFuture, Shared, join, maybe_done};
use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, CopyInSink, Row, SimpleQueryStream, Statement};

/// Prepared statements kept per connection; beyond, all are forgotten and prepared anew.
const MAX_STATEMENTS: usize = 256;

/// How long a statement that nobody waits for any more may take to be cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection.
pub(super) struct Connection {
    pub(super) client: Client,
    /// The server's process that serves it.
    process: u64,
    tls: Tls,
    statements: Mutex<HashMap<String, Statement>>,
}

impl Connection {
    pub(super) fn new(client: Client, process: u64, tls: Tls) -> Self {
        Connection { client, process, tls, statements: Mutex::default() }
    }

    /// A statement that was prepared before. The same text may come again with parameters of other types, when a column was replaced.
    fn known(&self, sql: &str, types: &[Type]) -> Option<Statement> {
        self.statements.lock().get(sql).filter(|known| known.params() == types).cloned()
    }

    /// A prepared statement, kept for the next time.
    async fn prepare(&self, sql: &str, types: &[Type]) -> Result<Statement, tokio_postgres::Error> {
        if let Some(known) = self.known(sql, types) {
            return Ok(known);
        }
        let statement = Box::pin(self.client.prepare_typed(sql, types)).await?;
        let mut statements = self.statements.lock();
        if statements.len() >= MAX_STATEMENTS {
            statements.clear();
        }
        statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }
}

/// An insert that goes with the next statement.
struct Held {
    statement: Statement,
    values: Vec<Encoded>,
}

/// What was held is on its way.
struct Released<F: Future> {
    /// Those of the link before that.
    doubts: usize,
    insert: Option<Pin<Box<MaybeDone<F>>>>,
}

/// The answer to a `BEGIN`.
type Begun = Shared<BoxFuture<'static, Result<()>>>;

/// A connection with a transaction on it.
pub(super) struct Link {
    /// Taken only when the link goes.
    lease: Option<Lease>,
    pool: Arc<Pool>,
    /// A transaction is open, so far as was sent.
    open: AtomicBool,
    /// `None` once it is known to have begun.
    begun: Mutex<Option<Begun>>,
    /// Whoever may send something holds this for reading.
    is_rolled_back: RwLock<bool>,
    /// Statements whose answers are waited for.
    under_way: AtomicUsize,
    /// Somebody stopped waiting for an answer.
    abandoned: AtomicBool,
    /// Counts what may have failed the transaction: commands that were not waited for, and errors.
    doubts: AtomicUsize,
    /// So many of them a later success has refuted.
    refuted: AtomicUsize,
    held: Mutex<Option<Held>>,
    /// Kept until the server has rolled back.
    rollback: Mutex<Option<Rollback>>,
}

impl Link {
    /// Begins a transaction with these commands.
    ///
    /// # Errors
    /// Those of [`Pool::get`].
    pub(super) async fn begin(pool: &Arc<Pool>, begin: &str) -> Result<Self> {
        let link = Link::free(pool).await?;
        link.open.store(true, Ordering::Relaxed);
        link.send_begin(begin);
        Ok(link)
    }

    /// For statements that are transactions of their own.
    ///
    /// # Errors
    /// Those of [`Pool::get`].
    pub(super) async fn free(pool: &Arc<Pool>) -> Result<Self> {
        Ok(Link::on(pool, pool.get().await?))
    }

    /// As [`Link::free`], if a connection is free at once.
    pub(super) async fn spare(pool: &Arc<Pool>) -> Option<Self> {
        Some(Link::on(pool, pool.spare().await?))
    }

    fn on(pool: &Arc<Pool>, lease: Lease) -> Self {
        Link {
            lease: Some(lease),
            pool: pool.clone(),
            open: AtomicBool::new(false),
            begun: Mutex::default(),
            is_rolled_back: RwLock::new(false),
            under_way: AtomicUsize::new(0),
            abandoned: AtomicBool::new(false),
            doubts: AtomicUsize::new(0),
            refuted: AtomicUsize::new(0),
            held: Mutex::default(),
            rollback: Mutex::default(),
        }
    }

    fn connection(&self) -> &Connection {
        self.lease.as_ref().expect("only dropping the link takes the lease")
    }

    /// The server's process that holds the transaction's locks.
    pub(super) fn process(&self) -> u64 {
        self.connection().process
    }

    /// Whether the connection is gone.
    pub(super) fn is_closed(&self) -> bool {
        self.connection().client.is_closed()
    }

    /// Sends commands without waiting for their end. Should they fail, so does whatever comes next in the transaction.
    pub(super) fn send(&self, commands: &str) {
        let is_rolled_back = self.is_rolled_back.read();
        if !*is_rolled_back {
            self.queue(commands);
        }
    }

    /// The same for commands that begin a transaction. Whoever waits for a statement is told if they have failed.
    pub(super) fn send_begin(&self, commands: &str) {
        let is_rolled_back = self.is_rolled_back.read();
        if *is_rolled_back {
            return;
        }
        // If they cannot be sent, neither can the next statement.
        let answer = self.connection().client.simple_query_raw(commands).now_or_never().and_then(Result::ok);
        let site = self.pool.site().clone();
        let begun = |answer: SimpleQueryStream| {
            answer.try_for_each(|_| std::future::ready(Ok(()))).map(move |end| end.map_err(|e| not_begun(&site, &e)))
        };
        *self.begun.lock() = answer.map(|answer| begun(answer).boxed().shared());
        self.doubts.fetch_add(1, Ordering::Relaxed);
    }

    fn queue(&self, commands: &str) {
        // The first poll puts them into the connection's queue; the answer is discarded by the driver when it comes.
        let _ = self.connection().client.batch_execute(commands).now_or_never();
        self.doubts.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the transaction may have failed at the server without anybody having been told.
    pub(super) fn may_have_failed(&self) -> bool {
        // In this order: whatever is not under way any more has told of its failure.
        self.under_way.load(Ordering::Acquire) > 0
            || self.abandoned.load(Ordering::Relaxed)
            || self.refuted.load(Ordering::Relaxed) < self.doubts.load(Ordering::Relaxed)
    }

    /// Holds an insert of such values back until the next statement. `false`: it has to be run by itself, as it is not prepared yet, or
    /// another one is held, or the connection is gone.
    ///
    /// # Errors
    /// The server's types have no such value.
    pub(super) fn hold<'a>(
        &self,
        sql: &str,
        row: impl Iterator<Item = (&'a SqlType, &'a Value)> + Clone,
    ) -> Result<bool> {
        let mut held = self.held.lock();
        if held.is_some() || !self.open.load(Ordering::Relaxed) || self.is_closed() {
            return Ok(false);
        }
        let types: Vec<Type> = row.clone().map(|(ty, _)| param_type(ty)).collect();
        let Some(statement) = self.connection().known(sql, &types) else { return Ok(false) };
        let values = row.map(|(ty, value)| Encoded::new(ty, value)).collect::<Result<_>>()?;
        *held = Some(Held { statement, values });
        Ok(true)
    }

    /// Runs what is held, for those who go on without the ways of this link.
    pub(super) async fn settle(&self) -> Result<()> {
        match self.release() {
            Released { insert: None, .. } => Ok(()),
            released => self.wait(released, pin!(std::future::ready(Ok(())))).await,
        }
    }

    /// Forgets what is held: it is undone.
    pub(super) fn forget_held(&self) {
        *self.held.lock() = None;
    }

    /// Runs commands to their end.
    pub(super) async fn execute(&self, commands: &str) -> Result<()> {
        self.run(pin!(self.connection().client.batch_execute(commands))).await
    }

    /// Runs a statement that will come again, and gives its rows.
    pub(super) async fn query(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>> {
        let types: Vec<Type> = parameters.iter().map(|(_, ty)| ty.clone()).collect();
        let values: Vec<&(dyn ToSql + Sync)> = parameters.iter().map(|(value, _)| *value).collect();
        let connection = self.connection();
        let running = pin!(async {
            let statement = connection.prepare(sql, &types).await?;
            connection.client.query(&statement, &values).await
        });
        self.run(running).await
    }

    /// As [`Link::query`], for a statement that returns nothing: the number of rows touched.
    pub(super) async fn change(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<u64> {
        let types: Vec<Type> = parameters.iter().map(|(_, ty)| ty.clone()).collect();
        let values: Vec<&(dyn ToSql + Sync)> = parameters.iter().map(|(value, _)| *value).collect();
        let connection = self.connection();
        let running = pin!(async {
            let statement = connection.prepare(sql, &types).await?;
            connection.client.execute(&statement, &values).await
        });
        self.run(running).await
    }

    /// Waits for an answer, which stays where it is: it is large, and would be copied into every future around it.
    async fn run<T>(&self, answer: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>) -> Result<T> {
        let released = self.release();
        self.wait(released, answer).await
    }

    /// Sends what is held, as long as there is a transaction that it is part of.
    fn release(&self) -> Released<impl Future<Output = Result<(), tokio_postgres::Error>>> {
        let doubts = self.doubts.load(Ordering::Relaxed);
        // Locked until it is on its way, so that no other statement overtakes it.
        let mut held = self.held.lock();
        let insert = held.take().map(|Held { statement, values }| {
            let client = &self.connection().client;
            let mut insert = Box::pin(maybe_done(async move {
                let values: Vec<&(dyn ToSql + Sync)> = values.iter().map(|value| value as _).collect();
                client.execute(&statement, &values).await.map(drop)
            }));
            let _ = insert.as_mut().now_or_never();
            insert
        });
        Released { doubts, insert }
    }

    /// Waits for a statement and the insert before it. In a transaction that has failed every statement fails, so a success tells of all that
    /// was sent earlier.
    async fn wait<T>(
        &self,
        Released { doubts, mut insert }: Released<impl Future<Output = Result<(), tokio_postgres::Error>>>,
        answer: Pin<&mut impl Future<Output = Result<T, tokio_postgres::Error>>>,
    ) -> Result<T> {
        let answer = pin!(async {
            let answer = match &mut insert {
                None => answer.await,
                Some(insert) => {
                    let ((), answer) = join(insert.as_mut(), answer).await;
                    insert.as_mut().take_output().unwrap_or(Ok(())).and(answer)
                }
            };
            answer.map_err(|e| self.failed(&e))
        });
        let answer = self.watched(answer).await??;
        self.refuted.fetch_max(doubts, Ordering::Relaxed);
        Ok(answer)
    }

    /// Begins a COPY to the site; [`Link::watched`] has to be told.
    pub(super) async fn copy_in(&self, sql: &str) -> Result<CopyInSink<Bytes>> {
        let connection = self.connection();
        let begun = async {
            let statement = connection.prepare(sql, &[]).await?;
            connection.client.copy_in(&statement).await
        };
        begun.await.map_err(|e| self.failed(&e))
    }

    /// The client, for what goes beyond whole results; [`Link::watched`] has to be told.
    pub(super) fn client(&self) -> &Client {
        &self.connection().client
    }

    /// Waits for an answer, and remembers should that be given up.
    ///
    /// # Errors
    /// `SiteUnavailable`: it was given up, because the site does not answer. `NoActiveTransaction`: it is rolled back. Those of `BEGIN`.
    pub(super) async fn watched<T>(&self, answer: impl Future<Output = T>) -> Result<T> {
        let mut watch = Watch { link: self, answered: false };
        self.under_way.fetch_add(1, Ordering::Relaxed);
        let (mut answer, mut begun) = (pin!(answer), self.begun.lock().clone());
        // A future of the driver's may send at any poll: a statement, for one, when it has been prepared.
        let within_transaction = poll_fn(|context| {
            let is_rolled_back = self.is_rolled_back.read();
            if *is_rolled_back {
                return Poll::Ready(Err(ended()));
            }
            if let Some(Poll::Ready(outcome)) = begun.as_mut().map(|begun| begun.poll_unpin(context)) {
                outcome?;
                (begun, *self.begun.lock()) = (None, None);
            }
            answer.as_mut().poll(context).map(Ok)
        });
        let answer = self.pool.attended(within_transaction).await??;
        watch.answered = true;
        Ok(answer)
    }

    /// An error of this connection.
    pub(super) fn failed(&self, error: &tokio_postgres::Error) -> Error {
        self.doubts.fetch_add(1, Ordering::Relaxed);
        let site = self.pool.site();
        let told = site.error(error);
        if told.kind() == ErrorKind::NotSupported && told.message().starts_with("cached plan") {
            self.connection().statements.lock().clear();
            return Error::new(
                ErrorKind::SerializationFailure,
                format!("a table's definition has changed at site \"{}\"", site.0),
            )
            .hint("Run the transaction again.");
        }
        told
    }

    /// Nothing is left to roll back: the transaction has ended, or does so with what was just sent.
    pub(super) fn ended(&self) {
        self.open.store(false, Ordering::Relaxed);
    }

    /// The transaction has locks, and is about to be rolled back: by [`Link::rollback`], or with the link.
    pub(super) fn count_among(&self, rollbacks: &Rollbacks) {
        if self.open.load(Ordering::Relaxed) {
            *self.rollback.lock() = Some(rollbacks.begin());
        }
    }

    /// Rolls back, without waiting. Scans that still hold the link will fail.
    pub(super) fn rollback(&self) {
        // Locked, so that what is held does not come after the end.
        let mut held = self.held.lock();
        *held = None;
        if !self.open.swap(false, Ordering::Relaxed) {
            return;
        }
        *self.is_rolled_back.write() = true;
        if self.under_way.load(Ordering::Relaxed) > 0 {
            self.abandoned.store(true, Ordering::Relaxed);
        }
        if self.abandoned.load(Ordering::Relaxed) {
            self.cancel_soon();
        }
        self.queue_rollback();
    }

    fn queue_rollback(&self) {
        let Some(rollback) = self.rollback.lock().take() else { return self.queue("ROLLBACK") };
        if let Some(Ok(answer)) = self.connection().client.simple_query_raw("ROLLBACK").now_or_never() {
            rollback.until(answer.try_for_each(|_| std::future::ready(Ok(()))).map(drop));
        }
    }

    /// Asks the server to end what is running.
    fn cancel_soon(&self) {
        let connection = self.connection();
        let (token, tls, begun) = (connection.client.cancel_token(), connection.tls.clone(), self.begun.lock().clone());
        let cancel = async move {
            OptionFuture::from(begun).await;
            token.cancel_query(tls).await
        };
        // Without a runtime the process is about to end, and the connection with it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { tokio::time::timeout(CANCEL_TIMEOUT, cancel).await });
        }
    }
}

/// Only a cancellation from outside fails a `BEGIN` so early that no transaction is open for what was sent behind it.
fn not_begun(site: &SiteName, error: &tokio_postgres::Error) -> Error {
    match site.error(error) {
        error if error.kind() == ErrorKind::QueryCanceled => {
            let message =
                format!("BEGIN was cancelled at site \"{}\", so the next statement may be committed by itself", site.0);
            Error::new(ErrorKind::StatementCompletionUnknown, message).hint("VERIFY compares copies.").indeterminate()
        }
        error => error,
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let abandoned = self.abandoned.load(Ordering::Relaxed);
        if self.open.swap(false, Ordering::Relaxed) {
            if abandoned {
                self.cancel_soon();
            }
            self.queue_rollback();
        }
        if abandoned && let Some(lease) = self.lease.take() {
            // Closing it: the driver first waits for what was sent.
            drop(Lease::take(lease));
        }
    }
}

struct Watch<'a> {
    link: &'a Link,
    answered: bool,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.link.abandoned.store(true, Ordering::Relaxed);
        }
        // See `may_have_failed`.
        self.link.under_way.fetch_sub(1, Ordering::Release);
    }
}

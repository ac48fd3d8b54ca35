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

use super::connection::{Flavor, Lease, PacketLimit, Pool};
use super::error::number;
use super::values::Params;
use crate::site::branch::ended;
use crate::site::name::SiteName;
use crate::site::rollbacks::{Rollback, Rollbacks};
use atoll_model::{Error, ErrorKind, Result};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Row};
use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The timeout for killing an abandoned statement.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a rollback, after which the connection is closed instead.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of transaction on a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// No transaction: each statement commits by itself.
    Single,
    /// A read-only transaction.
    Reading,
    /// An XA transaction with this XID, which can be prepared.
    Xa(String),
}

/// Receives the rows of a result as they arrive.
pub(super) trait Reader: Send {
    /// Processes one row.
    fn take(&mut self, row: Row) -> Result<()>;

    /// Waits until there is room for another row, but only briefly if other statements are waiting for the connection.
    /// Returns false if no more rows are wanted.
    fn room(&mut self, queue: &Queue) -> impl Future<Output = bool> + Send;

    /// Completes when no more rows are wanted.
    fn given_up(&self) -> impl Future<Output = ()> + Send;
}

/// Counts the statements that are waiting for the connection.
#[derive(Default)]
pub(super) struct Queue {
    length: AtomicUsize,
    grown: Notify,
}

impl Queue {
    /// Returns true if any statement is waiting.
    pub(super) fn is_waiting(&self) -> bool {
        self.length.load(Ordering::Acquire) > 0
    }

    /// Completes when another statement starts waiting.
    pub(super) async fn grown(&self) {
        self.grown.notified().await;
    }
}

/// Counts one waiting statement until it is dropped.
struct Waiting<'a>(&'a Queue);

impl<'a> Waiting<'a> {
    fn new(queue: &'a Queue) -> Self {
        queue.length.fetch_add(1, Ordering::Release);
        queue.grown.notify_one();
        Waiting(queue)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.length.fetch_sub(1, Ordering::Release);
    }
}

/// A connection and the transaction that is open on it.
pub(super) struct Link {
    lease: tokio::sync::Mutex<Option<Lease>>,
    queue: Queue,
    site: SiteName,
    /// The pool of control connections, used to kill this connection.
    control: Arc<Pool>,
    pub(super) kind: Kind,
    pub(super) flavor: Flavor,
    pub(super) id: u32,
    timeout_ends_all: bool,
    /// The maximum size of a statement in bytes, including its parameters.
    pub(super) max_packet: usize,
    pub(super) packet_limit: PacketLimit,
    /// Deferred commands, which run before the next statement.
    queued: Mutex<String>,
    /// The error that made the link unusable.
    spoilt: Mutex<Option<Error>>,
    /// True if a transaction is open.
    open: AtomicBool,
    /// True if the transaction is prepared. It must then not be rolled back, and it survives a disconnect.
    prepared: AtomicBool,
    /// The number of statements awaiting a response.
    under_way: AtomicUsize,
    /// True if a statement was abandoned before its response arrived.
    abandoned: AtomicBool,
    /// Held until the server has completed the rollback.
    rollback: Mutex<Option<Rollback>>,
}

impl Link {
    /// Creates a link. The `begin` commands are deferred until the first statement.
    pub(super) fn begin(lease: Lease, site: SiteName, control: Arc<Pool>, kind: Kind, begin: &str) -> Self {
        Link {
            site,
            control,
            flavor: lease.flavor,
            id: lease.conn.id(),
            timeout_ends_all: lease.timeout_ends_all,
            max_packet: lease.max_packet,
            packet_limit: lease.packet_limit.clone(),
            prepared: AtomicBool::new(false),
            open: AtomicBool::new(kind != Kind::Single),
            kind,
            queued: Mutex::new(begin.to_owned()),
            lease: tokio::sync::Mutex::new(Some(lease)),
            queue: Queue::default(),
            spoilt: Mutex::default(),
            under_way: AtomicUsize::new(0),
            abandoned: AtomicBool::new(false),
            rollback: Mutex::default(),
        }
    }

    /// Defers commands until the next statement.
    pub(super) fn queue(&self, commands: &str) {
        let mut queued = self.queued.lock();
        if !queued.is_empty() {
            queued.push_str("; ");
        }
        queued.push_str(commands);
    }

    /// Runs commands and waits for them to complete.
    pub(super) async fn execute(&self, commands: &str) -> Result<()> {
        self.queue(commands);
        self.with(async |_| Ok(())).await
    }

    /// Runs the deferred commands.
    pub(super) async fn flush(&self) -> Result<()> {
        self.with(async |_| Ok(())).await
    }

    /// Runs a query as a cached prepared statement and returns its rows.
    pub(super) async fn query(&self, sql: &str, params: Params) -> Result<Vec<Row>> {
        self.check_size(sql, &params)?;
        self.with(async |conn| conn.exec(sql, params.into_driver()).await).await
    }

    /// Like [`Link::query`], but passes each row to a callback. If the callback fails, the remaining rows are read and
    /// discarded.
    pub(super) async fn each(
        &self,
        sql: &str,
        params: Params,
        take: &mut (impl FnMut(Row) -> Result<()> + Send),
    ) -> Result<()> {
        self.check_size(sql, &params)?;
        let mut wrong = None;
        self.with(async |conn| {
            let mut rows = conn.exec_iter(sql, params.into_driver()).await?;
            while let Some(row) = rows.next().await? {
                if wrong.is_none() {
                    wrong = take(row).err();
                }
            }
            Ok(())
        })
        .await?;
        wrong.map_or(Ok(()), Err)
    }

    /// Runs a query and passes its rows to `reader` as they arrive. Cancels the query if no more rows are wanted.
    pub(super) async fn stream(&self, sql: &str, reader: &mut impl Reader) -> Result<()> {
        self.check_size(sql, &Params::none())?;
        let mut wrong = None;
        self.with(async |conn| {
            let mut stopped = false;
            let answer = conn.exec_iter(sql, mysql_async::Params::Empty);
            match self.unless_given_up(reader, &mut stopped, answer).await {
                Err(error) if !(stopped && is_interruption(&error)) => return Err(error),
                Err(_) => {}
                Ok(mut rows) => loop {
                    let row = match self.unless_given_up(reader, &mut stopped, rows.next()).await {
                        Err(error) if stopped && is_interruption(&error) => None,
                        row => row?,
                    };
                    let Some(row) = row else { break };
                    if stopped {
                        continue;
                    }
                    wrong = reader.take(row).err();
                    if wrong.is_some() || !reader.room(&self.queue).await {
                        stopped = true;
                        self.interrupt().await;
                    }
                },
            }
            // If the statement ended before the interrupt arrived, the next command receives it. A ping absorbs it
            // harmlessly.
            if stopped { conn.ping().await } else { Ok(()) }
        })
        .await?;
        wrong.map_or(Ok(()), Err)
    }

    /// Waits for the server's response. If the reader is abandoned meanwhile, interrupts the statement and keeps
    /// waiting.
    async fn unless_given_up<T>(
        &self,
        reader: &impl Reader,
        stopped: &mut bool,
        answer: impl Future<Output = Result<T, mysql_async::Error>>,
    ) -> Result<T, mysql_async::Error> {
        let mut answer = std::pin::pin!(answer);
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = reader.given_up(), if !*stopped => {
                    *stopped = true;
                    self.interrupt().await;
                }
            }
        }
    }

    /// Cancels the running statement without ending the transaction.
    async fn interrupt(&self) {
        let interrupting = async {
            // Without a control connection, the result is read to its end.
            if let Ok(mut lease) = self.control.get().await {
                let _ = lease.conn.query_drop(format!("KILL QUERY {}", self.id)).await;
            }
        };
        let _ = tokio::time::timeout(KILL_TIMEOUT, interrupting).await;
    }

    /// Like [`Link::query`], but returns the number of affected rows.
    pub(super) async fn change(&self, sql: &str, params: Params) -> Result<u64> {
        self.check_size(sql, &params)?;
        self.with(async |conn| Ok(conn.exec_iter(sql, params.into_driver()).await?.affected_rows())).await
    }

    /// Like [`Link::query`], but uses the text protocol, for statements that cannot be prepared.
    pub(super) async fn text(&self, sql: &str) -> Result<Vec<Row>> {
        self.with(async |conn| conn.query(sql).await).await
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
    async fn with<T>(&self, run: impl AsyncFnOnce(&mut Conn) -> Result<T, mysql_async::Error>) -> Result<T> {
        self.watched(async {
            let mut lease = match self.lease.try_lock() {
                Ok(lease) => lease,
                Err(_) => {
                    let _waiting = Waiting::new(&self.queue);
                    self.lease.lock().await
                }
            };
            if let Some(error) = self.spoilt.lock().clone() {
                return Err(error);
            }
            let Some(lease) = lease.as_mut() else { return Err(ended()) };
            // A lost connection would already have poisoned the link. A statement was therefore abandoned, possibly
            // because the site is not responding.
            if lease.conn.is_disconnected() {
                let why = || self.control.down().unwrap_or_else(|| given_up(&self.site));
                return Err(self.spoilt.lock().get_or_insert_with(why).clone());
            }
            let queued = std::mem::take(&mut *self.queued.lock());
            if !queued.is_empty() {
                let begun = lease.conn.query_drop(queued).await.map_err(|e| self.failed(e));
                if let Err(error) = &begun {
                    *self.spoilt.lock() = Some(error.clone());
                }
                begun?;
            }
            run(&mut lease.conn).await.map_err(|e| self.failed(e))
        })
        .await
    }

    /// Converts a driver error, and poisons the link if the error ended the connection or the transaction.
    fn failed(&self, error: mysql_async::Error) -> Error {
        let lost = !matches!(error, mysql_async::Error::Server(_));
        let told = self.site.mysql(error);
        let all_undone = match told.kind() {
            ErrorKind::Deadlock | ErrorKind::SiteUnavailable => true,
            ErrorKind::LockTimeout => self.timeout_ends_all,
            _ => lost,
        };
        if lost || all_undone && self.kind != Kind::Single {
            *self.spoilt.lock() = Some(told.clone());
        }
        if lost || told.kind() == ErrorKind::SiteUnavailable {
            self.abandoned.store(true, Ordering::Relaxed);
        }
        told
    }

    /// Waits for a response, and marks the link as abandoned if the wait is cancelled. The wait fails if the site also
    /// stops responding on other connections.
    async fn watched<T>(&self, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let mut watch = Watch { link: self, answered: false };
        self.under_way.fetch_add(1, Ordering::Relaxed);
        let answer = self.control.attended(answer).await.inspect_err(|e| {
            self.spoilt.lock().get_or_insert_with(|| e.clone());
        })?;
        watch.answered = true;
        answer
    }

    /// Records that the transaction has ended, so no rollback is needed.
    pub(super) fn ended(&self) {
        self.open.store(false, Ordering::Relaxed);
        self.prepared.store(false, Ordering::Relaxed);
    }

    /// Marks the transaction as prepared. Only [`Site::finish`](atoll_ports::site::Site::finish) can end it afterwards.
    pub(super) fn is_prepared(&self) {
        self.open.store(false, Ordering::Relaxed);
        self.prepared.store(true, Ordering::Relaxed);
    }

    /// Starts a rollback without waiting for it. Scans that still hold the link will fail.
    pub(super) fn rollback(&self) {
        if !self.open.load(Ordering::Relaxed) {
            return;
        }
        self.spoilt.lock().get_or_insert_with(ended);
        let busy = self.under_way.load(Ordering::Relaxed) > 0;
        if busy && self.kind == Kind::Reading {
            // The transaction holds no locks. Let the running statement finish; dropping the link ends the transaction.
            return;
        }
        if busy {
            self.abandoned.store(true, Ordering::Relaxed);
            self.kill_soon();
        } else if let Ok(mut lease) = self.lease.try_lock()
            && let Some(lease) = lease.take()
        {
            self.end_soon(lease);
        }
    }

    /// Like [`Link::rollback`], but tracks the rollback in `rollbacks` if the transaction may hold locks.
    pub(super) fn rollback_among(&self, rollbacks: &Rollbacks) {
        if matches!(self.kind, Kind::Xa(_)) && self.open.load(Ordering::Relaxed) {
            *self.rollback.lock() = Some(rollbacks.begin());
        }
        self.rollback();
    }

    /// Rolls back any open transaction in the background and returns the connection to the pool, or closes it.
    fn end_soon(&self, mut lease: Lease) {
        let open = self.open.swap(false, Ordering::Relaxed);
        if self.abandoned.load(Ordering::Relaxed) {
            self.kill_soon();
            close(lease);
            return;
        }
        if self.prepared.load(Ordering::Relaxed) {
            close(lease);
            return;
        }
        if !open {
            return;
        }
        // Deferred commands are discarded. If they include the start of the transaction, there is nothing to roll back.
        let (kind, rollback) = (self.kind.clone(), self.rollback.lock().take());
        lease.broken = true;
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                runtime.spawn(async move {
                    let rolled_back = tokio::time::timeout(ROLLBACK_TIMEOUT, roll_back(&mut lease.conn, &kind)).await;
                    drop(rollback);
                    lease.broken = !matches!(rolled_back, Ok(Ok(())));
                    if lease.broken {
                        close(lease);
                    }
                });
            }
            // Without a runtime the process is exiting, which closes the connection.
            Err(_) => close(lease),
        }
    }

    /// Kills the connection on the server in the background, which also ends its statement.
    fn kill_soon(&self) {
        let (control, id) = (self.control.clone(), self.id);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                tokio::time::timeout(KILL_TIMEOUT, async {
                    // Nothing can be done if the site is unreachable.
                    if let Ok(mut lease) = control.get().await {
                        let _ = lease.conn.query_drop(format!("KILL {id}")).await;
                    }
                })
                .await
            });
        }
    }
}

/// Returns true if the error means that the statement was interrupted.
fn is_interruption(error: &mysql_async::Error) -> bool {
    matches!(error, mysql_async::Error::Server(server) if server.code == number::INTERRUPTED)
}

/// Closes a connection instead of returning it to the pool.
fn close(lease: Lease) {
    drop(Lease::take(lease));
}

/// Returns the error for a connection that holds a partially read response.
fn given_up(site: &SiteName) -> Error {
    let why = format!(
        "a statement at site \"{}\" was canceled before it completed; the transaction must be rolled back",
        site.0
    );
    Error::new(ErrorKind::InFailedTransaction, why)
}

async fn roll_back(conn: &mut Conn, kind: &Kind) -> Result<(), mysql_async::Error> {
    let Kind::Xa(xid) = kind else { return conn.query_drop("ROLLBACK").await };
    // Ignore errors: the transaction may have been ended by a deadlock, or may never have started.
    let _ = conn.query_drop(format!("XA END '{xid}'")).await;
    match conn.query_drop(format!("XA ROLLBACK '{xid}'")).await {
        Err(mysql_async::Error::Server(e)) if e.code == number::XA_UNKNOWN => Ok(()),
        outcome => outcome,
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.get_mut().take() {
            self.end_soon(lease);
        }
    }
}

struct Watch<'a> {
    link: &'a Link,
    answered: bool,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.link.under_way.fetch_sub(1, Ordering::Relaxed);
        if !self.answered {
            self.link.abandoned.store(true, Ordering::Relaxed);
        }
    }
}

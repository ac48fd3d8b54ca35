//! The bounded connection pool of one site. It tests connections that have been idle and replaces old ones.
//!
//! Invariant: no request waits for a site that is known to be down. The first request to find it unreachable waits at
//! most `connect_timeout`. Later requests fail immediately with the same error, until a background task has reconnected
//! (the circuit breaker in Nygard, *Release It!*). A statement may run for any time as long as the site accepts new
//! connections.

use super::limits::Limits;
use super::name::SiteName;
use crate::per_event_loop::current_event_loop;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::supervisor;
use deadpool::Runtime;
use deadpool::managed::{self, Metrics, PoolError, QueueMode, RecycleError, RecycleResult, TimeoutType, Timeouts};
use parking_lot::Mutex;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::Duration;
use tokio::time::Instant;

/// A connection borrowed from the pool. Dropping it returns it.
pub(super) type Lease<C> = managed::Object<Manager<C>>;

/// Opens and tests connections for one database engine.
pub(super) trait Connector: Send + Sync + 'static {
    /// The connection type.
    type Connection: Send;

    /// Opens a connection.
    fn connect(&self) -> impl Future<Output = Result<Self::Connection>> + Send;

    /// Returns true if the connection is known to be closed.
    fn is_closed(&self, connection: &Self::Connection) -> bool;

    /// Returns true if a connection that has been idle still works.
    fn check_health(&self, connection: &mut Self::Connection) -> impl Future<Output = bool> + Send;
}

/// A pooled connection and the event loop that performs its I/O.
pub(super) struct PooledConnection<T> {
    connection: T,
    home_loop: Option<ThreadId>,
    /// The event loop with the majority of recent uses, if there is one. Together with `majority_margin`, this
    /// implements the Boyer-Moore majority vote.
    majority_loop: Option<ThreadId>,
    majority_margin: u32,
}

impl<T> PooledConnection<T> {
    /// Records a use on the given event loop.
    fn record_use(&mut self, current_loop: Option<ThreadId>) {
        if current_loop == self.majority_loop {
            self.majority_margin = (self.majority_margin + 1).min(MIGRATION_THRESHOLD);
        } else if self.majority_margin == 0 {
            (self.majority_loop, self.majority_margin) = (current_loop, 1);
        } else {
            self.majority_margin -= 1;
        }
    }

    /// Returns true if the connection should be replaced by one on the given event loop.
    fn should_migrate_to(&self, current_loop: Option<ThreadId>) -> bool {
        self.home_loop != current_loop
            && self.majority_loop == current_loop
            && self.majority_margin == MIGRATION_THRESHOLD
    }
}

impl<T> Deref for PooledConnection<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.connection
    }
}

impl<T> DerefMut for PooledConnection<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.connection
    }
}

/// The maximum number of other event loops' connections to skip while searching for a local one.
const MAX_SKIPPED: usize = 4;

/// The margin of uses by which another event loop must lead before a connection is replaced by one on that loop.
/// Reconnecting costs less than repeatedly waking another thread.
const MIGRATION_THRESHOLD: u32 = 64;

/// The initial delay between attempts to reach a site that is down. It doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The timeout of control requests, which are all requests other than clients' statements.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a connection's health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection pool of a site.
pub(super) struct Pool<C: Connector> {
    inner: managed::Pool<Manager<C>>,
    connector: Arc<C>,
    limits: Limits,
    site: SiteName,
    /// The connection error, while the site is down.
    down_error: Mutex<Option<Error>>,
    /// The time of the last successful liveness probe. Locked during a probe.
    last_probe: tokio::sync::Mutex<Option<Instant>>,
    this: Weak<Pool<C>>,
}

impl<C: Connector> Pool<C> {
    /// Creates an empty pool of at most `size` connections.
    pub(super) fn new(connector: C, limits: Limits, site: SiteName, size: usize) -> Arc<Self> {
        let connector = Arc::new(connector);
        let (round_trip, last_loss) = Default::default();
        let inner = managed::Pool::builder(Manager { connector: connector.clone(), limits, round_trip, last_loss })
            .max_size(size)
            // The most recently used connection has the warmest caches on the server, and surplus connections age
            // out.
            .queue_mode(QueueMode::Lifo)
            .wait_timeout(Some(limits.pool_timeout))
            .create_timeout(Some(limits.connect_timeout))
            .recycle_timeout(Some(HEALTH_CHECK_TIMEOUT))
            .runtime(Runtime::Tokio1)
            .build()
            .expect("the runtime that pool timeouts require is set");
        let down_error = Mutex::default();
        let last_probe = tokio::sync::Mutex::default();
        Arc::new_cyclic(|this| Pool { inner, connector, limits, site, down_error, last_probe, this: this.clone() })
    }

    /// Returns the site's name.
    pub(super) fn site(&self) -> &SiteName {
        &self.site
    }

    /// Returns a connection, preferably one on the current event loop. With a connection on another loop, two threads
    /// wake each other for every request and response.
    ///
    /// # Errors
    /// `SiteUnavailable` if the site is down. `TooManyConnections` if no connection became free in time or the server
    /// has reached its limit.
    pub(super) async fn get(&self) -> Result<Lease<C>> {
        let current_loop = current_event_loop();
        let mut lease = self.get_local(current_loop).await?;
        lease.record_use(current_loop);
        Ok(lease)
    }

    async fn get_local(&self, current_loop: Option<ThreadId>) -> Result<Lease<C>> {
        let first = self.get_any().await?;
        if first.home_loop == current_loop {
            return Ok(first);
        }
        let mut skipped = vec![first];
        // Consider only idle connections; do not open new ones for this.
        while skipped.len() < MAX_SKIPPED
            && self.inner.status().available > 0
            && let Some(next) = self.try_get().await
        {
            if next.home_loop == current_loop {
                return Ok(next);
            }
            skipped.push(next);
        }
        Ok(skipped.swap_remove(0))
    }

    async fn get_any(&self) -> Result<Lease<C>> {
        if let Some(error) = self.down_error.lock().clone() {
            return Err(error);
        }
        let site = &self.site;
        match self.inner.get().await {
            Ok(lease) => Ok(lease),
            Err(PoolError::Timeout(TimeoutType::Wait)) => Err(Error::new(
                ErrorKind::TooManyConnections,
                format!("all {} connections to site \"{}\" are in use", self.inner.status().max_size, site.0),
            )
            .hint("Increase the site's pool_size, or end idle transactions.")),
            Err(PoolError::Backend(error)) if error.kind() == ErrorKind::TooManyConnections => Err(error),
            Err(PoolError::Backend(error)) => Err(self.mark_down(error)),
            Err(PoolError::Timeout(_)) => Err(self.mark_down(self.timeout_error(self.limits.connect_timeout))),
            Err(other) => Err(Error::internal(format!("could not get a connection to site \"{}\": {other}", site.0))),
        }
    }

    /// Returns the estimated round-trip time, once a connection has been opened.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        let micros = self.inner.manager().round_trip.load(Ordering::Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Returns true if the site is known to be down.
    pub(super) fn is_down(&self) -> bool {
        self.down_error.lock().is_some()
    }

    /// Returns the connection error if the site is down.
    pub(super) fn down_error(&self) -> Option<Error> {
        self.down_error.lock().clone()
    }

    /// Runs a short control request with a timeout, so that a hung server does not block the caller.
    ///
    /// # Errors
    /// `SiteUnavailable` after [`CONTROL_TIMEOUT`], or the request's own error.
    pub(super) async fn with_control_timeout<T>(&self, response: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::time::timeout(CONTROL_TIMEOUT, response).await;
        result.unwrap_or_else(|_| Err(self.mark_down(self.timeout_error(CONTROL_TIMEOUT))))
    }

    /// Waits for a statement without a timeout, and periodically probes whether the site is alive.
    ///
    /// # Errors
    /// `SiteUnavailable` if a probe fails. The outcome of the statement is then unknown.
    pub(super) async fn with_liveness_probe<T>(&self, response: impl Future<Output = T>) -> Result<T> {
        let mut response = pin!(response);
        loop {
            let delayed_probe = async {
                tokio::time::sleep(self.limits.busy_check).await;
                // Boxed, like the calls below, so that this large and rarely used future does not enlarge every
                // statement's future.
                Box::pin(self.probe()).await
            };
            tokio::select! {
                biased;
                response = &mut response => return Ok(response),
                probe_result = delayed_probe => probe_result?,
            }
        }
    }

    /// Checks that the site accepts a new connection. Concurrent callers share one probe.
    async fn probe(&self) -> Result<()> {
        let mut last_probe = self.last_probe.lock().await;
        if last_probe.is_some_and(|time| time.elapsed() < self.limits.busy_check) {
            return Ok(());
        }
        if let Some(error) = self.down_error.lock().clone() {
            return Err(error);
        }
        match tokio::time::timeout(self.limits.connect_timeout, self.connector.connect()).await {
            Ok(Err(error)) if error.kind() != ErrorKind::TooManyConnections => Err(self.mark_down(error)),
            Ok(_) => {
                *last_probe = Some(Instant::now());
                Ok(())
            }
            Err(_) => Err(self.mark_down(self.timeout_error(self.limits.connect_timeout))),
        }
    }

    fn timeout_error(&self, timeout: Duration) -> Error {
        self.site.unavailable(format!("no response within {} ms", timeout.as_millis()))
    }

    /// Returns a connection if one is available without waiting.
    pub(super) async fn try_get(&self) -> Option<Lease<C>> {
        if self.down_error.lock().is_some() {
            return None;
        }
        let timeouts = Timeouts { wait: Some(Duration::ZERO), ..self.inner.timeouts() };
        self.inner.timeout_get(&timeouts).await.ok()
    }

    /// Closes all idle connections.
    pub(super) fn close_idle(&self) {
        self.inner.retain(|_, _| false);
    }

    /// Marks the site as down and starts reconnecting in the background.
    fn mark_down(&self, error: Error) -> Error {
        let mut down_error = self.down_error.lock();
        if down_error.is_none() {
            tracing::warn!(site = self.site.0, %error, "site is down");
            *down_error = Some(error.clone());
            let pool = self.this.clone();
            supervisor::spawn("site reconnection", move |_| reconnect(pool.clone()));
        }
        error
    }
}

/// Reconnects with exponential backoff until the site is reachable.
async fn reconnect<C: Connector>(pool: Weak<Pool<C>>) {
    let mut delay = MIN_RETRY_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        let Some(pool) = pool.upgrade() else { return };
        let connecting = tokio::time::timeout(pool.limits.connect_timeout, pool.connector.connect());
        match connecting.await {
            Ok(Ok(_)) => {
                *pool.down_error.lock() = None;
                tracing::info!(site = pool.site.0, "site is available again");
                return;
            }
            // The cause may have changed, so report the latest error.
            Ok(Err(error)) => *pool.down_error.lock() = Some(error),
            Err(_) => {}
        }
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
}

/// Creates and recycles connections for the `deadpool` pool.
pub(super) struct Manager<C> {
    connector: Arc<C>,
    limits: Limits,
    /// The estimated round-trip time in microseconds, or 0 if it is unknown.
    round_trip: AtomicU64,
    /// The time at which a connection was last found closed. The server may have closed the idle ones too.
    last_loss: Mutex<Option<Instant>>,
}

/// The approximate number of round trips needed to open a connection.
const CONNECT_ROUND_TRIPS: u128 = 4;

impl<C: Connector> managed::Manager for Manager<C> {
    type Type = PooledConnection<C::Connection>;
    type Error = Error;

    async fn create(&self) -> Result<PooledConnection<C::Connection>> {
        let start = Instant::now();
        let connection = Box::pin(self.connector.connect()).await?;
        let micros = start.elapsed().as_micros() / CONNECT_ROUND_TRIPS;
        self.round_trip.store(u64::try_from(micros).unwrap_or(u64::MAX).max(1), Ordering::Relaxed);
        let current_loop = current_event_loop();
        Ok(PooledConnection { connection, home_loop: current_loop, majority_loop: current_loop, majority_margin: 0 })
    }

    async fn recycle(
        &self,
        connection: &mut PooledConnection<C::Connection>,
        metrics: &Metrics,
    ) -> RecycleResult<Error> {
        if self.connector.is_closed(connection) {
            return Err(RecycleError::message("closed"));
        }
        if metrics.age() > self.limits.max_lifetime {
            return Err(RecycleError::message("old"));
        }
        if connection.should_migrate_to(current_event_loop()) {
            return Err(RecycleError::message("mostly used on another event loop"));
        }
        let since_loss = self.last_loss.lock().map_or(Duration::MAX, |time| time.elapsed());
        let needs_check = metrics.last_used() > self.limits.idle_check.min(since_loss);
        if needs_check && !Box::pin(self.connector.check_health(connection)).await {
            return Err(RecycleError::message("broken"));
        }
        Ok(())
    }

    fn detach(&self, connection: &mut PooledConnection<C::Connection>) {
        if self.connector.is_closed(connection) {
            *self.last_loss.lock() = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_migrates_to_event_loop_with_most_uses() {
        let threads: Vec<_> = (0..3).map(|_| std::thread::spawn(|| {}).thread().id()).map(Some).collect();
        let new_connection = || PooledConnection {
            connection: (),
            home_loop: threads[0],
            majority_loop: threads[0],
            majority_margin: 0,
        };
        let migration_target = |uses: &[usize]| {
            let mut connection = new_connection();
            (0..10_000).find_map(|n| {
                let current_loop = threads[uses[n % uses.len()]];
                connection.record_use(current_loop);
                connection.should_migrate_to(current_loop).then_some(uses[n % uses.len()])
            })
        };
        assert_eq!(migration_target(&[1]), Some(1));
        assert_eq!(migration_target(&[0, 1, 1]), Some(1));
        for no_other_majority in [&[0][..], &[0, 1], &[0, 1, 2], &[1, 2, 0, 0]] {
            assert_eq!(migration_target(no_other_majority), None, "{no_other_majority:?}");
        }
    }
}

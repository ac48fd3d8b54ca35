//! The bounded connection pool of one site. It tests connections that have been idle and replaces old ones.
//!
//! A connection belongs to the event loop that opened it. If another loop borrows it, two threads wake each other for
//! every request and response. A loop that keeps borrowing therefore gets a connection of its own.
//!
//! Invariants:
//!
//! - Every connection is idle or has a permit, and there are no more connections than permits.
//!   Test: `event_loop_that_keeps_borrowing_gets_its_own_connection`.
//! - No request waits for a site that is known to be down. The first request to find it unreachable waits at most
//!   `connect_timeout`. Later requests fail immediately with the same error, until a background task has reconnected
//!   (the circuit breaker in Nygard, *Release It!*). A statement may run for any time as long as the site accepts new
//!   connections.

use super::limits::Limits;
use super::name::SiteName;
use crate::per_event_loop::current_event_loop;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::{supervisor, task};
use parking_lot::Mutex;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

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
struct PooledConnection<T> {
    connection: T,
    opened_at: Instant,
    /// The time at which the connection last left the pool.
    leased_at: Instant,
    home_loop: Option<ThreadId>,
    /// The number of uses on other event loops.
    foreign_uses: u64,
    /// The event loop with the majority of recent uses, if there is one. Together with `majority_margin`, this
    /// implements the Boyer-Moore majority vote.
    majority_loop: Option<ThreadId>,
    majority_margin: u32,
}

impl<T> PooledConnection<T> {
    fn new(connection: T, home_loop: Option<ThreadId>) -> Self {
        let now = Instant::now();
        PooledConnection {
            connection,
            opened_at: now,
            leased_at: now,
            home_loop,
            foreign_uses: 0,
            majority_loop: home_loop,
            majority_margin: 0,
        }
    }

    /// Records a use on the given event loop.
    fn record_use(&mut self, current_loop: Option<ThreadId>) {
        self.foreign_uses += u64::from(current_loop != self.home_loop);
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

/// A connection borrowed from the pool. Dropping it returns it.
pub(super) struct Lease<C: Connector> {
    /// `None` only while the lease ends.
    pooled: Option<PooledConnection<C::Connection>>,
    pool: Weak<Pool<C>>,
    /// Released after the connection has been returned or closed.
    _permit: OwnedSemaphorePermit,
}

impl<C: Connector> Lease<C> {
    /// Closes the connection instead of returning it to the pool.
    pub(super) fn close(mut self) {
        if let Some(pooled) = self.pooled.take()
            && let Some(pool) = self.pool.upgrade()
        {
            pool.close(pooled);
        }
    }
}

impl<C: Connector> Deref for Lease<C> {
    type Target = C::Connection;

    fn deref(&self) -> &C::Connection {
        &self.pooled.as_ref().expect("a lease has its connection until it ends").connection
    }
}

impl<C: Connector> DerefMut for Lease<C> {
    fn deref_mut(&mut self) -> &mut C::Connection {
        &mut self.pooled.as_mut().expect("a lease has its connection until it ends").connection
    }
}

impl<C: Connector> Drop for Lease<C> {
    fn drop(&mut self) {
        if let Some(pooled) = self.pooled.take()
            && let Some(pool) = self.pool.upgrade()
        {
            pool.idle.lock().push(pooled);
        }
    }
}

/// The number of times that other event loops borrow a connection before the pool tries to open one more.
const GROWTH_THRESHOLD: u64 = 64;

/// The margin of uses by which another event loop must lead before a connection is closed, to make room for one on that
/// loop. Reconnecting costs less than repeatedly waking another thread.
const MIGRATION_THRESHOLD: u32 = 64;

/// The approximate number of round trips needed to open a connection.
const CONNECT_ROUND_TRIPS: u128 = 4;

/// The initial delay between attempts to reach a site that is down. It doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The timeout of control requests, which are all requests other than clients' statements.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a connection's health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection pool of a site.
pub(super) struct Pool<C: Connector> {
    connector: C,
    limits: Limits,
    site: SiteName,
    size: usize,
    /// One permit for each connection that may be in use.
    permits: Arc<Semaphore>,
    /// The idle connections, in the order in which they were returned.
    idle: Mutex<Vec<PooledConnection<C::Connection>>>,
    /// The estimated round-trip time in microseconds, or 0 if it is unknown.
    round_trip: AtomicU64,
    /// The time at which a connection was last found closed. The server may have closed the idle ones too.
    last_loss: Mutex<Option<Instant>>,
    /// The connection error, while the site is down.
    down_error: Mutex<Option<Error>>,
    /// The time of the last successful liveness probe. Locked during a probe.
    last_probe: tokio::sync::Mutex<Option<Instant>>,
    this: Weak<Pool<C>>,
}

impl<C: Connector> Pool<C> {
    /// Creates an empty pool of at most `size` connections.
    pub(super) fn new(connector: C, limits: Limits, site: SiteName, size: usize) -> Arc<Self> {
        Arc::new_cyclic(|this| Pool {
            connector,
            limits,
            site,
            size,
            permits: Arc::new(Semaphore::new(size)),
            idle: Mutex::new(Vec::new()),
            round_trip: AtomicU64::new(0),
            last_loss: Mutex::new(None),
            down_error: Mutex::new(None),
            last_probe: tokio::sync::Mutex::new(None),
            this: this.clone(),
        })
    }

    /// Returns the site's name.
    pub(super) fn site(&self) -> &SiteName {
        &self.site
    }

    /// Returns a connection, preferably one on the current event loop.
    ///
    /// # Errors
    /// `SiteUnavailable` if the site is down. `TooManyConnections` if no connection became free in time or the server
    /// has reached its limit.
    pub(super) async fn get(&self) -> Result<Lease<C>> {
        if let Some(error) = self.down_error() {
            return Err(error);
        }
        let permit = match self.try_permit() {
            Some(permit) => permit,
            None => Box::pin(self.wait_for_permit()).await?,
        };
        match self.lease(permit).await {
            Err(error) if error.kind() != ErrorKind::TooManyConnections => Err(self.mark_down(error)),
            outcome => outcome,
        }
    }

    /// Like [`Pool::get`], but returns `None` if all connections are in use or none can be opened.
    pub(super) async fn try_get(&self) -> Option<Lease<C>> {
        if self.is_down() {
            return None;
        }
        let permit = self.try_permit()?;
        self.lease(permit).await.ok()
    }

    fn try_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_owned().ok()
    }

    async fn wait_for_permit(&self) -> Result<OwnedSemaphorePermit> {
        let waiting = tokio::time::timeout(self.limits.pool_timeout, self.permits.clone().acquire_owned());
        // The semaphore is never closed.
        let Ok(Ok(permit)) = waiting.await else {
            let message = format!("all {} connections to site \"{}\" are in use", self.size, self.site.0);
            return Err(Error::new(ErrorKind::TooManyConnections, message)
                .hint("Increase the site's pool_size, or end idle transactions."));
        };
        Ok(permit)
    }

    /// Leases an idle connection that still works, or else a new one.
    async fn lease(&self, permit: OwnedSemaphorePermit) -> Result<Lease<C>> {
        let current_loop = current_event_loop();
        let mut pooled = loop {
            let Some(mut candidate) = self.take_idle(current_loop) else {
                break Box::pin(self.open()).await?;
            };
            if self.recycle(&mut candidate, current_loop).await {
                break candidate;
            }
            self.close(candidate);
        };
        pooled.record_use(current_loop);
        if pooled.foreign_uses >= GROWTH_THRESHOLD {
            pooled.foreign_uses = 0;
            if self.grow() {
                pooled.majority_margin = 0;
            }
        }
        Ok(Lease { pooled: Some(pooled), pool: self.this.clone(), _permit: permit })
    }

    /// Takes an idle connection of the given event loop, or else of any. The most recently used one has the warmest
    /// caches on the server.
    fn take_idle(&self, current_loop: Option<ThreadId>) -> Option<PooledConnection<C::Connection>> {
        let mut idle = self.idle.lock();
        let local = idle.iter().rposition(|pooled| pooled.home_loop == current_loop);
        match local {
            Some(position) => Some(idle.remove(position)),
            None => idle.pop(),
        }
    }

    /// Prepares an idle connection for its next use. Returns false if it should be closed instead.
    async fn recycle(&self, pooled: &mut PooledConnection<C::Connection>, current_loop: Option<ThreadId>) -> bool {
        let now = Instant::now();
        let is_old = now - pooled.opened_at > self.limits.max_lifetime;
        if is_old || self.connector.is_closed(&pooled.connection) || pooled.should_migrate_to(current_loop) {
            return false;
        }
        let leased_at = std::mem::replace(&mut pooled.leased_at, now);
        let may_be_lost = self.last_loss.lock().is_some_and(|loss| loss >= leased_at);
        if !may_be_lost && now - leased_at <= self.limits.idle_check {
            return true;
        }
        let check = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, self.connector.check_health(&mut pooled.connection));
        Box::pin(check).await.unwrap_or(false)
    }

    /// Opens a connection on the current event loop. The caller must hold a permit for it.
    async fn open(&self) -> Result<PooledConnection<C::Connection>> {
        let start = Instant::now();
        let timeout = self.limits.connect_timeout;
        let connecting = tokio::time::timeout(timeout, self.connector.connect());
        let connection = connecting.await.map_err(|_| self.timeout_error(timeout))??;
        let micros = start.elapsed().as_micros() / CONNECT_ROUND_TRIPS;
        self.round_trip.store(u64::try_from(micros).unwrap_or(u64::MAX).max(1), Ordering::Relaxed);
        Ok(PooledConnection::new(connection, current_event_loop()))
    }

    /// Starts to open an idle connection on the current event loop. Returns false if the pool is full.
    fn grow(&self) -> bool {
        let Some(pool) = self.this.upgrade() else { return false };
        let Some(permit) = self.try_permit() else { return false };
        let idle = self.idle.lock();
        if idle.len() > self.permits.available_permits() {
            return false;
        }
        drop(idle);
        task::spawn(async move {
            // A failure is ignored, because no request needs this connection.
            if let Ok(pooled) = pool.open().await {
                pool.idle.lock().push(pooled);
            }
            drop(permit);
        });
        true
    }

    fn close(&self, pooled: PooledConnection<C::Connection>) {
        if self.connector.is_closed(&pooled.connection) {
            *self.last_loss.lock() = Some(Instant::now());
        }
    }

    /// Returns the estimated round-trip time, once a connection has been opened.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        let micros = self.round_trip.load(Ordering::Relaxed);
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

    /// Closes all idle connections.
    pub(super) fn close_idle(&self) {
        let idle = std::mem::take(&mut *self.idle.lock());
        idle.into_iter().for_each(|pooled| self.close(pooled));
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use tokio::runtime::Builder;

    /// Opens connections that are just their numbers, starting at 0.
    #[derive(Default)]
    struct Numbers(AtomicU64);

    impl Connector for Numbers {
        type Connection = u64;

        async fn connect(&self) -> Result<u64> {
            Ok(self.0.fetch_add(1, Ordering::Relaxed))
        }

        fn is_closed(&self, _: &u64) -> bool {
            false
        }

        async fn check_health(&self, _: &mut u64) -> bool {
            true
        }
    }

    fn new_pool(size: usize) -> Arc<Pool<Numbers>> {
        let limits = Limits::from_options(&BTreeMap::new(), None).expect("the defaults are valid");
        Pool::new(Numbers::default(), limits, SiteName("s".to_owned()), size)
    }

    /// Leases a connection `count` times on a new event loop, and returns the last one.
    fn use_on_new_loop(pool: &Pool<Numbers>, count: u64) -> Option<u64> {
        let uses = async {
            let mut last = None;
            for _ in 0..count {
                last = pool.try_get().await.map(|lease| *lease);
                tokio::task::yield_now().await;
            }
            last
        };
        let run = move || Builder::new_current_thread().enable_time().build().ok()?.block_on(uses);
        std::thread::scope(|scope| scope.spawn(run).join().expect("the thread should not panic"))
    }

    fn idle_connections(pool: &Pool<Numbers>) -> Vec<u64> {
        let mut numbers: Vec<u64> = pool.idle.lock().iter().map(|pooled| pooled.connection).collect();
        numbers.sort_unstable();
        numbers
    }

    #[tokio::test]
    async fn event_loop_that_keeps_borrowing_gets_its_own_connection() -> Result<()> {
        let pool = new_pool(2);
        assert_eq!(*pool.get().await?, 0);
        assert_eq!(use_on_new_loop(&pool, 1), Some(0));
        assert_eq!(use_on_new_loop(&pool, 2 * GROWTH_THRESHOLD), Some(1));
        assert_eq!(idle_connections(&pool), [0, 1]);
        // This loop gets its own connection, although the other was returned later.
        assert_eq!(pool.try_get().await.as_deref(), Some(&0));
        // The pool is full, so a third loop's connection replaces one.
        assert_eq!(use_on_new_loop(&pool, 8 * GROWTH_THRESHOLD), Some(2));
        assert_eq!(idle_connections(&pool), [1, 2]);
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn closing_a_connection_makes_room_for_a_new_one() -> Result<()> {
        let pool = new_pool(1);
        let lease = pool.get().await?;
        assert!(pool.try_get().await.is_none());
        assert_eq!(pool.get().await.err().map(|error| error.kind()), Some(ErrorKind::TooManyConnections));
        assert!(!pool.is_down());
        lease.close();
        assert_eq!(*pool.get().await?, 1);
        Ok(())
    }

    #[test]
    fn connection_migrates_to_event_loop_with_most_uses() {
        let threads: Vec<_> = (0..3).map(|_| std::thread::spawn(|| {}).thread().id()).map(Some).collect();
        let migration_target = |uses: &[usize]| {
            let mut connection = PooledConnection::new((), threads[0]);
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

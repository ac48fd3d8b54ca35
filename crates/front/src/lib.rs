//! Atoll's front end: the PostgreSQL wire protocol, HTTP, authentication and metrics.
//!
//! Clients may connect to any node of a cluster. Their sessions run on that node, and wait while the cluster changes
//! its coordinator or membership.
//!
//! Invariants: the front end accesses the SQL engine only through [`atoll_ports::session`]. Any client input results in
//! a response or an error with a SQLSTATE, never a panic, and uses resources only up to the configured limits.

mod access;
mod cells;
mod client;
mod config;
pub mod copy;
mod encode;
mod http;
mod listener;
mod login;
mod md5_password;
mod metrics;
mod origin;
mod params;
mod process_ids;
mod proxy;
mod statement_metrics;
mod wire;

pub use access::{Availability, Unavailable, always_available};
pub use config::{FrontConfig, Limits, Tls, TlsError};
pub use http::{Candidate, CorsOrigin, Election, InvalidOrigin, NodeMetrics, Process, TableMetrics};
pub use metrics::init_metrics;
pub use proxy::AddressRange;
#[cfg(feature = "fuzzing")]
pub use wire::fuzzing;

use access::DatabaseAccess;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::scram;
use atoll_ports::task;
use listener::ClientListener;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The interval at which the metrics histograms are compacted. Otherwise they would grow with every statement.
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the running listeners.
pub struct FrontHandle {
    sql_addr: SocketAddr,
    http_addrs: Vec<SocketAddr>,
    /// A child of `shutdown` that stops only the wire protocol.
    draining: CancellationToken,
    sql_task: TaskTracker,
    shutdown: CancellationToken,
    tasks: TaskTracker,
    database: watch::Receiver<Availability>,
}

impl FrontHandle {
    /// Returns a receiver for the database that the listeners serve, or for the reason why it is unavailable.
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.database.clone()
    }

    /// Returns the address to which the wire protocol listener was first bound.
    pub fn sql_addr(&self) -> SocketAddr {
        self.sql_addr
    }

    /// Returns the address to which the first configured HTTP listener was first bound.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addrs[0]
    }

    /// Returns the addresses to which the HTTP listeners were first bound, in configuration order.
    pub fn http_addrs(&self) -> &[SocketAddr] {
        &self.http_addrs
    }

    /// Fails `/ready`, shuts the wire protocol down, and waits until its connections are closed. HTTP is served until
    /// [`FrontHandle::shutdown`], or for at most [`Limits::shutdown_grace`].
    pub async fn drain(&self) {
        self.draining.cancel();
        self.sql_task.wait().await;
    }

    /// Shuts the listeners down and waits until all connections are closed.
    ///
    /// Idle clients get error 57P01. Running statements are cancelled after [`Limits::shutdown_grace`]. On a node of a
    /// cluster, open transactions can also continue until then.
    pub async fn shutdown(&self) {
        self.shutdown.cancel();
        self.tasks.wait().await;
    }
}

impl Drop for FrontHandle {
    /// Starts the shutdown, because nothing can stop the listeners once their handle is gone.
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Starts the listeners for a database, which may be [unavailable](Unavailable) at times. `process` serves the HTTP
/// requests that concern the process itself.
///
/// The listeners bind only to loopback addresses until a role has a password, or host rules are set.
///
/// # Errors
/// `Io` if an address is in use or threads cannot be started. `Internal` if the operating system cannot provide random
/// numbers.
pub async fn serve(
    config: FrontConfig,
    database: watch::Receiver<Availability>,
    process: Arc<dyn Process>,
) -> Result<FrontHandle> {
    start_listeners(config, database, process)
}

/// This function must be neither `async` nor inlined. Otherwise the tasks that it spawns, which include the whole
/// message loop, would be compiled in each calling crate and at that crate's lower optimization level.
#[inline(never)]
fn start_listeners(
    config: FrontConfig,
    database: watch::Receiver<Availability>,
    process: Arc<dyn Process>,
) -> Result<FrontHandle> {
    let metrics = metrics::install();
    let secret = match config.mock_secret {
        Some(secret) => secret,
        None => scram::random().map_err(|e| Error::internal(e.to_string()))?,
    };
    let shutdown = CancellationToken::new();
    let draining = shutdown.child_token();
    let refusing_process = process.clone();
    let access = DatabaseAccess::new(
        database.clone(),
        config.password_pending.clone(),
        config.limits.access_timeout,
        draining.clone(),
        Arc::new(move || refusing_process.record_refusal()),
    );
    let sql_listener = ClientListener::open(config.sql_addr, "SQL", access.clone(), config.has_password)?;
    if config.http_addrs.is_empty() {
        return Err(Error::invalid_value("at least one HTTP address is required"));
    }
    let http_listeners = config
        .http_addrs
        .iter()
        .map(|address| ClientListener::open(*address, "HTTP", access.clone(), config.has_password))
        .collect::<Result<Vec<ClientListener>>>()?;
    let sql_addr = sql_listener.address();
    let http_addrs = http_listeners.iter().map(ClientListener::address).collect();
    let tasks = TaskTracker::new();
    if let Some(metrics) = metrics.clone() {
        let stop = shutdown.clone();
        task::spawn(tasks.track_future(async move {
            while tokio::time::timeout(METRICS_UPKEEP_INTERVAL, stop.cancelled()).await.is_err() {
                metrics.run_upkeep();
            }
        }));
    }
    let thread_error = |e| Error::new(ErrorKind::Io, format!("could not start connection threads: {e}"));
    let gate = Arc::new(login::Gate::new(&config, secret));
    let sql =
        wire::Server::new(&config, gate.clone(), secret, access.clone(), draining.clone()).map_err(thread_error)?;
    let sql = Arc::new(sql);
    let http = Arc::new(http::Server::new(&config, gate, access, process, metrics, shutdown.clone()));
    let sql_task = TaskTracker::new();
    task::spawn(tasks.track_future(sql_task.track_future(wire::serve(sql_listener, sql))));
    sql_task.close();
    for listener in http_listeners {
        task::spawn(tasks.track_future(http::serve(listener, http.clone(), draining.clone())));
    }
    tasks.close();
    Ok(FrontHandle { sql_addr, http_addrs, draining, sql_task, shutdown, tasks, database })
}

#[cfg(test)]
use atoll_defects as _;

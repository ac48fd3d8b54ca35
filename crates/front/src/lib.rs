//! Atoll's entrances: PostgreSQL wire protocol, HTTP, authentication, metrics.
//!
//! Clients may come to any node of a cluster: their sessions run there, and wait when its nodes have to find together again.
//!
//! Invariant: an entrance knows the SQL engine only through [`atoll_ports::session`]; whatever a client sends ends in an answer
//! or in an error with a SQLSTATE, never in a panic, and costs no more than its limit.

mod access;
mod cells;
mod client;
mod config;
pub mod copy;
mod encode;
mod entrance;
mod http;
mod metrics;
mod params;
mod wire;

pub use access::{Availability, Unavailable, always};
pub use config::{FrontConfig, Limits, Tls, TlsError};
pub use http::{Candidate, CorsOrigin, Election, InvalidOrigin, NodeMetrics, Process, TableMetrics};
pub use metrics::begin_counting;
#[cfg(feature = "fuzzing")]
pub use wire::fuzzing;

use access::Access;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::scram;
use entrance::Entrance;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How often histograms are compacted: without it they would grow with every statement.
const METRICS_UPKEEP: Duration = Duration::from_secs(5);

/// The running entrances.
pub struct FrontHandle {
    sql_addr: SocketAddr,
    http_addrs: Vec<SocketAddr>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
    database: watch::Receiver<Availability>,
}

impl FrontHandle {
    /// The database that the listeners serve, or why it is unavailable.
    pub fn availability(&self) -> watch::Receiver<Availability> {
        self.database.clone()
    }

    /// Where the wire protocol was served first.
    pub fn sql_addr(&self) -> SocketAddr {
        self.sql_addr
    }

    /// Where HTTP was served first: at the first address of the configuration.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addrs[0]
    }

    /// All addresses where that was so, in the order of the configuration.
    pub fn http_addrs(&self) -> &[SocketAddr] {
        &self.http_addrs
    }

    /// Takes no more clients, tells the idle ones that the server goes (57P01), gives running statements their grace
    /// ([`Limits::shutdown_grace`]), cancels the rest. Returns when all connections are closed.
    pub async fn shutdown(&self) {
        self.shutdown.cancel();
        self.tasks.wait().await;
    }
}

impl Drop for FrontHandle {
    /// Without its handle nobody could stop the entrances any more.
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// Opens the entrances to a database, which may be [unavailable](Unavailable) at times. What else HTTP clients ask for is up to `process`.
///
/// Nothing listens beyond loopback until somebody has a password.
///
/// # Errors
/// `Io` when an address is taken, or there are no threads; `Internal` when the operating system has no random numbers.
pub async fn serve(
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
    let access =
        Access::new(database.clone(), config.password_pending.clone(), config.limits.access_timeout, shutdown.clone());
    let sql_entrance = Entrance::open(config.sql_addr, "SQL", access.clone(), config.is_guarded)?;
    if config.http_addrs.is_empty() {
        return Err(Error::new(ErrorKind::InvalidParameterValue, "HTTP needs an address"));
    }
    let http_entrances = config
        .http_addrs
        .iter()
        .map(|address| Entrance::open(*address, "HTTP", access.clone(), config.is_guarded))
        .collect::<Result<Vec<Entrance>>>()?;
    let sql_addr = sql_entrance.address();
    let http_addrs = http_entrances.iter().map(Entrance::address).collect();
    let tasks = TaskTracker::new();
    if let Some(metrics) = metrics.clone() {
        let stop = shutdown.clone();
        tasks.spawn(async move {
            while tokio::time::timeout(METRICS_UPKEEP, stop.cancelled()).await.is_err() {
                metrics.run_upkeep();
            }
        });
    }
    let no_threads = |e| Error::new(ErrorKind::Io, format!("cannot start threads for connections: {e}"));
    let sql = wire::Server::new(&config, secret, access.clone(), shutdown.clone()).map_err(no_threads)?;
    let sql = Arc::new(sql);
    let http = Arc::new(http::Server::new(&config, secret, access, process, metrics, shutdown.clone()));
    tasks.spawn(wire::serve(sql_entrance, sql));
    for entrance in http_entrances {
        tasks.spawn(http::serve(entrance, http.clone()));
    }
    tasks.close();
    Ok(FrontHandle { sql_addr, http_addrs, shutdown, tasks, database })
}

//! Accepts wire protocol connections and handles cancel requests.
//!
//! Invariant: authenticated sessions are limited to `max_connections`, and a few more for operators. Total connections
//! are limited to that number plus a margin for logins and cancel requests. Any others are closed immediately.

use super::threads::{ConnectionThreads, ThreadPlacement};
use super::workers::Workers;
use crate::access::DatabaseAccess;
use crate::config::{FrontConfig, Limits, Tls};
use crate::login::Gate;
use crate::process_ids::ProcessIds;
use crate::proxy::AddressRange;
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::{Canceller, Database};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Connections allowed beyond `max_connections`, for logins in progress and cancel requests.
const CONNECTION_MARGIN: usize = 128;

/// Sessions that operators can open beyond `max_connections`, as long as they add at most this fraction to it.
const RESERVED_SESSIONS: usize = 3;
const SESSIONS_PER_RESERVED: usize = 32;

/// State shared by all wire protocol connections.
pub(crate) struct Server {
    pub(super) limits: Arc<Limits>,
    pub(super) tls: Option<Tls>,
    pub(super) requires_tls: bool,
    pub(super) trusted_proxies: Vec<AddressRange>,
    pub(super) gate: Arc<Gate>,
    pub(super) mock_secret: [u8; 32],
    pub(super) shutdown: CancellationToken,
    /// Ends the sessions that have an open transaction. On a standalone server, it is the same as `shutdown`.
    pub(super) abort: CancellationToken,
    /// The runtime for long-running statements.
    pub(super) workers: Workers,
    /// Limits the number of sessions. Each holds one permit.
    session_permits: Arc<Semaphore>,
    reserved_permits: Arc<Semaphore>,
    pub(super) access: DatabaseAccess,
    /// Limits the number of connections. Each holds one permit.
    connection_permits: Arc<Semaphore>,
    pub(super) threads: ConnectionThreads,
    pub(super) tasks: TaskTracker,
    process_ids: ProcessIds,
    pub(super) cancellers: Mutex<HashMap<i32, (i32, Arc<Canceller>)>>,
}

impl Server {
    /// Creates the server. Long-running statements use the current runtime.
    ///
    /// # Errors
    /// Fails if the connection threads cannot be started.
    pub(crate) fn new(
        config: &FrontConfig,
        gate: Arc<Gate>,
        mock_secret: [u8; 32],
        access: DatabaseAccess,
        shutdown: CancellationToken,
    ) -> io::Result<Self> {
        let limits = config.limits.clone();
        let connections = limits.max_connections.saturating_add(CONNECTION_MARGIN).min(Semaphore::MAX_PERMITS);
        let reserved_sessions = RESERVED_SESSIONS.min(limits.max_connections / SESSIONS_PER_RESERVED);
        Ok(Server {
            session_permits: Arc::new(Semaphore::new(limits.max_connections)),
            reserved_permits: Arc::new(Semaphore::new(reserved_sessions)),
            limits: Arc::new(limits),
            tls: config.tls.clone(),
            requires_tls: config.requires_tls,
            trusted_proxies: config.trusted_proxies.clone(),
            gate,
            mock_secret,
            abort: if config.node_id.is_some() { CancellationToken::new() } else { shutdown.clone() },
            shutdown,
            workers: Workers::current(),
            access,
            connection_permits: Arc::new(Semaphore::new(connections)),
            threads: ConnectionThreads::start(std::thread::available_parallelism()?)?,
            tasks: TaskTracker::new(),
            process_ids: ProcessIds::for_wire(config.node_id),
            cancellers: Mutex::default(),
        })
    }

    /// Returns the permit for a new session of `user`.
    ///
    /// # Errors
    /// `TooManyConnections` if the limit has been reached.
    pub(super) fn session_permit(&self, database: &dyn Database, user: &str) -> Result<OwnedSemaphorePermit, Error> {
        let reserved = || {
            let is_operator = database.catalog().security().has_privileges_of_role(user, "pg_use_reserved_connections");
            if is_operator { self.reserved_permits.clone().try_acquire_owned().ok() } else { None }
        };
        self.session_permits.clone().try_acquire_owned().ok().or_else(reserved).ok_or_else(too_many_clients_error)
    }

    /// Returns a process ID that no open session uses.
    pub(super) fn next_process_id(&self) -> i32 {
        loop {
            let id = self.process_ids.next();
            if !self.cancellers.lock().contains_key(&id) {
                return id;
            }
        }
    }

    pub(super) fn register(&self, process_id: i32, secret: i32, canceller: Arc<Canceller>) {
        self.cancellers.lock().insert(process_id, (secret, canceller));
    }

    /// Cancels the session's statement if `secret` matches. As the protocol specifies, a mismatch is silently ignored.
    pub(super) fn cancel(&self, process_id: i32, secret: i32) {
        let entry = self.cancellers.lock().get(&process_id).cloned();
        if let Some((expected, canceller)) = entry
            && expected == secret
        {
            canceller.cancel();
        }
    }

    pub(super) fn cancel_all(&self) {
        for (_, canceller) in self.cancellers.lock().values() {
            canceller.cancel();
        }
    }

    /// Spawns a connection's task on one of the connection threads.
    ///
    /// # Errors
    /// `TooManyConnections` if the connection limit has been reached.
    pub(super) fn spawn_connection<F>(&self, serve: impl FnOnce(Arc<ThreadPlacement>) -> F) -> Result<(), Error>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let permit = self.connection_permits.clone().try_acquire_owned().map_err(|_| too_many_clients_error())?;
        self.threads.serve(&self.tasks, |placement| {
            let serve = serve(placement);
            async move {
                serve.await;
                drop(permit);
            }
        });
        Ok(())
    }
}

/// Counts a rejected connection and returns its error.
fn too_many_clients_error() -> Error {
    metrics::counter!("atoll_connections_refused_total", "reason" => "too_many").increment(1);
    Error::new(ErrorKind::TooManyConnections, "sorry, too many clients already")
}

//! Accepts wire protocol connections and handles cancel requests.
//!
//! Invariant: authenticated sessions are limited to `max_connections`. Total connections are limited to that number
//! plus a margin for logins and cancel requests. Connections beyond that are closed immediately.

use super::backend::{self, Severity};
use super::channel::Channel;
use super::startup::{PendingConnection, StartupOutcome, start};
use super::stop::Stop;
use super::threads::{ConnectionThreads, ThreadPlacement};
use super::workers::Workers;
use crate::access::DatabaseAccess;
use crate::config::{FrontConfig, Limits, Tls};
use crate::listener::ClientListener;
use crate::metrics::{GaugeGuard, StatementMetrics};
use crate::process_ids::ProcessIds;
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::{Canceller, Database};
use metrics::gauge;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Connections allowed beyond `max_connections`, for logins in progress and cancel requests.
const CONNECTION_MARGIN: usize = 128;
/// Timeout for cancelled statements to stop at shutdown, and for sending a final error to a client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// State shared by all wire protocol connections.
pub(crate) struct Server {
    pub(super) limits: Arc<Limits>,
    pub(super) metrics: Arc<StatementMetrics>,
    pub(super) tls: Option<Tls>,
    pub(super) requires_tls: bool,
    pub(super) mock_secret: [u8; 32],
    pub(super) shutdown: CancellationToken,
    /// Ends the sessions that have an open transaction. On a standalone server, it is the same as `shutdown`.
    pub(super) abort: CancellationToken,
    /// The runtime for long-running statements.
    pub(super) workers: Workers,
    /// Limits the number of sessions. Each holds one permit.
    pub(super) session_permits: Arc<Semaphore>,
    pub(super) access: DatabaseAccess,
    /// Limits the number of connections. Each holds one permit.
    connection_permits: Arc<Semaphore>,
    threads: ConnectionThreads,
    tasks: TaskTracker,
    process_ids: ProcessIds,
    cancellers: Mutex<HashMap<i32, (i32, Arc<Canceller>)>>,
}

impl Server {
    /// Creates the server. Long-running statements use the current runtime.
    ///
    /// # Errors
    /// Fails if the connection threads cannot be started.
    pub(crate) fn new(
        config: &FrontConfig,
        mock_secret: [u8; 32],
        access: DatabaseAccess,
        shutdown: CancellationToken,
    ) -> io::Result<Self> {
        let limits = config.limits.clone();
        let connections = limits.max_connections.saturating_add(CONNECTION_MARGIN).min(Semaphore::MAX_PERMITS);
        Ok(Server {
            session_permits: Arc::new(Semaphore::new(limits.max_connections)),
            limits: Arc::new(limits),
            metrics: Arc::new(StatementMetrics::new("sql")),
            tls: config.tls.clone(),
            requires_tls: config.requires_tls,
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

    fn cancel_all(&self) {
        for (_, canceller) in self.cancellers.lock().values() {
            canceller.cancel();
        }
    }

    /// Spawns a connection's task on one of the connection threads.
    ///
    /// # Errors
    /// `TooManyConnections` if the connection limit has been reached.
    fn spawn_connection<F>(&self, serve: impl FnOnce(Arc<ThreadPlacement>) -> F) -> Result<(), Error>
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
pub(super) fn too_many_clients_error() -> Error {
    metrics::counter!("atoll_connections_refused_total", "reason" => "too_many").increment(1);
    Error::new(ErrorKind::TooManyConnections, "sorry, too many clients already")
}

/// Accepts connections until shutdown, then waits for the open ones to finish or terminates them.
pub(crate) async fn serve(listener: ClientListener, server: Arc<Server>) {
    let on_accept = |socket: TcpStream, address| {
        // Deregister the socket from this thread's event loop, so that it can move to another.
        let Ok(socket) = socket.into_std() else { return };
        let shared = server.clone();
        let make_task = |placement| async move {
            let Ok(socket) = TcpStream::from_std(socket) else { return };
            serve_connection(socket, address, shared, placement).await;
        };
        // A connection over the limit is closed immediately.
        let _ = server.spawn_connection(make_task);
    };
    listener.accept_until_shutdown(&server.shutdown, on_accept).await;
    server.tasks.close();
    if timeout(server.limits.shutdown_grace, server.tasks.wait()).await.is_err() {
        server.abort.cancel();
        server.cancel_all();
        if timeout(CLOSE_TIMEOUT, server.tasks.wait()).await.is_err() {
            server.threads.shut_down();
            server.tasks.wait().await;
        }
    }
}

/// Serves an accepted connection.
async fn serve_connection(
    socket: TcpStream,
    address: SocketAddr,
    server: Arc<Server>,
    placement: Arc<ThreadPlacement>,
) {
    // Responses are already buffered, so Nagle's algorithm would only add latency.
    let _ = socket.set_nodelay(true);
    // Detect a dead client host within minutes.
    let keepalive =
        socket2::TcpKeepalive::new().with_time(Duration::from_secs(120)).with_interval(Duration::from_secs(20));
    let _ = socket2::SockRef::from(&socket).set_tcp_keepalive(&keepalive);
    let deadline = Instant::now() + server.limits.authentication_timeout;
    let accepting = PendingConnection::accept(socket, address, &server);
    let Ok(Ok(mut pending)) = timeout_at(deadline, accepting).await else { return };
    match server.access.wait_for_database().await {
        Ok(database) => run_session(pending, &*database, deadline, server, placement).await,
        Err(error) => {
            server.metrics.record_error(&error);
            close_with_error(&mut pending.stream, &error).await;
        }
    }
}

/// Sends a fatal error and shuts the stream down. Times out if the client does not respond.
async fn close_with_error(client: &mut (impl AsyncWrite + Unpin), error: &Error) {
    let mut out = Vec::new();
    backend::error(&mut out, Severity::Fatal, error, None);
    let graceful_close = async {
        client.write_all(&out).await?;
        client.shutdown().await
    };
    // The connection is closing, so errors cannot be reported.
    let _ = timeout(CLOSE_TIMEOUT, graceful_close).await;
}

/// Authenticates a client and runs its session.
async fn run_session(
    pending: PendingConnection,
    database: &dyn Database,
    deadline: Instant,
    server: Arc<Server>,
    placement: Arc<ThreadPlacement>,
) {
    let address = pending.client.address;
    let Ok(started) = timeout_at(deadline, start(pending, database, &server)).await else { return };
    match started {
        Ok(StartupOutcome::Session(session, process_id, permit)) => {
            let _guard = SessionGuard {
                server: &server,
                process_id,
                _open: GaugeGuard::new(gauge!("atoll_connections", "entrance" => "sql")),
            };
            session.run(placement).await;
            drop(permit);
        }
        Ok(StartupOutcome::Cancelled) | Err((Stop::Disconnected, _)) => {}
        Err((Stop::Fatal(error) | Stop::Failed { error, .. }, mut channel)) => {
            if error.kind() == ErrorKind::InvalidPassword {
                tracing::info!(peer = %address, "{error}");
            }
            server.metrics.record_error(&error);
            reject_login(&mut channel, &error).await;
        }
    }
}

/// Sends a fatal error after any buffered output, and closes the connection.
async fn reject_login(channel: &mut Channel, error: &Error) {
    backend::error(&mut channel.out, Severity::Fatal, error, None);
    channel.mark_all_due();
    channel.close().await;
}

/// Drop guard that unregisters a session, however its task ends.
struct SessionGuard<'a> {
    server: &'a Server,
    process_id: i32,
    _open: GaugeGuard,
}

impl Drop for SessionGuard<'_> {
    fn drop(&mut self) {
        self.server.cancellers.lock().remove(&self.process_id);
    }
}

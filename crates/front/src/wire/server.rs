//! The listener of the wire protocol, its connections, and who may cancel what.
//!
//! Invariant: connections are bounded twice, those that have logged in by `max_connections` and all of them by that number and
//! a margin for logins and cancel requests; what is beyond is closed at once.

use super::backend::{self, Severity};
use super::channel::Channel;
use super::startup::{Arrival, Start, start};
use super::stop::Stop;
use super::threads::{Place, Threads};
use super::workers::Workers;
use crate::access::Access;
use crate::config::{FrontConfig, Limits, Tls};
use crate::entrance::Entrance;
use crate::metrics::{Open, StatementMetrics};
use atoll_model::{Error, ErrorKind};
use atoll_ports::session::{Canceller, Database};
use metrics::gauge;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::rustls;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Connections beyond `max_connections`: those logging in, and cancel requests.
const MARGIN: usize = 128;
/// Time for cancelled statements to end.
const FAREWELL: Duration = Duration::from_secs(2);

/// The entrance for the wire protocol: what all its connections share.
pub(crate) struct Server {
    pub(super) limits: Arc<Limits>,
    pub(super) metrics: Arc<StatementMetrics>,
    pub(super) tls: Option<Arc<rustls::ServerConfig>>,
    pub(super) mock_secret: [u8; 32],
    pub(super) shutdown: CancellationToken,
    /// Where statements run that take longer.
    pub(super) workers: Workers,
    /// One permit for each session.
    pub(super) places: Arc<Semaphore>,
    pub(super) access: Access,
    /// One permit for each connection.
    connections: Arc<Semaphore>,
    threads: Threads,
    tasks: TaskTracker,
    process_ids: AtomicI32,
    cancellers: Mutex<HashMap<i32, (i32, Arc<Canceller>)>>,
}

impl Server {
    /// One whose longer statements run in the runtime that this is called in.
    ///
    /// # Errors
    /// When the operating system gives no threads.
    pub(crate) fn new(
        config: &FrontConfig,
        mock_secret: [u8; 32],
        access: Access,
        shutdown: CancellationToken,
    ) -> io::Result<Self> {
        let limits = config.limits.clone();
        let connections = limits.max_connections.saturating_add(MARGIN).min(Semaphore::MAX_PERMITS);
        Ok(Server {
            places: Arc::new(Semaphore::new(limits.max_connections)),
            limits: Arc::new(limits),
            metrics: Arc::new(StatementMetrics::new("sql")),
            tls: config.tls.as_ref().map(|Tls { sql, .. }| sql.clone()),
            mock_secret,
            shutdown,
            workers: Workers::here(),
            access,
            connections: Arc::new(Semaphore::new(connections)),
            threads: Threads::start(std::thread::available_parallelism()?)?,
            tasks: TaskTracker::new(),
            process_ids: AtomicI32::new(1),
            cancellers: Mutex::default(),
        })
    }

    /// A number for a session that no other open one has.
    pub(super) fn next_process_id(&self) -> i32 {
        loop {
            let id = self.process_ids.fetch_add(1, Ordering::Relaxed) & (crate::http::FIRST_PROCESS_ID - 1);
            if id != 0 && !self.cancellers.lock().contains_key(&id) {
                return id;
            }
        }
    }

    pub(super) fn register(&self, process_id: i32, secret: i32, canceller: Arc<Canceller>) {
        self.cancellers.lock().insert(process_id, (secret, canceller));
    }

    /// Cancels the statement of a session whose secret the client knows. A wrong one is ignored, as the protocol says.
    pub(super) fn cancel(&self, process_id: i32, secret: i32) {
        let found = self.cancellers.lock().get(&process_id).cloned();
        if let Some((right, canceller)) = found
            && right == secret
        {
            canceller.cancel();
        }
    }

    fn cancel_all(&self) {
        for (_, canceller) in self.cancellers.lock().values() {
            canceller.cancel();
        }
    }

    /// Has a connection served on one of the threads, if there may be one more.
    ///
    /// # Errors
    /// `TooManyConnections`
    fn admit<F>(&self, serving: impl FnOnce(Arc<Place>) -> F) -> Result<(), Error>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let permit = self.connections.clone().try_acquire_owned().map_err(|_| too_many())?;
        self.threads.serve(&self.tasks, |place| {
            let serving = serving(place);
            async move {
                serving.await;
                drop(permit);
            }
        });
        Ok(())
    }
}

/// There is no place for another client.
pub(super) fn too_many() -> Error {
    metrics::counter!("atoll_connections_refused_total", "reason" => "too_many").increment(1);
    Error::new(ErrorKind::TooManyConnections, "sorry, too many clients already")
}

/// Serves until shutdown, then until the last connection has ended or been ended.
pub(crate) async fn serve(entrance: Entrance, server: Arc<Server>) {
    let client = |socket: TcpStream, address| {
        // It was accepted by this thread's event loop, and goes to another.
        let Ok(socket) = socket.into_std() else { return };
        let shared = server.clone();
        let serving = |place| async move {
            let Ok(socket) = TcpStream::from_std(socket) else { return };
            connection(socket, address, shared, place).await;
        };
        // One too many is closed at once.
        let _ = server.admit(serving);
    };
    entrance.admit(client).await;
    server.tasks.close();
    if timeout(server.limits.shutdown_grace, server.tasks.wait()).await.is_err() {
        server.cancel_all();
        if timeout(FAREWELL, server.tasks.wait()).await.is_err() {
            server.threads.end();
            server.tasks.wait().await;
        }
    }
}

/// Serves a client that has come to this node.
async fn connection(socket: TcpStream, address: SocketAddr, server: Arc<Server>, place: Arc<Place>) {
    // Answers are written whole: waiting for more to send would only delay them.
    let _ = socket.set_nodelay(true);
    // A client whose machine is gone is noticed within minutes.
    let keepalive =
        socket2::TcpKeepalive::new().with_time(Duration::from_secs(120)).with_interval(Duration::from_secs(20));
    let _ = socket2::SockRef::from(&socket).set_tcp_keepalive(&keepalive);
    let deadline = Instant::now() + server.limits.authentication_timeout;
    let arriving = Arrival::accept(socket, address, &server);
    let Ok(Ok(mut arrival)) = timeout_at(deadline, arriving).await else { return };
    match server.access.open().await {
        Ok(database) => session(arrival, &*database, deadline, server, place).await,
        Err(error) => {
            server.metrics.error(&error);
            farewell(&mut arrival.stream, &error).await;
        }
    }
}

/// Ends a client's stream in an orderly way, after a last word. The client may be gone: that is not waited for.
async fn farewell(client: &mut (impl AsyncWrite + Unpin), last_word: &Error) {
    let mut out = Vec::new();
    backend::error(&mut out, Severity::Fatal, last_word, None);
    let orderly = async {
        client.write_all(&out).await?;
        client.shutdown().await
    };
    // Either way there is nobody left to tell.
    let _ = timeout(FAREWELL, orderly).await;
}

/// Serves a client.
async fn session(arrival: Arrival, database: &dyn Database, deadline: Instant, server: Arc<Server>, place: Arc<Place>) {
    let address = arrival.client.address;
    let Ok(started) = timeout_at(deadline, start(arrival, database, &server)).await else { return };
    match started {
        Ok(Start::Session(session, process_id, permit)) => {
            let _leave = Leave {
                server: &server,
                process_id,
                _open: Open::new(gauge!("atoll_connections", "entrance" => "sql")),
            };
            session.run(place).await;
            drop(permit);
        }
        Ok(Start::Cancelled) | Err((Stop::Gone, _)) => {}
        Err((Stop::Fatal(error) | Stop::Failed { error, .. }, mut channel)) => {
            if error.kind() == ErrorKind::InvalidPassword {
                tracing::info!(peer = %address, "{error}");
            }
            server.metrics.error(&error);
            refuse(&mut channel, &error).await;
        }
    }
}

/// Tells a client behind what it has been told already.
async fn refuse(channel: &mut Channel, error: &Error) {
    backend::error(&mut channel.out, Severity::Fatal, error, None);
    channel.all_due();
    channel.close().await;
}

/// Forgets a session however its task ends.
struct Leave<'a> {
    server: &'a Server,
    process_id: i32,
    _open: Open,
}

impl Drop for Leave<'_> {
    fn drop(&mut self) {
        self.server.cancellers.lock().remove(&self.process_id);
    }
}

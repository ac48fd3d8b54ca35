//! Accepts wire protocol connections, and runs the session of each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_model::Error;
use atoll_ports::session::Database;
use metrics::gauge;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::backend::{self, Severity};
use super::channel::Channel;
use super::server::Server;
use super::startup::{PendingConnection, StartupOutcome, start};
use super::stop::Stop;
use super::threads::ThreadPlacement;
use crate::listener::ClientListener;
use crate::metrics::GaugeGuard;
use crate::statement_metrics::record_error;

/// Timeout for cancelled statements to stop at shutdown, and for sending a final error to a client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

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
            record_error(&error);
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
            record_error(&error);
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

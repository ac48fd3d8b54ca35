//! The client side. Each event loop has one connection to each address for each traffic class, opened on first use and
//! reopened if it is lost.

use super::Options;
use super::connection::connect;
use super::framed::Connection;
use super::identity::LocalIdentity;
use super::timeout::{before, elapse};
use super::traffic::{CallKind, MAX_ATTEMPTS, TrafficClass, keeps_closing, request_counter};
use crate::per_event_loop::{PerEventLoop, current_event_loop};
use atoll_macros::dyn_async;
use atoll_model::ClusterId;
use atoll_ports::task::TaskScope;
use atoll_ports::transport::{RpcError, RpcStream, Service, Transport, check_message_size};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;

/// If a request with at least this timeout times out, the connections to its node are replaced.
const MIN_SUSPECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections are kept if the node has sent anything within this time. Only its handler is slow then, and new TLS
/// handshakes would add to its load and delay its leases.
const MIN_SUSPECT_SILENCE: Duration = Duration::from_millis(500);

/// A node's client for reaching other nodes.
pub struct TcpTransport(Arc<ConnectionCache>);

struct ConnectionCache {
    options: Options,
    identity: LocalIdentity,
    /// Drives the connections that multi-threaded runtimes share. If the first caller's runtime did, statements that
    /// occupy its threads could delay heartbeats.
    shared: TaskScope,
    control: PerEventLoop<ConnectionTable>,
    data: PerEventLoop<ConnectionTable>,
    relayed: PerEventLoop<ConnectionTable>,
    /// The tasks of all connections to each address, including those that are being opened or accept no new calls.
    tasks: Mutex<HashMap<String, Vec<AbortHandle>>>,
}

/// The connections of one event loop and traffic class, by address.
type ConnectionTable = Mutex<HashMap<String, ConnectionSlot>>;

/// The state of a connection. A failed connection attempt is removed from the table.
enum ConnectionSlot {
    Open(Arc<Connection>),
    Connecting(Shared<BoxFuture<'static, Result<Arc<Connection>, RpcError>>>),
}

impl TcpTransport {
    /// Creates the client. Connections are opened on demand.
    pub fn new(options: Options) -> Self {
        TcpTransport(Arc::new(ConnectionCache {
            identity: options.local_identity(),
            options,
            shared: TaskScope::current(),
            control: PerEventLoop::default(),
            data: PerEventLoop::default(),
            relayed: PerEventLoop::default(),
            tasks: Mutex::default(),
        }))
    }

    /// Sets the node's cluster. Until then it may call only the service needed for joining, [`Service::Consensus`].
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.0.identity.set_cluster(cluster);
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport").field("options", &self.0.options).finish_non_exhaustive()
    }
}

#[dyn_async]
impl Transport for TcpTransport {
    async fn call(
        &self,
        address: &str,
        service: Service,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        check_message_size(service, &payload).map_err(RpcError::Unreachable)?;
        let mut deadline = pin!(elapse(timeout));
        let timeout_message = || format!("no response within {timeout:?}");
        let class = TrafficClass::of(service, CallKind::Unary);
        for _ in 0..MAX_ATTEMPTS {
            let connection = before(deadline.as_mut(), self.0.connection(address, class));
            let connection = connection.await.ok_or_else(|| RpcError::unreachable(address, timeout_message()))??;
            request_counter(service).increment(1);
            let response = connection.call(&self.0.identity, address, service, payload.clone());
            let Some(response) = before(deadline.as_mut(), response).await else {
                if timeout >= MIN_SUSPECT_TIMEOUT && connection.silence() >= MIN_SUSPECT_SILENCE {
                    self.0.evict_connections(address);
                }
                return Err(RpcError::no_response(address, timeout_message()));
            };
            if let Some(response) = response {
                return response;
            }
        }
        Err(keeps_closing(address))
    }

    async fn open_stream(&self, address: &str, service: Service, first_message: Bytes) -> Result<RpcStream, RpcError> {
        check_message_size(service, &first_message).map_err(RpcError::Unreachable)?;
        let class = TrafficClass::of(service, CallKind::Streaming);
        for _ in 0..MAX_ATTEMPTS {
            let connection = self.0.connection(address, class).await?;
            if let Some(stream) = connection.open_stream(&self.0.identity, service, first_message.clone()).await {
                return Ok(stream);
            }
        }
        Err(keeps_closing(address))
    }

    fn fail_pending(&self, address: &str) {
        let tasks = self.0.tasks.lock().remove(address);
        for connections in self.0.all_tables() {
            connections.lock().remove(address);
        }
        tasks.into_iter().flatten().for_each(|task| task.abort());
    }

    fn route_generation(&self) -> u64 {
        0
    }
}

impl ConnectionCache {
    /// Returns the connection to an address, opening it if necessary. Concurrent callers share one attempt.
    async fn connection(self: &Arc<Self>, address: &str, class: TrafficClass) -> Result<Arc<Connection>, RpcError> {
        let connecting = {
            let table = self.table(class);
            let mut connections = table.lock();
            match connections.get(address) {
                Some(ConnectionSlot::Open(connection)) if !connection.is_closed() => {
                    return Ok(connection.clone());
                }
                Some(ConnectionSlot::Connecting(connecting)) if connecting.peek().is_none() => connecting.clone(),
                _ => {
                    // Remove closed connections, because addresses change as nodes join and leave.
                    connections
                        .retain(|_, slot| !matches!(slot, ConnectionSlot::Open(connection) if connection.is_closed()));
                    let connecting = self.clone().spawn_connect(address.to_owned(), class).boxed().shared();
                    connections.insert(address.to_owned(), ConnectionSlot::Connecting(connecting.clone()));
                    connecting
                }
            }
        };
        connecting.await
    }

    fn table(&self, class: TrafficClass) -> Arc<ConnectionTable> {
        match class {
            TrafficClass::Control => self.control.get(),
            TrafficClass::Data => self.data.get(),
            TrafficClass::Relayed => self.relayed.get(),
        }
    }

    fn all_tables(&self) -> Vec<Arc<ConnectionTable>> {
        [self.control.all(), self.data.all(), self.relayed.all()].concat()
    }

    /// Stops using the existing connections to an unresponsive node, on all event loops, because they may be dead.
    /// Later calls open new ones.
    fn evict_connections(&self, address: &str) {
        for connections in self.all_tables() {
            let mut connections = connections.lock();
            if matches!(connections.get(address), Some(ConnectionSlot::Open(_))) {
                connections.remove(address);
            }
        }
    }

    /// Connects in a separate task, so that the attempt can complete even if every caller times out first.
    async fn spawn_connect(self: Arc<Self>, address: String, class: TrafficClass) -> Result<Arc<Connection>, RpcError> {
        let to = address.clone();
        let table = self.table(class);
        let tasks = if current_event_loop().is_none() { self.shared.clone() } else { TaskScope::default() };
        let cache = self.clone();
        let weak_cache = Arc::downgrade(&self);
        let target = address.clone();
        // Evict the connections, so that the next connection resolves the host name again.
        let on_misdirected = move || {
            if let Some(cache) = weak_cache.upgrade() {
                cache.evict_connections(&target);
            }
        };
        let connecting = tasks.spawn(async move {
            let outcome = connect(&address, class, &cache.options, on_misdirected).await;
            if let Ok(connection) = &outcome {
                cache.register_task(&address, connection.task.clone());
            }
            let mut connections = table.lock();
            match &outcome {
                Ok(connection) => drop(connections.insert(address, ConnectionSlot::Open(connection.clone()))),
                Err(_) => drop(connections.remove(&address)),
            }
            outcome
        });
        self.register_task(&to, connecting.abort_handle());
        connecting.await.unwrap_or_else(|_| Err(RpcError::unreachable(&to, "the attempt to connect was aborted")))
    }

    fn register_task(&self, address: &str, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|_, tasks| {
            tasks.retain(|task| !task.is_finished());
            !tasks.is_empty()
        });
        tasks.entry(address.to_owned()).or_default().push(task);
    }
}

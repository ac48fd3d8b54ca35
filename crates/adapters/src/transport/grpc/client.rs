//! The client side. Each event loop has one connection to each address for each traffic class, opened on first use and
//! reopened if it is lost.

use super::Options;
use super::call::{CallKind, decode_response};
use super::connection::{Connection, connect};
use super::envelope::Envelope;
use super::identity::LocalIdentity;
use super::streaming::{describe_receive_error, drain, error_chain, forward_incoming, outgoing_envelopes};
use super::traffic::TrafficClass;
use crate::per_event_loop::{PerEventLoop, current_event_loop};
use atoll_macros::dyn_async;
use atoll_model::ClusterId;
use atoll_ports::transport::{RpcError, RpcStream, Service, Transport, check_message_size};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::{StreamExt, stream};
use hyper::{Request, StatusCode};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;
use tonic::body::Body;

/// If a request with at least this timeout times out, the connections to its node are replaced.
const MIN_SUSPECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's gRPC client for reaching other nodes.
pub struct GrpcTransport(Arc<ConnectionCache>);

struct ConnectionCache {
    options: Options,
    identity: LocalIdentity,
    /// The runtime that drives the connections which multi-threaded runtimes share. If the first caller's runtime did,
    /// statements that occupy its threads could delay heartbeats.
    runtime: Option<Handle>,
    control: PerEventLoop<ConnectionTable>,
    data: PerEventLoop<ConnectionTable>,
    /// The tasks of all connections to each address, including connections that no longer accept new calls.
    tasks: Mutex<HashMap<String, Vec<AbortHandle>>>,
}

/// The connections of one event loop and traffic class, by address.
type ConnectionTable = Mutex<HashMap<String, ConnectionSlot>>;

/// The state of a connection. A failed connection attempt is removed from the table.
enum ConnectionSlot {
    Open(Connection),
    Connecting(Shared<BoxFuture<'static, Result<Connection, RpcError>>>),
}

impl GrpcTransport {
    /// Creates the client. Connections are opened on demand.
    pub fn new(options: Options) -> Self {
        GrpcTransport(Arc::new(ConnectionCache {
            identity: options.local_identity(),
            options,
            runtime: Handle::try_current().ok(),
            control: PerEventLoop::default(),
            data: PerEventLoop::default(),
            tasks: Mutex::default(),
        }))
    }

    /// Sets the node's cluster. Until then it may call only the service needed for joining, [`Service::Consensus`].
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.0.identity.set_cluster(cluster);
    }
}

impl fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcTransport").field("options", &self.0.options).finish_non_exhaustive()
    }
}

#[dyn_async]
impl Transport for GrpcTransport {
    async fn call(
        &self,
        address: &str,
        service: Service,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        check_message_size(service, &payload).map_err(RpcError::Unreachable)?;
        let deadline = Instant::now() + timeout;
        let timeout_message = || format!("no response within {timeout:?}");
        let class = TrafficClass::of(service, CallKind::Unary);
        let connection = timeout_at(deadline, self.0.connection(address, class));
        let connection = connection.await.map_err(|_| RpcError::unreachable(address, timeout_message()))??;
        request_counter(service).increment(1);
        let payload = stream::once(ready(Envelope::Message(payload)));
        let codec = self.0.options.codec();
        let request = CallKind::Unary.request(&connection.authority, service, self.0.identity.header(), codec, payload);
        let response = async {
            match self.0.send(address, class, connection, request).await?.message().await {
                Ok(Some(Envelope::Message(response))) => Ok(response),
                Ok(Some(Envelope::Error(error))) => Err(RpcError::Remote(error)),
                Ok(Some(Envelope::End) | None) => Err(RpcError::no_response(address, "connection was closed")),
                Err(status) => Err(RpcError::no_response(
                    address,
                    describe_receive_error(&status, &format!("the node at {address}")),
                )),
            }
        };
        timeout_at(deadline, response).await.unwrap_or_else(|_| {
            if timeout >= MIN_SUSPECT_TIMEOUT {
                self.0.evict_connections(address);
            }
            Err(RpcError::no_response(address, timeout_message()))
        })
    }

    async fn open_stream(&self, address: &str, service: Service, first_message: Bytes) -> Result<RpcStream, RpcError> {
        check_message_size(service, &first_message).map_err(RpcError::Unreachable)?;
        let class = TrafficClass::of(service, CallKind::Streaming);
        let connection = self.0.connection(address, class).await?;
        let (local_end, transport_end) = RpcStream::pair();
        let (receiving, receiver_closed) = oneshot::channel::<()>();
        let (sending, send_closed) = oneshot::channel::<()>();
        let requests = request_counter(service);
        let envelopes = stream::once(ready(Envelope::Message(first_message)))
            .chain(outgoing_envelopes(transport_end.incoming))
            .inspect(move |envelope| requests.increment(u64::from(matches!(envelope, Envelope::Message(_)))))
            // This yields nothing, but keeps the HTTP/2 stream open while the local side is receiving.
            .chain(stream::once(receiver_closed).filter_map(|_| ready(None)))
            .take_until(send_closed);
        let codec = self.0.options.codec();
        let request =
            CallKind::Streaming.request(&connection.authority, service, self.0.identity.header(), codec, envelopes);
        let (connections, address, to) = (self.0.clone(), address.to_owned(), transport_end.outgoing);
        tokio::spawn(async move {
            let received = match connections.send(&address, class, connection, request).await {
                Ok(mut responses) => {
                    forward_incoming(&mut responses, &format!("the node at {address}"), &to).await.map(|()| responses)
                }
                Err(failure) => Err(failure.error()),
            };
            match received {
                Ok(responses) => {
                    drop((to, receiving));
                    drain(responses).await;
                    drop(sending);
                }
                Err(error) => {
                    drop(sending);
                    let _ = to.fail(error).await;
                }
            }
        });
        Ok(local_end)
    }

    fn fail_pending(&self, address: &str) {
        // The next caller finds the connections closed and replaces them.
        let tasks = self.0.tasks.lock().remove(address);
        tasks.into_iter().flatten().for_each(|task| task.abort());
    }
}

/// Returns the counter of calls, and of messages sent on the streams that this node has opened.
fn request_counter(service: Service) -> metrics::Counter {
    metrics::counter!("atoll_cluster_requests_total", "service" => service.name())
}

impl ConnectionCache {
    /// Returns the connection to an address, opening it if necessary. Concurrent callers share one attempt.
    async fn connection(self: &Arc<Self>, address: &str, class: TrafficClass) -> Result<Connection, RpcError> {
        let connecting = {
            let table = self.table(class);
            let mut connections = table.lock();
            match connections.get(address) {
                Some(ConnectionSlot::Open(connection)) if !connection.requests.is_closed() => {
                    return Ok(connection.clone());
                }
                Some(ConnectionSlot::Connecting(connecting)) if connecting.peek().is_none() => connecting.clone(),
                _ => {
                    // Remove closed connections, because addresses change as nodes join and leave.
                    connections.retain(
                        |_, slot| !matches!(slot, ConnectionSlot::Open(connection) if connection.requests.is_closed()),
                    );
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
        }
    }

    /// Stops using the existing connections to an unresponsive node, on all event loops, because they may be dead.
    /// Later calls open new ones.
    fn evict_connections(&self, address: &str) {
        for connections in self.control.all().into_iter().chain(self.data.all()) {
            let mut connections = connections.lock();
            if matches!(connections.get(address), Some(ConnectionSlot::Open(_))) {
                connections.remove(address);
            }
        }
    }

    /// Connects in a separate task, so that the attempt can complete even if every caller times out first.
    async fn spawn_connect(self: Arc<Self>, address: String, class: TrafficClass) -> Result<Connection, RpcError> {
        let (to, table) = (address.clone(), self.table(class));
        let runtime = self.runtime.clone().filter(|_| current_event_loop().is_none()).unwrap_or_else(Handle::current);
        let connecting = runtime.spawn(async move {
            let outcome = connect(&address, &self.options).await;
            if let Ok(connection) = &outcome {
                let mut tasks = self.tasks.lock();
                tasks.retain(|_, tasks| {
                    tasks.retain(|task| !task.is_finished());
                    !tasks.is_empty()
                });
                tasks.entry(address.clone()).or_default().push(connection.task.clone());
            }
            let mut connections = table.lock();
            match &outcome {
                Ok(connection) => drop(connections.insert(address, ConnectionSlot::Open(connection.clone()))),
                Err(_) => drop(connections.remove(&address)),
            }
            outcome
        });
        connecting.await.unwrap_or_else(|panic| Err(RpcError::unreachable(&to, panic)))
    }

    /// Sends a request and waits for the response headers. If the connection was closed before the request was sent,
    /// retries once on a new one.
    async fn send(
        self: &Arc<Self>,
        address: &str,
        class: TrafficClass,
        mut connection: Connection,
        mut request: Request<Body>,
    ) -> Result<Streaming<Envelope>, RpcError> {
        for _ in 0..2 {
            match connection.requests.try_send_request(request).await {
                Ok(response) if response.status() == StatusCode::MISDIRECTED_REQUEST => {
                    // Evict the connections, so that the next connection resolves the host name again.
                    self.evict_connections(address);
                    return Err(RpcError::unreachable(address, "the address belongs to another node"));
                }
                Ok(response) => return Ok(decode_response(response)),
                Err(mut error) => match error.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(RpcError::no_response(address, error_chain(error.error()))),
                },
            }
            connection = self.connection(address, class).await?;
        }
        Err(RpcError::unreachable(address, "the node keeps closing its connections"))
    }
}

//! The client's end of a gRPC connection.

use super::call::decode_response;
use super::streaming::{describe_receive_error, drain, error_chain, forward_incoming, outgoing_envelopes};
use super::{CONNECTION_WINDOW, FRAME_BYTES};
use crate::transport::sockets;
use crate::transport::tcp::envelope::{Codec, Envelope};
use crate::transport::tcp::identity::LocalIdentity;
use crate::transport::tcp::traffic::{CallKind, MAX_ATTEMPTS, TrafficClass, keeps_closing, request_counter};
use crate::transport::tcp::{Options, STREAM_WINDOW};
use atoll_ports::transport::{RpcError, RpcStream, Service};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::http::uri::Authority;
use hyper::rt::Executor;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::future::ready;
use std::io;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tonic::Streaming;
use tonic::body::Body;

/// The cache that a connection came from, which replaces it if a request could not be sent.
pub(in crate::transport::tcp) trait ConnectionSource: Send + Sync + 'static {
    fn codec(&self) -> Codec;
    fn identity(&self) -> &LocalIdentity;
    fn evict(&self, address: &str);
    fn reconnect<'a>(
        self: &'a Arc<Self>,
        address: &'a str,
        class: TrafficClass,
    ) -> BoxFuture<'a, Result<Connection, RpcError>>;
}

/// A connection to a node. Clones share it, and it closes when the last one is dropped.
#[derive(Clone)]
pub(in crate::transport::tcp) struct Connection {
    requests: SendRequest<Body>,
    authority: Authority,
    /// The task that owns the socket. Aborting it ends all calls.
    pub task: AbortHandle,
}

impl Connection {
    /// Performs the HTTP/2 handshake.
    pub async fn start(
        socket: impl sockets::Connection + 'static,
        address: &str,
        options: &Options,
    ) -> io::Result<Connection> {
        let authority = Authority::try_from(address).map_err(io::Error::other)?;
        let tasks = Tasks::default();
        let (requests, connection) = Builder::new(tasks.clone())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES)
            .max_local_error_reset_streams(None)
            .keep_alive_interval(options.keepalive_timeout / 2)
            .keep_alive_timeout(options.keepalive_timeout / 2)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(socket))
            .await
            .map_err(io::Error::other)?;
        // A connection error is reported to the calls that it ends.
        let calls = tokio::spawn(connection).abort_handle();
        Ok(Connection { requests, authority, task: tasks.0.get().cloned().unwrap_or(calls) })
    }

    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    pub async fn call(
        self,
        connections: &Arc<impl ConnectionSource>,
        address: &str,
        service: Service,
        payload: Bytes,
    ) -> Result<Bytes, RpcError> {
        let class = TrafficClass::of(service, CallKind::Unary);
        let codec = connections.codec();
        let payload = stream::once(ready(Envelope::Message(payload)));
        let request = CallKind::Unary.request(&self.authority, service, connections.identity(), codec, payload);
        match self.send(connections, address, class, request).await?.message().await {
            Ok(Some(Envelope::Message(response))) => Ok(response),
            Ok(Some(Envelope::Error(error))) => Err(RpcError::Remote(error)),
            Ok(Some(Envelope::End) | None) => Err(RpcError::no_response(address, "connection was closed")),
            Err(status) => {
                Err(RpcError::no_response(address, describe_receive_error(&status, &format!("the node at {address}"))))
            }
        }
    }

    pub fn open_stream(
        self,
        connections: &Arc<impl ConnectionSource>,
        address: &str,
        service: Service,
        first_message: Bytes,
    ) -> RpcStream {
        let class = TrafficClass::of(service, CallKind::Streaming);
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
        let codec = connections.codec();
        let request = CallKind::Streaming.request(&self.authority, service, connections.identity(), codec, envelopes);
        let connections = connections.clone();
        let address = address.to_owned();
        let to = transport_end.outgoing;
        tokio::spawn(async move {
            let received = match self.send(&connections, &address, class, request).await {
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
        local_end
    }

    /// Sends a request and waits for the response headers. If the connection was closed before the request was sent,
    /// retries on a new one.
    async fn send(
        mut self,
        connections: &Arc<impl ConnectionSource>,
        address: &str,
        class: TrafficClass,
        mut request: Request<Body>,
    ) -> Result<Streaming<Envelope>, RpcError> {
        for _ in 0..MAX_ATTEMPTS {
            match self.requests.try_send_request(request).await {
                Ok(response) if response.status() == StatusCode::MISDIRECTED_REQUEST => {
                    // Evict the connections, so that the next connection resolves the host name again.
                    connections.evict(address);
                    return Err(RpcError::unreachable(address, "the address belongs to another node"));
                }
                Ok(response) => return Ok(decode_response(response)),
                Err(mut error) => match error.take_message() {
                    Some(unsent) => request = unsent,
                    None => return Err(RpcError::no_response(address, error_chain(error.error()))),
                },
            }
            self = connections.reconnect(address, class).await?;
        }
        Err(keeps_closing(address))
    }
}

/// Spawns the tasks of a connection and records the first, which owns the socket. The others end with it.
#[derive(Clone, Default)]
struct Tasks(Arc<OnceLock<AbortHandle>>);

impl<F> Executor<F> for Tasks
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    fn execute(&self, task: F) {
        let task = tokio::spawn(task);
        self.0.get_or_init(|| task.abort_handle());
    }
}

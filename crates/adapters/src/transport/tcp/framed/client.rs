//! The client's end of a framed connection.
//!
//! Invariant: a method returns `None` only if nothing of its request has been written to the socket.

use super::channel::Interruption;
use super::driver::{Driver, Link};
use super::endpoint::Endpoint;
use super::frame::{Frame, kind};
use super::multiplexer::{Event, Multiplexer, Role};
use crate::transport::sockets;
use crate::transport::tcp::Options;
use crate::transport::tcp::envelope::Envelope;
use crate::transport::tcp::identity::LocalIdentity;
use crate::transport::tcp::traffic::{CallKind, request_counter};
use atoll_ports::task;
use atoll_ports::transport::{RpcError, RpcStream, Service};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

/// A connection to a node. Once it is dropped, it closes after its last stream.
pub(in crate::transport::tcp) struct Connection {
    link: Arc<Link>,
    permits: Arc<Semaphore>,
    /// The task that owns the socket. Aborting it ends all calls.
    pub task: AbortHandle,
}

impl Connection {
    /// Starts the driver on the current runtime. It calls `on_misdirected` if `address` has led to another node.
    pub fn start(
        socket: Box<dyn sockets::Connection>,
        address: &str,
        options: &Options,
        on_misdirected: impl Fn() + Send + 'static,
    ) -> Connection {
        let link = Link::new(Role::Client, options.codec());
        link.peer.get_or_init(|| format!("the node at {address}"));
        let permits = link.with(|multiplexer| {
            multiplexer.send_control(Frame::with_text(kind::TARGET, 0, address));
            multiplexer.permits.clone()
        });
        let driver = Driver::new(link.clone(), socket, options, move |event| {
            if matches!(event, Event::Misdirected) {
                on_misdirected();
            }
        });
        let task = task::spawn(driver.run(format!("connection to {address}"))).abort_handle();
        Connection { link, permits, task }
    }

    /// Returns true if the connection accepts no more calls.
    pub fn is_closed(&self) -> bool {
        self.permits.is_closed()
    }

    /// Returns the time since the node last sent anything.
    pub fn silence(&self) -> Duration {
        self.link.last_read().elapsed()
    }

    pub async fn call(
        &self,
        from: &LocalIdentity,
        address: &str,
        service: Service,
        request: Bytes,
    ) -> Option<Result<Bytes, RpcError>> {
        let endpoint = self.open(from, service, CallKind::Unary, request).await?;
        let response = endpoint.receive().await;
        Some(match response {
            Ok(Envelope::Message(response)) => Ok(response),
            Ok(Envelope::Error(error)) => Err(RpcError::Remote(error)),
            Ok(Envelope::End) => Err(RpcError::no_response(address, Interruption::Closed)),
            Err(Interruption::Unsent) => return None,
            Err(reason @ Interruption::Misdirected) => Err(RpcError::unreachable(address, reason)),
            Err(reason) => Err(RpcError::no_response(address, reason)),
        })
    }

    pub async fn open_stream(&self, from: &LocalIdentity, service: Service, opening: Bytes) -> Option<RpcStream> {
        let endpoint = self.open(from, service, CallKind::Streaming, opening).await?;
        let requests = request_counter(service);
        requests.increment(1);
        Some(endpoint.into_stream(requests))
    }

    async fn open(&self, from: &LocalIdentity, service: Service, call: CallKind, first: Bytes) -> Option<Endpoint> {
        let permit = self.permits.clone().acquire_owned().await.ok()?;
        let first = self.link.codec.seal(Envelope::Message(first));
        let id = self.link.with(|multiplexer| {
            // Read the identity under the lock, so that an older one never replaces a newer one.
            multiplexer.identify(from.encoded());
            multiplexer.open(permit, service, call, first)
        })?;
        Some(Endpoint::new(self.link.clone(), id))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.link.with(Multiplexer::drain);
    }
}

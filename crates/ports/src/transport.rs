//! The RPC interface between the nodes of a cluster: unary calls and bidirectional streams.
//!
//! Nodes are addressed by `host:port`, because that is all that a joining node has. Every implementation must satisfy
//! this contract, which a conformance suite in `adapters` checks:
//!
//! * Messages arrive intact and at most once, and those of a stream arrive in order. Corruption ends the stream.
//! * A node only communicates with nodes of its own cluster that run a compatible version. Others are rejected with a
//!   [`RpcError::Remote`] that gives the reason.
//! * A handler is never cancelled. It runs to completion even if the caller goes away or is disconnected.
//! * Every wait is bounded. A call ends at its deadline. A stream ends when either side drops it or the peer is silent
//!   for longer than the transport's timeout. A slow reader blocks only its own sender.
//! * The size of a message ([`MAX_MESSAGE_BYTES`]) and the number of messages in flight on a stream are bounded.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum size of a message, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The maximum number of messages buffered at each end of a stream.
pub const STREAM_BUFFER_MESSAGES: usize = 16;

/// The maximum size of a message that another node relays, including the relay's header.
pub const MAX_RELAYED_BYTES: usize = MAX_MESSAGE_BYTES + (4 << 10);

/// Checks the size of a request or response against [`MAX_MESSAGE_BYTES`]. Every transport must call this.
/// [`Outgoing::send`] performs its own check.
///
/// # Errors
/// `ProgramLimit`.
pub fn check_message_size(service: Service, message: &Bytes) -> Result<(), Error> {
    let limit = if service == Service::Detours { MAX_RELAYED_BYTES } else { MAX_MESSAGE_BYTES };
    check_size_limit(limit, message)
}

fn check_size_limit(limit: usize, message: &Bytes) -> Result<(), Error> {
    if message.len() <= limit {
        return Ok(());
    }
    let message = format!("message of {} bytes to another node exceeds the limit of {limit} bytes", message.len());
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

/// The service that a message is addressed to, which determines its handler.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Service {
    /// Heartbeats and gossip.
    Membership,
    /// The replicated state machine, including requests to join it.
    Consensus,
    /// Access to the remote node's sites.
    Sites,
    /// Coordination between nodes that run transactions on the same tables.
    Transactions,
    /// Timestamp servers.
    Timestamps,
    /// Relaying to a third node that the sender cannot reach directly.
    Detours,
    /// The replica groups whose log replication this node runs.
    Groups,
    /// The node's replicas of leaderless tables.
    Leaderless,
    /// The high-water marks of the nodes' stores, which reveal a store that has lost commits.
    HighWaterMarks,
    /// Checking whether the node belongs to a cluster, and creating a new one.
    Bootstrap,
    /// The tasks of distributed queries, and the rows that they exchange.
    Exchange,
    /// The latency and the free space of the node's disk.
    Disks,
    /// Reports of a node whose store is damaged.
    Resets,
}

impl Service {
    /// All services.
    pub const ALL: &'static [Service] = &[
        Service::Membership,
        Service::Consensus,
        Service::Sites,
        Service::Transactions,
        Service::Timestamps,
        Service::Detours,
        Service::Groups,
        Service::Leaderless,
        Service::HighWaterMarks,
        Service::Bootstrap,
        Service::Exchange,
        Service::Disks,
        Service::Resets,
    ];

    /// Returns the service's name on the wire, which must never change.
    pub fn name(self) -> &'static str {
        match self {
            Service::Membership => "membership",
            Service::Consensus => "consensus",
            Service::Sites => "sites",
            Service::Transactions => "transactions",
            Service::Timestamps => "timestamps",
            Service::Detours => "detours",
            Service::Groups => "groups",
            Service::Leaderless => "leaderless",
            Service::HighWaterMarks => "marks",
            Service::Bootstrap => "bootstrap",
            Service::Exchange => "exchange",
            Service::Disks => "disks",
            Service::Resets => "resets",
        }
    }

    /// Looks up a service by its wire name.
    pub fn by_name(name: &str) -> Option<Service> {
        Self::ALL.iter().copied().find(|service| service.name() == name)
    }
}

/// An RPC failure, classified by whether the request may have been executed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RpcError {
    /// The request was not delivered and had no effect.
    #[error("{0}")]
    Unreachable(Error),
    /// The host refused the connection, so the request had no effect and the process is not running.
    #[error("{0}")]
    ConnectionRefused(Error),
    /// The node runs release 0.3.0 or earlier, and does not speak this protocol. The request had no effect.
    #[error("{0}")]
    Outdated(Error),
    /// The request was sent but no response arrived. It may have been executed.
    #[error("{0}")]
    NoResponse(Error),
    /// The remote node returned an error.
    #[error("{0}")]
    Remote(Error),
}

impl RpcError {
    /// Creates the error for an unreachable node.
    pub fn unreachable(address: &str, reason: impl fmt::Display) -> RpcError {
        RpcError::Unreachable(unavailable(format!("node at {address} cannot be reached: {reason}")))
    }

    /// Creates the error for a node that does not speak this protocol yet.
    pub fn outdated(address: &str) -> RpcError {
        let error = unavailable(format!("the node at {address} still runs release 0.3.0 or earlier"))
            .detail("A rolling upgrade goes from one release to the next.")
            .hint("Stop all nodes and then start them on this release, or upgrade them one release at a time.");
        RpcError::Outdated(error)
    }

    /// Creates the error for a request that got no response.
    pub fn no_response(address: &str, reason: impl fmt::Display) -> RpcError {
        RpcError::NoResponse(unavailable(format!("node at {address} did not respond: {reason}")))
    }

    /// Converts the failure to a client error. If the request was a write, the caller must mark a
    /// [`RpcError::NoResponse`] as indeterminate.
    pub fn error(self) -> Error {
        match self {
            RpcError::Unreachable(error)
            | RpcError::ConnectionRefused(error)
            | RpcError::Outdated(error)
            | RpcError::NoResponse(error)
            | RpcError::Remote(error) => error,
        }
    }
}

impl From<RpcError> for Error {
    fn from(failure: RpcError) -> Error {
        failure.error()
    }
}

fn unavailable(message: String) -> Error {
    Error::new(ErrorKind::SiteUnavailable, message)
}

/// The client side of RPC to other nodes.
#[dyn_async]
pub trait Transport: Send + Sync + fmt::Debug {
    /// Sends a request to the node at `address` and waits at most `timeout` for the response.
    ///
    /// # Errors
    /// Any [`RpcError`].
    async fn call(&self, address: &str, service: Service, request: Bytes, timeout: Duration)
    -> Result<Bytes, RpcError>;

    /// Opens a stream to the node at `address`, with `opening` as its first message. Only the first response confirms
    /// that the peer has accepted the stream.
    ///
    /// # Errors
    /// [`RpcError::Unreachable`], [`RpcError::ConnectionRefused`] or [`RpcError::Outdated`]. Other errors are delivered
    /// on the stream.
    async fn open_stream(&self, address: &str, service: Service, opening: Bytes) -> Result<RpcStream, RpcError>;

    /// Immediately fails all pending calls and streams to `address` with [`RpcError::NoResponse`]. Used when the node
    /// is known not to respond anymore.
    fn fail_pending(&self, address: &str);

    /// Returns a number that changes whenever a route through a relay is given up. Streams keep their route, so callers
    /// should then replace the long-lived ones.
    fn route_generation(&self) -> u64;
}

/// The handler of one [`Service`] on a node.
#[dyn_async]
pub trait RpcHandler: Send + Sync {
    /// Handles a request from another node.
    ///
    /// # Errors
    /// Errors are returned to the caller unchanged.
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes, Error>;

    /// Handles a stream until it ends. Returning closes the stream. An error or a panic also closes it and is delivered
    /// to the peer as the last item.
    ///
    /// # Errors
    /// Errors are delivered to the peer unchanged.
    async fn handle_stream(&self, from: NodeId, opening: Bytes, stream: RpcStream) -> Result<(), Error> {
        let _ = (from, opening, stream);
        Err(Error::unsupported("this service does not support streams"))
    }
}

/// A node's handlers by service. Requests for other services are rejected.
#[derive(Clone, Default)]
pub struct RpcHandlers(BTreeMap<Service, Arc<dyn RpcHandler>>);

impl RpcHandlers {
    /// Registers the handler of a service.
    #[must_use]
    pub fn with(mut self, service: Service, handler: Arc<dyn RpcHandler>) -> Self {
        self.0.insert(service, handler);
        self
    }

    /// Returns the handler of a service.
    ///
    /// # Errors
    /// `NotSupported` if none is registered.
    pub fn of(&self, service: Service) -> Result<&Arc<dyn RpcHandler>, Error> {
        self.0
            .get(&service)
            .ok_or_else(|| Error::unsupported(format!("service {} is not supported by this node", service.name())))
    }
}

impl fmt::Debug for RpcHandlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// One end of a bidirectional stream. Dropping it closes the stream, but messages already sent are still delivered.
///
/// The halves can be dropped separately. Dropping `outgoing` signals end-of-stream to the peer, which may keep sending.
/// On the handler's side, however, end-of-stream is only signaled when the handler returns. After dropping `incoming`,
/// this end may keep sending, and the peer's messages are discarded or fail on its side.
#[derive(Debug)]
pub struct RpcStream {
    /// The sending half.
    pub outgoing: Outgoing,
    /// The receiving half.
    pub incoming: Incoming,
}

/// The sending half of a stream.
#[derive(Clone, Debug)]
pub struct Outgoing(Arc<dyn StreamSender>);

/// The receiving half of a stream.
#[derive(Debug)]
pub struct Incoming(Box<dyn StreamReceiver>);

/// A transport's implementation of [`Outgoing`]. Dropping it ends this direction of the stream.
#[dyn_async]
pub trait StreamSender: Send + Sync + fmt::Debug {
    /// Queues a message or the final error, and returns false if the stream is closed. A cancelled call sends nothing.
    async fn send_item(&self, item: Result<Bytes, Error>) -> bool;

    /// Implements [`Outgoing::closed`].
    async fn wait_until_closed(&self);
}

/// A transport's implementation of [`Incoming`].
pub trait StreamReceiver: Send + Sync + fmt::Debug {
    /// Implements [`Incoming::poll_next`].
    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>>;
}

#[dyn_async]
impl StreamSender for mpsc::Sender<Result<Bytes, Error>> {
    async fn send_item(&self, item: Result<Bytes, Error>) -> bool {
        self.send(item).await.is_ok()
    }

    async fn wait_until_closed(&self) {
        self.closed().await;
    }
}

impl StreamReceiver for mpsc::Receiver<Result<Bytes, Error>> {
    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.poll_recv(context)
    }
}

impl RpcStream {
    /// Creates one end of a stream from a transport's halves.
    pub fn new(sender: impl StreamSender + 'static, receiver: impl StreamReceiver + 'static) -> RpcStream {
        RpcStream { outgoing: Outgoing(Arc::new(sender)), incoming: Incoming(Box::new(receiver)) }
    }

    /// Creates both ends of a stream within this process.
    pub fn pair() -> (RpcStream, RpcStream) {
        let channel = || mpsc::channel::<Result<Bytes, Error>>(STREAM_BUFFER_MESSAGES);
        let (first_sender, second_receiver) = channel();
        let (second_sender, first_receiver) = channel();
        (RpcStream::new(first_sender, first_receiver), RpcStream::new(second_sender, second_receiver))
    }
}

impl Outgoing {
    /// Sends a message, waiting while too many are in flight.
    ///
    /// # Errors
    /// `SiteUnavailable` if the stream is closed; the receiving half then yields the cause. `ProgramLimit` if the
    /// message is too large; it is not sent, and the stream stays open.
    pub async fn send(&self, message: Bytes) -> Result<(), Error> {
        check_size_limit(MAX_MESSAGE_BYTES, &message)?;
        if self.0.send_item(Ok(message)).await { Ok(()) } else { Err(stream_closed()) }
    }

    /// Sends the error that terminates the stream.
    ///
    /// # Errors
    /// As `send`.
    pub async fn fail(&self, error: Error) -> Result<(), Error> {
        if self.0.send_item(Err(error)).await { Ok(()) } else { Err(stream_closed()) }
    }

    /// Waits until the other end has been dropped. Does not return if the peer has merely stopped sending.
    pub async fn closed(&self) {
        self.0.wait_until_closed().await;
    }
}

fn stream_closed() -> Error {
    unavailable("the stream to another node is closed".to_owned())
}

impl Incoming {
    /// Returns the next message, or `None` if the peer has closed the stream cleanly. An error is always the last item.
    /// This method is cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like `next`, for use in `poll` implementations.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.0.poll_item(context)
    }
}

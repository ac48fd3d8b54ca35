//! The RPC interface between the nodes of a cluster: unary calls and bidirectional streams.
//!
//! Nodes are addressed by `host:port`, because that is all that a joining node has. Every implementation must satisfy
//! this contract, which a conformance suite in `adapters` checks:
//!
//! * Messages arrive intact and at most once, and those of a stream arrive in order. Corruption ends the stream.
//! * A node only communicates with nodes of its own cluster that run a compatible version. Others are rejected with a
//!   [`Failure::Answered`] that gives the reason.
//! * A handler is never cancelled. It runs to completion even if the caller goes away or is disconnected.
//! * Every wait is bounded. A call ends at its deadline. A stream ends when either side drops it or the peer is silent
//!   for longer than the transport's timeout. A slow reader blocks only its own sender.
//! * The size of a message ([`MAX_MESSAGE`]) and the number of messages in flight on a stream are bounded.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum size of a message, in bytes.
pub const MAX_MESSAGE: usize = 64 << 20;

/// The maximum number of messages buffered at each end of a stream.
const WAITING: usize = 16;

/// The maximum size of a message that another node relays, including the relay's header.
pub const MAX_PASSED_ON: usize = MAX_MESSAGE + (4 << 10);

/// Checks the size of a request or response against [`MAX_MESSAGE`]. Every transport must call this. [`Outgoing::send`]
/// performs its own check.
///
/// # Errors
/// `ProgramLimit`.
pub fn bounded(service: Service, message: &Bytes) -> Result<(), Error> {
    let most = if service == Service::Detours { MAX_PASSED_ON } else { MAX_MESSAGE };
    within(most, message)
}

fn within(most: usize, message: &Bytes) -> Result<(), Error> {
    if message.len() <= most {
        return Ok(());
    }
    let message = format!("message of {} bytes to another node exceeds the limit of {most} bytes", message.len());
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
    /// The replica groups that the node drives.
    Groups,
    /// The node's replicas of leaderless tables.
    Leaderless,
    /// The high-water marks of the nodes' stores.
    Marks,
    /// Checking whether the node belongs to a cluster, and creating a new one.
    Bootstrap,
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
        Service::Marks,
        Service::Bootstrap,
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
            Service::Marks => "marks",
            Service::Bootstrap => "bootstrap",
        }
    }

    /// Looks up a service by its wire name.
    pub fn by_name(name: &str) -> Option<Service> {
        Self::ALL.iter().copied().find(|service| service.name() == name)
    }
}

/// An RPC failure, classified by whether the request may have been executed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The request was not delivered and had no effect.
    #[error("{0}")]
    Unreached(Error),
    /// The host refused the connection, so the request had no effect and the process is not running.
    #[error("{0}")]
    Absent(Error),
    /// The request was sent but no response arrived. It may have been executed.
    #[error("{0}")]
    Lost(Error),
    /// The remote node returned an error.
    #[error("{0}")]
    Answered(Error),
}

impl Failure {
    /// Creates the error for an unreachable node.
    pub fn unreached(address: &str, why: impl fmt::Display) -> Failure {
        Failure::Unreached(unavailable(format!("node at {address} cannot be reached: {why}")))
    }

    /// Creates the error for a request that got no response.
    pub fn lost(address: &str, why: impl fmt::Display) -> Failure {
        Failure::Lost(unavailable(format!("node at {address} did not respond: {why}")))
    }

    /// Converts the failure to a client error. If the request was a write, the caller must mark a [`Failure::Lost`] as
    /// indeterminate.
    pub fn error(self) -> Error {
        match self {
            Failure::Unreached(error) | Failure::Absent(error) | Failure::Lost(error) | Failure::Answered(error) => {
                error
            }
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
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
    /// Any [`Failure`].
    async fn ask(&self, address: &str, service: Service, question: Bytes, within: Duration) -> Result<Bytes, Failure>;

    /// Opens a stream to the node at `address`, with `opening` as its first message. Only the first response confirms
    /// that the peer has accepted the stream.
    ///
    /// # Errors
    /// [`Failure::Unreached`] or [`Failure::Absent`]. Other errors are delivered on the stream.
    async fn converse(&self, address: &str, service: Service, opening: Bytes) -> Result<Conversation, Failure>;

    /// Immediately fails all pending calls and streams to `address` with [`Failure::Lost`]. Used when the node is known
    /// not to respond anymore.
    fn give_up(&self, address: &str) {
        let _ = address;
    }
}

/// The handler of one [`Service`] on a node.
#[dyn_async]
pub trait Answerer: Send + Sync {
    /// Handles a request from another node.
    ///
    /// # Errors
    /// Errors are returned to the caller unchanged.
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes, Error>;

    /// Handles a stream until it ends. Returning closes the stream. An error or a panic also closes it and is delivered
    /// to the peer as the last item.
    ///
    /// # Errors
    /// Errors are delivered to the peer unchanged.
    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<(), Error> {
        let _ = (from, opening, conversation);
        Err(Error::unsupported("this service does not support streams"))
    }
}

/// A node's handlers by service. Requests for other services are rejected.
#[derive(Clone, Default)]
pub struct Answerers(BTreeMap<Service, Arc<dyn Answerer>>);

impl Answerers {
    /// Registers the handler of a service.
    #[must_use]
    pub fn with(mut self, service: Service, answerer: Arc<dyn Answerer>) -> Self {
        self.0.insert(service, answerer);
        self
    }

    /// Returns the handler of a service.
    ///
    /// # Errors
    /// `NotSupported` if none is registered.
    pub fn of(&self, service: Service) -> Result<&Arc<dyn Answerer>, Error> {
        self.0
            .get(&service)
            .ok_or_else(|| Error::unsupported(format!("service {} is not supported by this node", service.name())))
    }
}

impl fmt::Debug for Answerers {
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
pub struct Conversation {
    /// The sending half.
    pub outgoing: Outgoing,
    /// The receiving half.
    pub incoming: Incoming,
}

/// The sending half of a stream.
#[derive(Clone, Debug)]
pub struct Outgoing(mpsc::Sender<Result<Bytes, Error>>);

/// The receiving half of a stream.
#[derive(Debug)]
pub struct Incoming(mpsc::Receiver<Result<Bytes, Error>>);

impl Conversation {
    /// Creates both ends of a new stream. A transport gives one end to the application and forwards the messages of the
    /// other.
    pub fn pair() -> (Conversation, Conversation) {
        let (there, from_here) = mpsc::channel(WAITING);
        let (here, from_there) = mpsc::channel(WAITING);
        let end = |out, into| Conversation { outgoing: Outgoing(out), incoming: Incoming(into) };
        (end(there, from_there), end(here, from_here))
    }
}

impl Outgoing {
    /// Sends a message, waiting while too many are in flight.
    ///
    /// # Errors
    /// `SiteUnavailable` if the stream is closed; the receiving half then yields the cause. `ProgramLimit` if the
    /// message is too large; it is not sent, and the stream stays open.
    pub async fn send(&self, message: Bytes) -> Result<(), Error> {
        within(MAX_MESSAGE, &message)?;
        self.0.send(Ok(message)).await.map_err(|_| over())
    }

    /// Sends the error that terminates the stream.
    ///
    /// # Errors
    /// As `send`.
    pub async fn fail(&self, error: Error) -> Result<(), Error> {
        self.0.send(Err(error)).await.map_err(|_| over())
    }

    /// Waits until the other end is gone. It is not enough that the peer has stopped sending.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

fn over() -> Error {
    unavailable("the stream to another node is closed".to_owned())
}

impl Incoming {
    /// Returns the next message, or `None` if the peer has closed the stream cleanly. An error is always the last item.
    /// This method is cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        self.0.recv().await
    }

    /// Like `next`, for use in `poll` implementations.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.0.poll_recv(context)
    }
}

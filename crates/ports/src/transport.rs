//! The port between the nodes of a cluster: questions with one answer, and conversations of many messages.
//!
//! Nodes are reached by their addresses (`host:port`), because who looks for a cluster knows no more of it. Contract of every
//! implementation (checked by a conformance suite in `adapters`):
//!
//! * What arrives is what was sent, whole and once; the messages of a conversation arrive in order. Damage ends the conversation.
//! * A node speaks to nodes of its own cluster and of versions that fit: others are refused with the reason, which is a [`Failure::Answered`].
//! * An answerer is never broken off: whoever asked may go or be cut off, and what was begun in their name goes on to its end.
//! * Every wait ends: a question by its deadline; a conversation when either side drops it, or when the other side was silent for longer
//!   than the transport's own time-out. A slow reader holds up its sender, and nobody else.
//! * Messages are bounded ([`MAX_MESSAGE`]), and so are those on their way in one conversation.

use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

/// Bytes of one message at most.
pub const MAX_MESSAGE: usize = 64 << 20;

/// Messages of one conversation that wait at each end at most.
const WAITING: usize = 16;

/// The same of one that another node passes on, with what is added to it.
pub const MAX_PASSED_ON: usize = MAX_MESSAGE + (4 << 10);

/// Refuses a question or an answer that is larger than [`MAX_MESSAGE`]. Every transport asks this; [`Outgoing::send`] does it itself.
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
    let message = format!("a message of {} bytes to another node, where {most} are the limit", message.len());
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

/// What a message is about, and so who answers it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Service {
    /// Heartbeats and gossip.
    Membership,
    /// The replicated state machine, and joining those who have it.
    Consensus,
    /// Sites of the node that is asked.
    Sites,
    /// What nodes that run transactions on the same tables have to agree on.
    Transactions,
    /// Servers of timestamps.
    Timestamps,
    /// The way to a third node, for one that does not reach it.
    Detours,
    /// Replica groups that the node drives.
    Groups,
    /// Its copies of leaderless tables.
    Leaderless,
    /// The high-water marks of the nodes' stores.
    Marks,
    /// Whether the node belongs to a cluster, and the request to found one.
    Bootstrap,
}

impl Service {
    /// All of them.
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

    /// Its name on the wire: never changed.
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

    /// The service of that name.
    pub fn by_name(name: &str) -> Option<Service> {
        Self::ALL.iter().copied().find(|service| service.name() == name)
    }
}

/// Why a question has no answer, and what that says about whether it was taken.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// It did not get there: nothing was done.
    #[error("{0}")]
    Unreached(Error),
    /// Nobody listens at the address, says its host: nothing was done, and the process is gone.
    #[error("{0}")]
    Absent(Error),
    /// It was sent, and no answer has come: it may have been taken.
    #[error("{0}")]
    Lost(Error),
    /// The one who was asked says no.
    #[error("{0}")]
    Answered(Error),
}

impl Failure {
    /// A node that was not reached.
    pub fn unreached(address: &str, why: impl fmt::Display) -> Failure {
        Failure::Unreached(unavailable(format!("node at {address} cannot be reached: {why}")))
    }

    /// A question without an answer.
    pub fn lost(address: &str, why: impl fmt::Display) -> Failure {
        Failure::Lost(unavailable(format!("node at {address} has not answered: {why}")))
    }

    /// The error that it is to a client. Whoever asked for a change has to say of [`Failure::Lost`] that its outcome is not known.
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

/// The way to other nodes.
#[dyn_async]
pub trait Transport: Send + Sync + fmt::Debug {
    /// Asks the node at an address, and waits for the answer no longer than given.
    ///
    /// # Errors
    /// Each [`Failure`].
    async fn ask(&self, address: &str, service: Service, question: Bytes, within: Duration) -> Result<Bytes, Failure>;

    /// Begins a conversation with the node at an address. `opening` is its first message. That it was taken is known from the first answer, not
    /// from the return of this call.
    ///
    /// # Errors
    /// [`Failure::Unreached`], [`Failure::Absent`]; the others come in the conversation.
    async fn converse(&self, address: &str, service: Service, opening: Bytes) -> Result<Conversation, Failure>;

    /// It is known that nothing more comes back of what was begun with the node at an address: that is [lost](Failure::Lost) at once.
    fn give_up(&self, address: &str) {
        let _ = address;
    }
}

/// Who answers for one [`Service`] of a node.
#[dyn_async]
pub trait Answerer: Send + Sync {
    /// Answers a question of another node.
    ///
    /// # Errors
    /// They go to the one who asked, as they are.
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes, Error>;

    /// Holds a conversation to its end. Returning ends it; so does an error, or a panic, of which the other side hears as the last thing.
    ///
    /// # Errors
    /// They go to the other side, as they are.
    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<(), Error> {
        let _ = (from, opening, conversation);
        Err(Error::unsupported("a conversation with this service is not supported"))
    }
}

/// Everything that a node answers. What is not in it is refused.
#[derive(Clone, Default)]
pub struct Answerers(BTreeMap<Service, Arc<dyn Answerer>>);

impl Answerers {
    /// Has a service answered.
    #[must_use]
    pub fn with(mut self, service: Service, answerer: Arc<dyn Answerer>) -> Self {
        self.0.insert(service, answerer);
        self
    }

    /// Who answers for a service.
    ///
    /// # Errors
    /// `NotSupported`: nobody.
    pub fn of(&self, service: Service) -> Result<&Arc<dyn Answerer>, Error> {
        self.0
            .get(&service)
            .ok_or_else(|| Error::unsupported(format!("the service {} at this node is not supported", service.name())))
    }
}

impl fmt::Debug for Answerers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// One end of a conversation. Dropping it ends the conversation; what was sent before still arrives.
///
/// Each half can be dropped alone. Without `outgoing`, the other end hears that nothing more comes, and may go on talking; what an
/// answerer says ends with its return, though, not before. Without `incoming`, an end may go on talking as well, and what the other one says is thrown away, or
/// refused there.
#[derive(Debug)]
pub struct Conversation {
    /// What goes out.
    pub outgoing: Outgoing,
    /// What comes in.
    pub incoming: Incoming,
}

/// The way out of a conversation.
#[derive(Clone, Debug)]
pub struct Outgoing(mpsc::Sender<Result<Bytes, Error>>);

/// The way in.
#[derive(Debug)]
pub struct Incoming(mpsc::Receiver<Result<Bytes, Error>>);

impl Conversation {
    /// Both ends of a new one. A transport hands one to whoever converses, and carries what comes out of the other.
    pub fn pair() -> (Conversation, Conversation) {
        let (there, from_here) = mpsc::channel(WAITING);
        let (here, from_there) = mpsc::channel(WAITING);
        let end = |out, into| Conversation { outgoing: Outgoing(out), incoming: Incoming(into) };
        (end(there, from_there), end(here, from_here))
    }
}

impl Outgoing {
    /// Sends a message, and waits while too many are on their way.
    ///
    /// # Errors
    /// `SiteUnavailable`: the conversation is over; why is the last thing that comes in. `ProgramLimit`: the message is too large, and was
    /// not sent; the conversation goes on.
    pub async fn send(&self, message: Bytes) -> Result<(), Error> {
        within(MAX_MESSAGE, &message)?;
        self.0.send(Ok(message)).await.map_err(|_| over())
    }

    /// Sends the error with which the conversation ends.
    ///
    /// # Errors
    /// As `send`.
    pub async fn fail(&self, error: Error) -> Result<(), Error> {
        self.0.send(Err(error)).await.map_err(|_| over())
    }

    /// Resolves when the other end is gone. That it has only stopped talking is not enough.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}

fn over() -> Error {
    unavailable("the conversation with another node is over".to_owned())
}

impl Incoming {
    /// The next message; `None`: the other end has ended the conversation in order. An error is the last thing that comes. Whoever gives up waiting loses
    /// nothing.
    pub async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        self.0.recv().await
    }

    /// As `next`, for who is polled as well.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.0.poll_recv(context)
    }
}

//! Routes around partial network partitions: two nodes that cannot reach each other communicate through a third node
//! that reaches both.
//!
//! Most network faults affect only some pairs of hosts (a switch port, a firewall rule, a route). A database that
//! treats each node as either up or down handles them badly: a transaction prepared at another node holds locks that
//! its coordinator cannot release. Following Alfatafta, Alkhatib, Alquraan and Al-Kiswany, *Toward a Generic Fault
//! Tolerance Technique for Partial Network Partitioning* (OSDI 2020), the nodes form an overlay network that hides such
//! partitions from the layers above.
//!
//! * A node that cannot reach a peer probes it once more and asks all reachable nodes whether they can reach it. The
//!   first that can becomes the relay.
//! * Both ends first close the direct connections, because transactions on them hold locks until they end.
//! * While a detour exists, the peer is probed directly every second, and the first response ends the detour. Streams
//!   that were opened through the relay keep using it, and end if it fails.
//! * A relay uses only direct connections, so routes cannot loop.
//!
//! A relay is trusted to name the original sender. Every node is an authenticated cluster member and could modify its
//! own rows anyway.
//!
//! Invariant: a [`Failure`] never claims more certainty about delivery than is known, even if the relay detected it.

use super::hand_on;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::{Answerer, Answerers, Conversation, Failure, Service, Transport, bounded};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The interval between checks of whether a node behind a detour is directly reachable again.
const EVERY: Duration = Duration::from_secs(1);

/// The time within which a live node responds to a probe. A shorter timeout is no evidence of a partition.
const SOON: Duration = Duration::from_millis(500);

/// The minimum interval between unsuccessful searches for a route to the same node.
const PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of candidate relays.
const COMPANIONS: usize = 1000;

/// The header of a [`Service::Detours`] request. Any forwarded payload follows it.
#[derive(Serialize, Deserialize)]
enum Question {
    /// Probes the receiver. Returns `()`.
    Here,
    /// Asks the receiver to probe the node at this address. Returns `()` if that succeeds, and an error otherwise.
    Reaches(String),
    /// Asks the receiver to tell the node at this address that the sender has lost its connections to it. Returns `()`.
    Sever(String),
    /// Reports that the given node has lost the connections that it opened to the receiver. Returns `()`.
    Severed(NodeId),
    /// Asks the receiver to forward the payload to this address, with the given timeout. The response is a [`Passed`].
    To { address: String, service: String, within: Duration },
    /// A payload that was forwarded on behalf of the given node.
    For { from: NodeId, service: String },
}

/// The outcome of a forwarded request. The bytes of a successful response follow it.
#[derive(Serialize, Deserialize)]
enum Passed {
    Answer,
    Unreached(Error),
    Absent(Error),
    Lost(Error),
    Refused(Error),
}

impl Passed {
    fn failure(failure: Failure) -> Passed {
        match failure {
            Failure::Unreached(error) => Passed::Unreached(error),
            Failure::Absent(error) => Passed::Absent(error),
            Failure::Lost(error) => Passed::Lost(error),
            Failure::Answered(error) => Passed::Refused(error),
        }
    }

    fn outcome(self, rest: Bytes) -> Result<Bytes, Failure> {
        match self {
            Passed::Answer => Ok(rest),
            Passed::Unreached(error) => Err(Failure::Unreached(error)),
            Passed::Absent(error) => Err(Failure::Absent(error)),
            Passed::Lost(error) => Err(Failure::Lost(error)),
            Passed::Refused(error) => Err(Failure::Answered(error)),
        }
    }
}

fn write(head: &impl Serialize, rest: &[u8]) -> Result<Bytes> {
    let written = postcard::to_extend(head, Vec::with_capacity(rest.len() + 64));
    let mut bytes = written.map_err(|error| Error::internal(format!("could not encode relay message: {error}")))?;
    bytes.extend_from_slice(rest);
    Ok(bytes.into())
}

fn read<T: for<'a> Deserialize<'a>>(message: &Bytes) -> Result<(T, Bytes)> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("malformed relay message: {error}"));
    let (head, rest) = postcard::take_from_bytes(message).map_err(malformed)?;
    Ok((head, message.slice_ref(rest)))
}

/// A transport that relays through other nodes when necessary. Clones share their state.
#[derive(Clone)]
pub struct Detours(Arc<Ways>);

struct Ways {
    direct: Arc<dyn Transport>,
    /// True if any detour exists.
    any: AtomicBool,
    known: Mutex<Known>,
    /// Signalled when a detour ends.
    left: Notify,
}

#[derive(Default)]
struct Known {
    /// The addresses of the nodes that responded to their last direct request.
    companions: BTreeSet<String>,
    /// The relay's address for each node that has a detour.
    detours: BTreeMap<String, String>,
    /// The time of the last search for a route to each node, or `None` while it is in progress.
    searches: BTreeMap<String, Option<Instant>>,
}

impl Detours {
    /// Wraps a transport, which is used directly whenever possible.
    pub fn around(direct: Arc<dyn Transport>) -> Detours {
        Detours(Arc::new(Ways { direct, any: AtomicBool::new(false), known: Mutex::default(), left: Notify::new() }))
    }

    /// Returns the handler for [`Service::Detours`]. It forwards requests for other nodes, and passes those for this
    /// node to `own`. `sever` is called with each node that has lost its connections to this one.
    pub fn answerer(&self, own: Answerers, sever: impl Fn(NodeId) + Send + Sync + 'static) -> Arc<dyn Answerer> {
        Arc::new(Between { direct: self.0.direct.clone(), own, sever: Box::new(sever) })
    }

    /// Returns the address of the relay for a node, or `None` if it is reached directly.
    pub fn to(&self, address: &str) -> Option<String> {
        self.0.detour(address)
    }
}

impl fmt::Debug for Detours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detours = &self.0.known.lock().detours;
        f.debug_struct("Detours").field("direct", &self.0.direct).field("detours", detours).finish()
    }
}

#[dyn_async]
impl Transport for Detours {
    async fn ask(&self, address: &str, service: Service, question: Bytes, within: Duration) -> Result<Bytes, Failure> {
        if let Some(by) = self.0.detour(address) {
            bounded(service, &question).map_err(Failure::Unreached)?;
            return self.0.ask_by(&by, address, service, &question, within).await;
        }
        let answer = self.0.direct.ask(address, service, question, within).await;
        match &answer {
            // Every node receives these two services regularly, so they suffice to track reachability.
            Ok(_) if matches!(service, Service::Membership | Service::Sites) => self.0.reaches(address),
            // A refused connection may also come from a firewall on the path.
            Err(Failure::Unreached(_) | Failure::Absent(_)) => self.0.doubt(address),
            Err(Failure::Lost(_)) if within >= SOON => self.0.doubt(address),
            _ => {}
        }
        answer
    }

    async fn converse(&self, address: &str, service: Service, opening: Bytes) -> Result<Conversation, Failure> {
        let Some(by) = self.0.detour(address) else {
            let begun = self.0.direct.converse(address, service, opening).await;
            if begun.is_err() {
                self.0.doubt(address);
            }
            return begun;
        };
        bounded(service, &opening).map_err(Failure::Unreached)?;
        let head = Question::To { address: address.to_owned(), service: service.name().to_owned(), within: SOON };
        let opening = write(&head, &opening).map_err(Failure::Unreached)?;
        let begun = self.0.direct.converse(&by, Service::Detours, opening).await;
        begun.map_err(|failure| self.0.failed(address, &by, failure))
    }
}

impl Ways {
    fn detour(&self, address: &str) -> Option<String> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        self.known.lock().detours.get(address).cloned()
    }

    async fn ask_by(
        &self,
        by: &str,
        address: &str,
        service: Service,
        question: &Bytes,
        within: Duration,
    ) -> Result<Bytes, Failure> {
        let head = Question::To { address: address.to_owned(), service: service.name().to_owned(), within };
        let question = write(&head, question).map_err(Failure::Unreached)?;
        match self.direct.ask(by, Service::Detours, question, within).await {
            Ok(answer) => {
                let (passed, rest) = read::<Passed>(&answer).map_err(Failure::Lost)?;
                let outcome = passed.outcome(rest);
                if let Err(Failure::Unreached(_) | Failure::Absent(_)) = &outcome {
                    self.leave(address, by);
                }
                outcome
            }
            Err(failure) => Err(self.failed(address, by, failure)),
        }
    }

    /// Converts a failure to reach the relay to a failure for the destination.
    fn failed(&self, address: &str, by: &str, failure: Failure) -> Failure {
        match failure {
            Failure::Absent(error) | Failure::Unreached(error) => {
                self.leave(address, by);
                Failure::Unreached(error)
            }
            // The request may have been forwarded.
            other => other,
        }
    }

    fn reaches(&self, address: &str) {
        let mut known = self.known.lock();
        if known.companions.len() < COMPANIONS && !known.companions.contains(address) {
            known.companions.insert(address.to_owned());
        }
    }

    /// Removes a detour if it still uses the given relay.
    fn leave(&self, address: &str, by: &str) {
        let mut known = self.known.lock();
        if known.detours.get(address).is_some_and(|current| current == by) {
            known.detours.remove(address);
            self.any.store(!known.detours.is_empty(), Ordering::Relaxed);
            self.left.notify_waiters();
        }
    }

    /// Starts a search for a detour to an unresponsive node, unless there was one recently.
    fn doubt(self: &Arc<Self>, address: &str) {
        {
            let mut known = self.known.lock();
            known.companions.remove(address);
            let is_due = |last: &Option<Instant>| last.is_some_and(|last| last.elapsed() >= PAUSE);
            if known.companions.is_empty() || !known.searches.get(address).is_none_or(is_due) {
                return;
            }
            // Remove expired entries.
            known.searches.retain(|_, last| last.is_none_or(|last| last.elapsed() < PAUSE));
            known.searches.insert(address.to_owned(), None);
        }
        tokio::spawn(seek(Arc::downgrade(self), address.to_owned()));
    }

    /// Returns true if the node responds to a direct probe.
    async fn is_near(&self, address: &str) -> bool {
        let Ok(question) = write(&Question::Here, &[]) else { return false };
        // Allow time for the transport to drop a dead connection, and for a slow node to respond.
        let answer = self.direct.ask(address, Service::Detours, question, 2 * SOON).await;
        let is_near = matches!(answer, Ok(_) | Err(Failure::Answered(_)));
        if is_near {
            self.reaches(address);
        }
        is_near
    }

    /// Returns true if the given relay can reach the node.
    async fn guides(&self, by: &str, address: &str) -> bool {
        let Ok(question) = write(&Question::Reaches(address.to_owned()), &[]) else { return false };
        self.direct.ask(by, Service::Detours, question, 2 * SOON).await.is_ok()
    }

    /// Returns the first other node that reports that it can reach the node.
    async fn guide(&self, address: &str) -> Option<String> {
        let companions: Vec<String> =
            self.known.lock().companions.iter().filter(|other| *other != address).cloned().collect();
        let asked = companions.into_iter().map(async |by| self.guides(&by, address).await.then_some(by));
        let asked: FuturesUnordered<_> = asked.collect();
        asked.filter_map(std::future::ready).next().await
    }

    /// Establishes a detour, if the node needs one and a relay is available.
    async fn find(&self, address: &str) -> Option<String> {
        // A node that is merely slow needs no detour.
        let (is_near, guide) = tokio::join!(self.is_near(address), self.guide(address));
        let by = guide.filter(|_| !is_near)?;
        // Check again, because the node may have stopped between the two probes.
        if !self.guides(&by, address).await {
            return None;
        }
        tracing::warn!(node = address, by, "node is not directly reachable; relaying through another node");
        // Close the direct connections at both ends. Their transactions block others until they are known to have
        // ended.
        self.direct.give_up(address);
        if let Ok(question) = write(&Question::Sever(address.to_owned()), &[])
            && let Err(failure) = self.direct.ask(&by, Service::Detours, question, 2 * SOON).await
        {
            tracing::debug!(node = address, %failure, "could not notify node of its lost connections");
        }
        self.known.lock().detours.insert(address.to_owned(), by.clone());
        self.any.store(true, Ordering::Relaxed);
        Some(by)
    }

    /// Returns true if a detour is still needed and still works.
    async fn holds(&self, address: &str, by: &str) -> bool {
        if self.detour(address).is_none() {
            return false;
        }
        let (is_near, guides) = tokio::join!(self.is_near(address), self.guides(by, address));
        if is_near {
            tracing::info!(node = address, "node is directly reachable again");
        }
        guides && !is_near && self.detour(address).is_some()
    }
}

/// Searches for a detour to a node and monitors it until none is needed.
async fn seek(ways: Weak<Ways>, address: String) {
    while let Some(this) = ways.upgrade() {
        let Some(by) = this.find(&address).await else {
            this.known.lock().searches.insert(address, Some(Instant::now()));
            return;
        };
        drop(this);
        loop {
            let Some(this) = ways.upgrade() else { return };
            // Wake early if a detour fails, so that it is replaced immediately.
            let _ = tokio::time::timeout(EVERY, this.left.notified()).await;
            if !this.holds(&address, &by).await {
                this.leave(&address, &by);
                break;
            }
        }
    }
}

/// Handles [`Service::Detours`], both as a relay and as the destination.
struct Between {
    direct: Arc<dyn Transport>,
    own: Answerers,
    sever: Box<dyn Fn(NodeId) + Send + Sync>,
}

impl Between {
    async fn ask(&self, address: &str, question: &Question) -> Result<Bytes> {
        self.direct.ask(address, Service::Detours, write(question, &[])?, SOON).await.map_err(Failure::error)
    }
}

fn service(name: &str) -> Result<Service> {
    let found = Service::by_name(name).filter(|service| *service != Service::Detours);
    found.ok_or_else(|| Error::unsupported(format!("relaying requests for service {name} is not supported")))
}

#[dyn_async]
impl Answerer for Between {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        let (head, rest) = read(&question)?;
        match head {
            Question::Here => Ok(Bytes::new()),
            Question::Reaches(address) => self.ask(&address, &Question::Here).await,
            Question::Sever(address) => self.ask(&address, &Question::Severed(from)).await,
            Question::Severed(node) => {
                (self.sever)(node);
                Ok(Bytes::new())
            }
            Question::To { address, service, within } => {
                let question = write(&Question::For { from, service }, &rest)?;
                match self.direct.ask(&address, Service::Detours, question, within).await {
                    Ok(answer) => write(&Passed::Answer, &answer),
                    Err(failure) => write(&Passed::failure(failure), &[]),
                }
            }
            Question::For { from, service: name } => {
                let service = service(&name)?;
                let answer = self.own.of(service)?.answer(from, rest).await?;
                bounded(service, &answer).map(|()| answer)
            }
        }
    }

    async fn converse(&self, from: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        let (head, rest) = read(&opening)?;
        match head {
            Question::To { address, service, .. } => {
                let opening = write(&Question::For { from, service }, &rest)?;
                let onward = self.direct.converse(&address, Service::Detours, opening).await?;
                carry(conversation, onward).await;
                Ok(())
            }
            Question::For { from, service: name } => {
                self.own.of(service(&name)?)?.converse(from, rest, conversation).await
            }
            Question::Here | Question::Reaches(_) | Question::Sever(_) | Question::Severed(_) => {
                Err(Error::new(ErrorKind::ProtocolViolation, "this relay request cannot open a stream"))
            }
        }
    }
}

/// Forwards both directions of a stream until the destination ends it or no receiver remains.
async fn carry(asking: Conversation, onward: Conversation) {
    // Completing this drops the sender, which tells the destination that no more input follows. It may keep responding.
    let there = async move { hand_on(asking.incoming, &onward.outgoing).await };
    let back = hand_on(onward.incoming, &asking.outgoing);
    match select(pin!(there), pin!(back)).await {
        Either::Left((_, back)) => _ = back.await,
        Either::Right((true, _)) => {}
        // The client has stopped receiving, but may still be sending.
        Either::Right((false, there)) => _ = there.await,
    }
}

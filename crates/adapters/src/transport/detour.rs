//! Ways around a cut: two nodes that do not reach each other are connected by a third one that reaches both.
//!
//! Most faults of networks between hosts concern some pairs of them only (a switch's port, a firewall's rule, a route), and a database that takes each node for
//! either there or gone does badly then: what one node has prepared at another holds locks that nobody who could free them gets at. After Alfatafta, Alkhatib, Alquraan
//! and Al-Kiswany, *Toward a Generic Fault Tolerance Technique for Partial Network Partitioning* (OSDI 2020), the nodes are an overlay network that routes around
//! such cuts, and nothing above it knows of them.
//!
//! * Whoever does not reach a node asks all that it does reach whether they do, and the node itself once more. The first who says yes is the way there from then on.
//! * What was begun over the old way is given up at both ends first, as it holds locks until it is over.
//! * While there is a detour, the node is asked directly once more every second, and the detour ends with the first answer. Conversations that were begun on
//!   it go on, and end with the node between.
//! * Nobody is asked on a detour to make another one, so nothing goes in circles.
//!
//! A node that speaks for another one is believed: all have proved to be of the cluster, and each could change its own rows as well.
//!
//! Invariant: a failure says no more than is known, as [`Failure`] has it, also if it was found by the node between.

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

/// How often it is looked whether a node with a detour can be reached directly again.
const EVERY: Duration = Duration::from_secs(1);

/// How long a node that is there may take to say so. Whoever has waited for less than that has learnt nothing about the way.
const SOON: Duration = Duration::from_millis(500);

/// Between searches for a way to the same node, while there is none.
const PAUSE: Duration = Duration::from_secs(1);

/// Nodes that can be asked for the way, at most.
const COMPANIONS: usize = 1000;

/// What is asked by [`Service::Detours`]. The bytes of what is passed on follow.
#[derive(Serialize, Deserialize)]
enum Question {
    /// `()`: it is there.
    Here,
    /// `()`: it reaches the node at this address. An error: it does not.
    Reaches(String),
    /// `()`: whoever asks has lost its connections to the node at this address, which is to be told.
    Sever(String),
    /// `()`: this node has lost those that it had made.
    Severed(NodeId),
    /// To be passed on to the node at this address, and asked there within this time. The answer is a [`Passed`].
    To { address: String, service: String, within: Duration },
    /// Passed on for this node.
    For { from: NodeId, service: String },
}

/// What has become of a question that was passed on. The bytes of an answer follow.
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
    let mut bytes = written.map_err(|error| Error::internal(format!("a message that cannot be written: {error}")))?;
    bytes.extend_from_slice(rest);
    Ok(bytes.into())
}

fn read<T: for<'a> Deserialize<'a>>(message: &Bytes) -> Result<(T, Bytes)> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("a malformed message: {error}"));
    let (head, rest) = postcard::take_from_bytes(message).map_err(malformed)?;
    Ok((head, message.slice_ref(rest)))
}

/// A node's way to others, with detours. A clone is the same.
#[derive(Clone)]
pub struct Detours(Arc<Ways>);

struct Ways {
    direct: Arc<dyn Transport>,
    /// Whether there is any detour.
    any: AtomicBool,
    known: Mutex<Known>,
    /// A detour has ended.
    left: Notify,
}

#[derive(Default)]
struct Known {
    /// Addresses of nodes that have answered directly when they were last asked.
    companions: BTreeSet<String>,
    /// By whom a node is reached.
    detours: BTreeMap<String, String>,
    /// When the last search for a way to a node began; `None`: it is under way.
    searches: BTreeMap<String, Option<Instant>>,
}

impl Detours {
    /// Goes this way where it can.
    pub fn around(direct: Arc<dyn Transport>) -> Detours {
        Detours(Arc::new(Ways { direct, any: AtomicBool::new(false), known: Mutex::default(), left: Notify::new() }))
    }

    /// Who answers for [`Service::Detours`]: passes on what is for others, and has these answer what was passed on to this node. `sever` is told whose connections to
    /// this node are lost.
    pub fn answerer(&self, own: Answerers, sever: impl Fn(NodeId) + Send + Sync + 'static) -> Arc<dyn Answerer> {
        Arc::new(Between { direct: self.0.direct.clone(), own, sever: Box::new(sever) })
    }

    /// By whom a node is reached now, if not directly.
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
            // Both are asked of each node all the time, so the others need not be looked at.
            Ok(_) if matches!(service, Service::Membership | Service::Sites) => self.0.reaches(address),
            // That nobody listens may also be said by somebody on the way.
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

    /// What it says of a node that whoever is to pass a message on to it does not.
    fn failed(&self, address: &str, by: &str, failure: Failure) -> Failure {
        match failure {
            Failure::Absent(error) | Failure::Unreached(error) => {
                self.leave(address, by);
                Failure::Unreached(error)
            }
            // It may have been passed on.
            other => other,
        }
    }

    fn reaches(&self, address: &str) {
        let mut known = self.known.lock();
        if known.companions.len() < COMPANIONS && !known.companions.contains(address) {
            known.companions.insert(address.to_owned());
        }
    }

    /// A detour is of no use any more.
    fn leave(&self, address: &str, by: &str) {
        let mut known = self.known.lock();
        if known.detours.get(address).is_some_and(|current| current == by) {
            known.detours.remove(address);
            self.any.store(!known.detours.is_empty(), Ordering::Relaxed);
            self.left.notify_waiters();
        }
    }

    /// A node does not answer: looks for a way around, unless that was tried just now.
    fn doubt(self: &Arc<Self>, address: &str) {
        {
            let mut known = self.known.lock();
            known.companions.remove(address);
            let is_due = |last: &Option<Instant>| last.is_some_and(|last| last.elapsed() >= PAUSE);
            if known.companions.is_empty() || !known.searches.get(address).is_none_or(is_due) {
                return;
            }
            // What was found out long ago is of no interest any more.
            known.searches.retain(|_, last| last.is_none_or(|last| last.elapsed() < PAUSE));
            known.searches.insert(address.to_owned(), None);
        }
        tokio::spawn(seek(Arc::downgrade(self), address.to_owned()));
    }

    /// Whether a node answers by itself.
    async fn is_near(&self, address: &str) -> bool {
        let Ok(question) = write(&Question::Here, &[]) else { return false };
        // Time enough for the transport to give up a connection that brings nothing any more, and for a node that is slow.
        let answer = self.direct.ask(address, Service::Detours, question, 2 * SOON).await;
        let is_near = matches!(answer, Ok(_) | Err(Failure::Answered(_)));
        if is_near {
            self.reaches(address);
        }
        is_near
    }

    /// Whether another node reaches one.
    async fn guides(&self, by: &str, address: &str) -> bool {
        let Ok(question) = write(&Question::Reaches(address.to_owned()), &[]) else { return false };
        self.direct.ask(by, Service::Detours, question, 2 * SOON).await.is_ok()
    }

    /// The first of the others that reaches a node.
    async fn guide(&self, address: &str) -> Option<String> {
        let companions: Vec<String> =
            self.known.lock().companions.iter().filter(|other| *other != address).cloned().collect();
        let asked = companions.into_iter().map(async |by| self.guides(&by, address).await.then_some(by));
        let asked: FuturesUnordered<_> = asked.collect();
        asked.filter_map(std::future::ready).next().await
    }

    /// Finds a detour, if a node needs one and there is one.
    async fn find(&self, address: &str) -> Option<String> {
        // Who is only slow needs none.
        let (is_near, guide) = tokio::join!(self.is_near(address), self.guide(address));
        let by = guide.filter(|_| !is_near)?;
        // It may have stopped between the two answers.
        if !self.guides(&by, address).await {
            return None;
        }
        tracing::warn!(node = address, by, "a node is not reached; another one passes on what is for it");
        // Whatever is under way holds others up until it is known to be over, here and there.
        self.direct.give_up(address);
        if let Ok(question) = write(&Question::Sever(address.to_owned()), &[])
            && let Err(failure) = self.direct.ask(&by, Service::Detours, question, 2 * SOON).await
        {
            tracing::debug!(node = address, %failure, "a node does not know yet which of its connections are lost");
        }
        self.known.lock().detours.insert(address.to_owned(), by.clone());
        self.any.store(true, Ordering::Relaxed);
        Some(by)
    }

    /// Whether a detour is still needed, and leads there.
    async fn holds(&self, address: &str, by: &str) -> bool {
        if self.detour(address).is_none() {
            return false;
        }
        let (is_near, guides) = tokio::join!(self.is_near(address), self.guides(by, address));
        if is_near {
            tracing::info!(node = address, "a node is reached directly again");
        }
        guides && !is_near && self.detour(address).is_some()
    }
}

/// Looks for a way to a node, and after the one that it finds until none is needed any more.
async fn seek(ways: Weak<Ways>, address: String) {
    while let Some(this) = ways.upgrade() {
        let Some(by) = this.find(&address).await else {
            this.known.lock().searches.insert(address, Some(Instant::now()));
            return;
        };
        drop(this);
        loop {
            let Some(this) = ways.upgrade() else { return };
            // Whoever has lost it needs another one at once.
            let _ = tokio::time::timeout(EVERY, this.left.notified()).await;
            if !this.holds(&address, &by).await {
                this.leave(&address, &by);
                break;
            }
        }
    }
}

/// The node between two others, and the end of a detour.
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
    let known = Service::by_name(name).filter(|service| *service != Service::Detours);
    known.ok_or_else(|| Error::unsupported(format!("passing on what is for the service {name}")))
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
                Err(Error::new(ErrorKind::ProtocolViolation, "a conversation that is none"))
            }
        }
    }
}

/// Carries what both sides of a conversation say, until the one that was asked has ended it, or nothing more is said to anybody who listens.
async fn carry(asking: Conversation, onward: Conversation) {
    // With its end the one that was asked hears that nothing more comes, and may go on talking.
    let there = async move { hand_on(asking.incoming, &onward.outgoing).await };
    let back = hand_on(onward.incoming, &asking.outgoing);
    match select(pin!(there), pin!(back)).await {
        Either::Left((_, back)) => _ = back.await,
        Either::Right((true, _)) => {}
        // Who does not listen may still have something to say.
        Either::Right((false, there)) => _ = there.await,
    }
}

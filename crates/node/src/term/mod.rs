//! A term: the time in which the same nodes, or some of them, run transactions over the same sites.
//!
//! Every node coordinates its own transactions. What one process by itself knows at once, the nodes of a term have to agree on; they do with as few
//! words as possible:
//!
//! | what | how |
//! |---|---|
//! | who takes part | one node, which *leads* the term, keeps the view (`lead`, [`atoll_protocol::view`]) |
//! | locks on tables, the right to change the catalog | each node keeps them until another one wants them (`locks`, [`atoll_protocol::locks`]) |
//! | the catalog in force | whoever has changed it tells all, and gives its locks back when all have taken note |
//! | reads over several participants | each node says whether its own commits were half done meanwhile (`coordinator/reads.rs`) |
//! | clients were told of a commit that is yet to be applied somewhere | all nodes know before the client does ([`Term::last_doubt`]) |
//! | positions of sequences, copies that are built, what was dropped | the leading node has them, and is asked |
//!
//! A node that is lost is fenced, at the sites and among the replicated values; what it has left half done is finished by the leading one. When that is lost itself,
//! another term begins, like a restart.
//!
//! Invariant: a node acts only while its lease lasts ([`Term::check`]), and nobody is given what it held before that is over.

mod locks;
mod member;
mod reads;
pub(crate) mod wire;

pub(crate) use locks::{Guard, Lock};
pub(crate) use reads::{Asker, Elsewhere};
pub(crate) use wire::{Question, Resource, Turn};

use crate::persist::Purge;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, ParticipantId, Result, Timestamp};
use atoll_ports::transport::Conversation;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use bytes::Bytes;
use futures::future::join_all;
use locks::Locks;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long an answer may take that needs no more than looking.
const SOON: Duration = Duration::from_secs(1);

/// After how long a node knows in any case that the one that leads is gone.
const LEASE: Duration = Duration::from_secs(2);

/// Before a node that did not answer is asked again.
const PAUSE: Duration = Duration::from_millis(20);

/// How the nodes of a term reach each other, and keep those out that are lost. Implemented by whoever wires nodes.
#[dyn_async]
pub trait Links: Send + Sync {
    /// This node.
    fn me(&self) -> NodeId;

    /// The node that leads the term.
    fn lead(&self) -> NodeId;

    /// Which term it is. A later one has a greater number.
    fn epoch(&self) -> u64;

    /// Asks the same of another node as [`crate::Node`] answers.
    ///
    /// # Errors
    /// Its own, and those of the way.
    async fn ask(&self, node: NodeId, question: Bytes, within: Duration) -> Result<Bytes>;

    /// Begins a conversation with another node, which its [`crate::Node`] holds.
    ///
    /// # Errors
    /// Those of the way.
    async fn converse(&self, node: NodeId, opening: Bytes) -> Result<Conversation>;

    /// For how long from now on no other node can lead, if this one does.
    fn tenure(&self) -> Duration;

    /// For how long from now on nodes may still act in earlier terms, if this one leads.
    fn grace(&self) -> Duration;

    /// Resolves when a later term has begun, and no node acts in this one any more.
    async fn outlived(&self);

    /// Waits until this node has all that was committed among the replicated values before.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn caught_up(&self) -> Result<()>;

    /// Under what number this node commits there.
    fn writer(&self) -> u64;

    /// A timestamp that is unique in the cluster, and greater than all that were drawn anywhere before this was called.
    ///
    /// # Errors
    /// `SiteUnavailable`: there are none to be had now.
    async fn timestamp(&self) -> Result<Timestamp>;

    /// Has nothing that is committed there under a number take effect any more.
    ///
    /// # Errors
    /// `SiteUnavailable`: try again.
    async fn fence(&self, writer: u64) -> Result<()>;

    /// Has this node's sites take nothing more from runs up to this number, but from these.
    ///
    /// # Errors
    /// `CoordinatorChanged`: the term is over.
    async fn admit_only(&self, runs: &[Incarnation], up_to: u32) -> Result<()>;

    /// Has the node that waits at this address (`host:port`) become a member of the cluster, and returns when it has a site.
    ///
    /// # Errors
    /// `DuplicateObject`: there is one of its number; `NotInPrerequisiteState`: it does not wait; `SiteUnavailable`: it is not reached, or takes long.
    async fn add(&self, address: &str) -> Result<()>;

    /// Takes a node that has left out of the cluster for good.
    ///
    /// # Errors
    /// `ObjectInUse`: it is the last one; `SiteUnavailable`: try again.
    async fn remove(&self, node: NodeId) -> Result<()>;
}

/// A node's part in a term.
pub(crate) struct Term {
    links: Arc<dyn Links>,
    me: Incarnation,
    began: Instant,
    /// Until when this node may act, in microseconds since it began.
    until: AtomicU64,
    view: Mutex<Vec<Incarnation>>,
    locks: Locks,
    clearance: Mutex<Clearance>,
    over: watch::Sender<bool>,
}

/// At which participants reads may miss what clients were told to be committed, until all nodes were asked.
#[derive(Default)]
struct Clearance {
    /// Counts reasons to doubt.
    doubts: u64,
    /// The last one that concerns all participants, and when it was found: somebody is gone.
    all: u64,
    all_at: Option<Instant>,
    some: HashMap<ParticipantId, u64>,
    /// The last one before all nodes have said that a participant is clear.
    cleared: HashMap<ParticipantId, u64>,
}

impl Clearance {
    fn doubt(&self, participant: ParticipantId) -> Option<u64> {
        let last = self.some.get(&participant).map_or(self.all, |doubt| self.all.max(*doubt));
        (last > self.cleared.get(&participant).copied().unwrap_or(0)).then_some(last)
    }
}

impl Term {
    fn new(links: Arc<dyn Links>, me: Incarnation, locks: Locks) -> Term {
        Term {
            links,
            me,
            began: Instant::now(),
            until: AtomicU64::new(0),
            view: Mutex::new(vec![me]),
            locks,
            clearance: Mutex::default(),
            over: watch::Sender::new(false),
        }
    }

    /// This run of this node.
    pub(crate) fn me(&self) -> Incarnation {
        self.me
    }

    pub(crate) fn leads(&self) -> bool {
        self.links.lead() == self.me.node
    }

    pub(crate) fn links(&self) -> &dyn Links {
        &*self.links
    }

    /// Ends this node's part.
    pub(crate) fn end(&self) {
        self.over.send_replace(true);
    }

    fn is_over(&self) -> bool {
        *self.over.borrow()
    }

    /// Resolves when this node takes part no more.
    pub(crate) async fn ended(&self) {
        // The sender is here, so it does not fail.
        let _ = self.over.subscribe().wait_for(|over| *over).await;
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// This node may act for so long since a moment.
    fn extend(&self, since: u64, lease: Duration) {
        let lease = u64::try_from(lease.as_micros()).unwrap_or(u64::MAX);
        self.until.fetch_max(since.saturating_add(lease), Ordering::Relaxed);
    }

    /// Makes sure that this node still takes part, so that what it has just read is what others had not changed without it.
    ///
    /// # Errors
    /// `CoordinatorChanged`.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_over() {
            return Err(over());
        }
        let now = self.now();
        if now < self.until.load(Ordering::Relaxed) {
            return Ok(());
        }
        if self.leads() {
            self.extend(now, self.links.tenure());
        }
        if now < self.until.load(Ordering::Relaxed) { Ok(()) } else { Err(over()) }
    }

    /// What this node has of a lock between nodes, used or not.
    pub(crate) fn has(&self, resource: Resource) -> Option<Mode> {
        self.locks.has(resource)
    }

    /// Until when this node has taken part in any case, if another one leads.
    pub(crate) fn has_followed_until(&self) -> Option<Instant> {
        (!self.leads()).then(|| self.began + Duration::from_micros(self.until.load(Ordering::Relaxed)))
    }

    /// The other nodes that take part now.
    pub(crate) fn others(&self) -> Vec<Incarnation> {
        self.view.lock().iter().copied().filter(|who| *who != self.me).collect()
    }

    /// Whether somebody has gone since, whose commits nobody can be asked about.
    pub(crate) fn has_lost_since(&self, moment: Instant) -> bool {
        self.clearance.lock().all_at.is_some_and(|last| last >= moment)
    }

    pub(crate) fn includes(&self, who: Incarnation) -> bool {
        self.view.lock().contains(&who)
    }

    /// Asks a node.
    ///
    /// # Errors
    /// Its own, and those of the way.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, node: NodeId, question: &Question) -> Result<T> {
        self.ask_within(node, question, SOON).await
    }

    /// As [`Term::ask`], with another bound on how long it takes.
    pub(crate) async fn ask_within<T: DeserializeOwned>(
        &self,
        node: NodeId,
        question: &Question,
        within: Duration,
    ) -> Result<T> {
        let epoch = self.links.epoch();
        let answer = self.links.ask(node, wire::question(epoch, question)?, within).await?;
        wire::decode(epoch, &answer)
    }

    /// Asks the node that leads.
    ///
    /// # Errors
    /// The same; `CoordinatorChanged`: it is gone, and the term with it.
    pub(crate) async fn ask_lead<T: DeserializeOwned>(&self, question: &Question) -> Result<T> {
        match self.ask_within(self.links.lead(), question, Duration::from_secs(30)).await {
            Err(error) if matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::CannotConnectNow) => {
                // It may have said so of something else.
                let ended = tokio::time::timeout(LEASE, self.ended()).await;
                Err(if ended.is_ok() { over() } else { error })
            }
            answer => answer,
        }
    }

    /// Tells all others something, and returns when each of them has taken note, or takes part no more.
    pub(crate) async fn tell_all(&self, question: &Question) {
        let tell = async |who: Incarnation| {
            while self.includes(who) && !self.is_over() {
                match self.ask::<()>(who.node, question).await {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(node = %who.node, %error, "a node has not taken note yet"),
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        join_all(self.others().into_iter().map(tell)).await;
    }

    /// Has reads at these participants, or at all, ask every node first.
    pub(crate) fn doubt(&self, participants: Option<&[ParticipantId]>) {
        let mut clearance = self.clearance.lock();
        clearance.doubts += 1;
        let doubt = clearance.doubts;
        match participants {
            None => (clearance.all, clearance.all_at) = (doubt, Some(Instant::now())),
            Some(some) => clearance.some.extend(some.iter().map(|p| (*p, doubt))),
        }
    }

    /// The last reason to doubt that reads at a participant show all that clients were told to be committed by other nodes, to be told to
    /// [`Term::cleared`]; 0: there is none.
    pub(crate) fn last_doubt(&self, participant: ParticipantId) -> u64 {
        self.clearance.lock().doubt(participant).unwrap_or(0)
    }

    /// All nodes have said that a participant is clear, after this reason was known.
    pub(crate) fn cleared(&self, participant: ParticipantId, doubt: u64) {
        let mut clearance = self.clearance.lock();
        let cleared = clearance.cleared.entry(participant).or_default();
        *cleared = doubt.max(*cleared);
    }

    /// Tells all others what was purged.
    pub(crate) async fn tell_purged(&self, done: &[Purge]) {
        self.tell_all(&Question::Purged(done.to_vec())).await;
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Term").field("epoch", &self.links.epoch()).field("me", &self.me).finish_non_exhaustive()
    }
}

/// A node that does not take part any more changes nothing, and shows nothing.
pub(crate) fn over() -> Error {
    Error::new(ErrorKind::CoordinatorChanged, "this node has lost touch with the one that leads the cluster")
        .hint("Run the transaction again.")
}

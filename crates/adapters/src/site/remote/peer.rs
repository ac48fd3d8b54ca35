//! The way to a node, and whether it is there.
//!
//! Invariant: while a node is down, nobody waits for it: every call fails at once with what was found, until a task in the background has reached it
//! again. That task asks the node now and then in any case, and ends the conversations with one that does not answer; so nobody waits for long
//! for a node that stands still, and nobody counts the time of each call.

use super::definitions::Numbers;
use super::line::Line;
use super::runs::Runs;
use super::wire::{self, Sender};
use crate::site::clock::Clock;
use crate::site::rollbacks::Rollbacks;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::transport::{Conversation, Failure, Service, Transport};
use bytes::Bytes;
use parking_lot::Mutex;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// How soon a node that is down is asked again.
const RETRY: Duration = Duration::from_millis(100);

/// How long a node may take to say that it is there. One that is cut off says nothing, and those who wait for it hold others up.
const ANSWER: Duration = Duration::from_millis(1500);

/// How a node is watched.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// How often a node is asked whether it is there, while nothing is known against it.
    pub every: Duration,
    /// For how long it is asked what has become of a commit whose answer was lost.
    pub patience: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Pace { every: Duration::from_secs(1), patience: Duration::from_secs(10) }
    }
}

/// Says where a node listens now, if that is known.
pub(super) type Address = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Says whether it is no trouble that a node is gone: it has said goodbye, or this one has.
pub(super) type Farewell = Box<dyn Fn() -> bool + Send + Sync>;

/// A node, as conversations with it see it.
pub(super) struct Peer {
    transport: Arc<dyn Transport>,
    /// Who answers there.
    service: Service,
    address: Address,
    has_left: Farewell,
    /// In whose name it is spoken to the node.
    pub(super) sender: Sender,
    pub(super) pace: Pace,
    /// What this node knows of runs, for the other to know.
    runs: watch::Receiver<Runs>,
    pub(super) numbers: Numbers,
    pub(super) clock: Clock,
    pub(super) rollbacks: Rollbacks,
    /// The process that was last heard of.
    run: AtomicU64,
    /// The version that it understands; 0: it was not asked yet.
    version: watch::Sender<u16>,
    /// How long the last question and its answer took, in microseconds; 0: there was none yet.
    round_trip: AtomicU64,
    is_down: AtomicBool,
    /// Why, while it is.
    down: Mutex<Option<Error>>,
    /// Somebody has doubts.
    doubt: Arc<Notify>,
    /// Conversations that may be under way; those that are not are sorted out as they become many.
    lines: Mutex<Vec<Weak<Line>>>,
}

impl Peer {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        service: Service,
        address: Address,
        has_left: Farewell,
        sender: Sender,
        pace: Pace,
        runs: watch::Receiver<Runs>,
    ) -> Arc<Peer> {
        let doubt = Arc::new(Notify::new());
        let peer = Arc::new(Peer {
            transport,
            service,
            address,
            has_left,
            sender,
            pace,
            runs: runs.clone(),
            numbers: Numbers::default(),
            clock: Clock::default(),
            run: AtomicU64::default(),
            version: watch::Sender::default(),
            round_trip: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
            down: Mutex::default(),
            doubt: doubt.clone(),
            lines: Mutex::default(),
            rollbacks: Rollbacks::default(),
        });
        tokio::spawn(attend(Arc::downgrade(&peer), doubt, runs));
        peer
    }

    /// Whether it is asked for replica groups, and not for its embedded sites.
    pub(super) fn is_for_groups(&self) -> bool {
        self.service == Service::Groups
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        let micros = self.round_trip.load(Ordering::Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Whether there is any use in calling the node.
    ///
    /// # Errors
    /// Why it is down.
    pub(super) fn check(&self) -> Result<()> {
        if !self.is_down() {
            return Ok(());
        }
        self.down.lock().clone().map_or(Ok(()), Err)
    }

    /// As [`Peer::check`], once it is known what the node understands: it is asked at once when this is made.
    pub(super) async fn met(&self) -> Result<()> {
        if self.understands() == 0 {
            // The sender is here, so it does not fail.
            let _ = self.version.subscribe().wait_for(|version| *version != 0).await;
        }
        self.check()
    }

    /// The newest version of what is said that the node knows.
    pub(super) fn understands(&self) -> u16 {
        *self.version.borrow()
    }

    /// Begins a conversation.
    ///
    /// # Errors
    /// `SiteUnavailable`: nothing has reached the node.
    pub(super) async fn converse(&self, opening: Bytes) -> Result<Conversation> {
        self.check()?;
        let begun = self.transport.converse(&self.address()?, self.service, opening).await;
        begun.map_err(|failure| self.found(failure.error()))
    }

    /// Has the node looked at now.
    pub(super) fn look(&self) {
        self.doubt.notify_one();
    }

    /// An error that says what is wrong with the node.
    pub(super) fn unavailable(&self, why: impl fmt::Display) -> Error {
        let name = (self.address)().unwrap_or_else(|| "an unknown address".to_owned());
        Error::new(ErrorKind::SiteUnavailable, format!("node at {name} is unavailable: {why}"))
    }

    /// The node has said which process it is.
    pub(super) fn greeted(&self, run: u64) {
        if self.run.swap(run, Ordering::Relaxed) != run {
            self.numbers.forget();
            // It may be of another version.
            self.look();
        }
    }

    /// Ends a line when the node is found to be down.
    pub(super) fn watch(&self, line: &Arc<Line>) {
        let mut lines = self.lines.lock();
        if lines.len() == lines.capacity() {
            lines.retain(|line| line.strong_count() > 0);
            let open = lines.len();
            lines.reserve(open + 16);
        }
        lines.push(Arc::downgrade(line));
    }

    fn address(&self) -> Result<String> {
        (self.address)().ok_or_else(|| self.unavailable("it is not known where it listens"))
    }

    /// Notes that the node is down.
    fn found(&self, error: Error) -> Error {
        let mut down = self.down.lock();
        if down.is_none() {
            if (self.has_left)() {
                tracing::info!(%error, "a node has left; its sites are down");
            } else {
                tracing::warn!(%error, "a node's sites are down");
            }
            self.look();
        }
        // What hinders it may have changed; show the newest.
        *down = Some(error.clone());
        self.is_down.store(true, Ordering::Relaxed);
        error
    }

    /// Asks the node whether it is there, which tells it the epoch as well, and whose requests it is to refuse.
    async fn ask(&self) -> Result<()> {
        let mut question = vec![];
        wire::write(&self.sender, &mut question)?;
        wire::write(&*self.runs.borrow(), &mut question)?;
        let (address, patience) = (self.address()?, self.pace.patience.min(ANSWER));
        let began = Instant::now();
        let asked = self.transport.ask(&address, self.service, question.into(), patience).await;
        let answer = asked.map_err(Failure::error)?;
        let micros = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.round_trip.store(micros.max(1), Ordering::Relaxed);
        let mut answer = &answer[..];
        let run = wire::read(&mut answer)?;
        // Nodes of the first version say no more.
        self.understood(if answer.is_empty() { wire::FIRST } else { wire::read(&mut answer)? });
        self.greeted(run);
        Ok(())
    }

    fn understood(&self, version: u16) {
        self.version.send_if_modified(|known| std::mem::replace(known, version) != version);
    }

    /// Asks the node, and draws the conclusions.
    pub(super) async fn look_after(&self) {
        match self.ask().await {
            Ok(()) => {
                let mut down = self.down.lock();
                if down.take().is_some() {
                    tracing::info!("a node's sites are back");
                }
                self.is_down.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                self.found(error.clone());
                if self.understands() == 0 {
                    // Those who wait are told why it is down. It is sent nothing before it has said more.
                    self.understood(wire::FIRST);
                }
                let lines = std::mem::take(&mut *self.lines.lock());
                lines.iter().filter_map(Weak::upgrade).for_each(|line| line.close(error.clone()));
            }
        }
    }
}

/// Looks after a node for as long as somebody uses it.
async fn attend(peer: Weak<Peer>, doubt: Arc<Notify>, mut runs: watch::Receiver<Runs>) {
    loop {
        runs.mark_unchanged();
        let pause = {
            let Some(peer) = peer.upgrade() else { return };
            peer.look_after().await;
            if peer.is_down() { RETRY } else { peer.pace.every }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = doubt.notified() => {}
            Ok(()) = runs.changed() => {}
        }
    }
}

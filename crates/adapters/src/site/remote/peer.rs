//! The connection to another node, and detection of its failure.
//!
//! Invariant: no request waits for a node that is known to be down. Calls fail immediately with the recorded error
//! until a background task reaches the node again. That task also probes the node periodically and closes its streams
//! if it does not respond. This bounds the wait for a hung node without a timeout on each call.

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

/// The probe interval while a node is down.
const RETRY: Duration = Duration::from_millis(100);

/// The timeout of a probe. A partitioned node never responds, and transactions that wait for it block others.
const ANSWER: Duration = Duration::from_millis(1500);

/// The timing of requests that monitor a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// The probe interval while the node is up.
    pub every: Duration,
    /// How long to keep querying the outcome of a commit whose response was lost.
    pub patience: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Pace { every: Duration::from_secs(1), patience: Duration::from_secs(10) }
    }
}

/// Returns the node's current address, if it is known.
pub(super) type Address = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns true if the node's absence is expected, because either it or this node has left the cluster.
pub(super) type Farewell = Box<dyn Fn() -> bool + Send + Sync>;

/// The state of another node that all streams to it share.
pub(super) struct Peer {
    transport: Arc<dyn Transport>,
    /// The service that handles the requests on that node.
    service: Service,
    address: Address,
    has_left: Farewell,
    /// The identity sent with every request.
    pub(super) sender: Sender,
    pub(super) pace: Pace,
    /// The known node incarnations, which each probe sends to the peer.
    runs: watch::Receiver<Runs>,
    pub(super) numbers: Numbers,
    pub(super) clock: Clock,
    pub(super) rollbacks: Rollbacks,
    /// The id of the peer's process, as last reported.
    run: AtomicU64,
    /// The peer's protocol version, or 0 before the first probe has completed.
    version: watch::Sender<u16>,
    /// The round-trip time of the last probe in microseconds, or 0 if there was none.
    round_trip: AtomicU64,
    is_down: AtomicBool,
    /// The error, while the node is down.
    down: Mutex<Option<Error>>,
    /// Signalled to request an immediate probe.
    doubt: Arc<Notify>,
    /// The streams that may be open. Dropped ones are removed when the vector is full.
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

    /// Returns true if the requests are for replica groups, not for embedded sites.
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

    /// Checks that the node is not known to be down.
    ///
    /// # Errors
    /// The error with which it was marked as down.
    pub(super) fn check(&self) -> Result<()> {
        if !self.is_down() {
            return Ok(());
        }
        self.down.lock().clone().map_or(Ok(()), Err)
    }

    /// Like [`Peer::check`], but first waits for the initial probe, which determines the protocol version.
    pub(super) async fn met(&self) -> Result<()> {
        if self.understands() == 0 {
            // This cannot fail, because `self` owns the sender.
            let _ = self.version.subscribe().wait_for(|version| *version != 0).await;
        }
        self.check()
    }

    /// Returns the newest protocol version that the node supports.
    pub(super) fn understands(&self) -> u16 {
        *self.version.borrow()
    }

    /// Opens an RPC stream.
    ///
    /// # Errors
    /// `SiteUnavailable` if the stream could not be opened. The node has then received nothing.
    pub(super) async fn converse(&self, opening: Bytes) -> Result<Conversation> {
        self.check()?;
        let begun = self.transport.converse(&self.address()?, self.service, opening).await;
        begun.map_err(|failure| self.found(failure.error()))
    }

    /// Requests an immediate probe.
    pub(super) fn look(&self) {
        self.doubt.notify_one();
    }

    /// Returns a `SiteUnavailable` error for this node.
    pub(super) fn unavailable(&self, why: impl fmt::Display) -> Error {
        let name = (self.address)().unwrap_or_else(|| "an unknown address".to_owned());
        Error::new(ErrorKind::SiteUnavailable, format!("node at {name} is unavailable: {why}"))
    }

    /// Records the id of the node's process, and resets cached state if it has changed.
    pub(super) fn greeted(&self, run: u64) {
        if self.run.swap(run, Ordering::Relaxed) != run {
            self.numbers.forget();
            // The new process may have a different protocol version.
            self.look();
        }
    }

    /// Registers a stream to be closed if the node is found to be down.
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
        (self.address)().ok_or_else(|| self.unavailable("its address is unknown"))
    }

    /// Marks the node as down.
    fn found(&self, error: Error) -> Error {
        let mut down = self.down.lock();
        if down.is_none() {
            if (self.has_left)() {
                tracing::info!(%error, "node has left; its sites are unavailable");
            } else {
                tracing::warn!(%error, "sites of a node are unavailable");
            }
            self.look();
        }
        // The cause may have changed, so report the latest error.
        *down = Some(error.clone());
        self.is_down.store(true, Ordering::Relaxed);
        error
    }

    /// Probes the node. The probe also carries the epoch and the incarnations whose requests the node must reject.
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
        // Nodes with the first protocol version do not send a version.
        self.understood(if answer.is_empty() { wire::FIRST } else { wire::read(&mut answer)? });
        self.greeted(run);
        Ok(())
    }

    fn understood(&self, version: u16) {
        self.version.send_if_modified(|known| std::mem::replace(known, version) != version);
    }

    /// Probes the node and marks it as up or down.
    pub(super) async fn look_after(&self) {
        match self.ask().await {
            Ok(()) => {
                let mut down = self.down.lock();
                if down.take().is_some() {
                    tracing::info!("sites of a node are available again");
                }
                self.is_down.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                self.found(error.clone());
                if self.understands() == 0 {
                    // Wake the callers that wait for the version, so that they get the error. No request is sent until
                    // a probe returns the real version.
                    self.understood(wire::FIRST);
                }
                let lines = std::mem::take(&mut *self.lines.lock());
                lines.iter().filter_map(Weak::upgrade).for_each(|line| line.close(error.clone()));
            }
        }
    }
}

/// Probes a node periodically for as long as it is in use.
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

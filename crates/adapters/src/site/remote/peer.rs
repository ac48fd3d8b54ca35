//! The connection to another node, and detection of its failure.
//!
//! Invariant: no request waits for a node that is marked as down. Calls fail immediately with the recorded error until
//! a background task reaches the node again. That task also probes the node periodically, and closes the node's streams
//! if a probe gets no response. This bounds the wait for a hung node without a timeout on each call.

use super::definitions::DefinitionNumbers;
use super::incarnations::Incarnations;
use super::wire::{self, SenderHeader};
use crate::site::clock::Clock;
use crate::site::rollbacks::PendingRollbacks;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::task::spawn_essential;
use atoll_ports::ticks;
use atoll_ports::transport::{RpcError, RpcStream, Service, Transport};
use bytes::Bytes;
use parking_lot::Mutex;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The probe interval while a node is down.
const DOWN_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// For each node beyond this number, one more probe in a row is skipped while no request waits. The rate of an idle
/// node's probes then does not grow with the cluster.
const FULLY_PROBED_NODES: usize = 5;

/// The least number of probes that are skipped in a row while no request waits for a replica group. A failover ends
/// the requests to a group's old host, so an idle node need not know that the host hangs.
const MIN_SKIPPED_GROUP_PROBES: usize = 5;

/// The timeout of a probe. A partitioned node never responds, and transactions that wait for it block other
/// transactions.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// An open stream to a peer, which ends when the peer is down.
pub(super) trait OpenStream: Send + Sync {
    fn has_pending_requests(&self) -> bool;

    fn abort(&self, reason: Error);
}

/// The timing of requests that monitor a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeTiming {
    /// The probe interval while the node is up and a request is waiting for it.
    pub probe_interval: Duration,
    /// How long to keep querying the outcome of a commit whose response was lost.
    pub outcome_timeout: Duration,
}

impl Default for ProbeTiming {
    fn default() -> Self {
        ProbeTiming { probe_interval: Duration::from_secs(1), outcome_timeout: Duration::from_secs(10) }
    }
}

/// Returns the node's current address, if it is known.
pub(super) type AddressFn = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns true if the peer is expected to be unreachable, because either the peer or this node has left the cluster.
pub(super) type PeerLeftFn = Box<dyn Fn() -> bool + Send + Sync>;

/// The state of another node, shared by all streams to that node.
pub(super) struct Peer {
    transport: Arc<dyn Transport>,
    /// The service that handles the requests on that node.
    service: Service,
    address: AddressFn,
    has_left: PeerLeftFn,
    /// The identity sent with every request.
    pub(super) sender: SenderHeader,
    pub(super) timing: ProbeTiming,
    /// The current set of live and ended node incarnations, which each probe sends to the peer.
    incarnations: watch::Receiver<Incarnations>,
    pub(super) definition_numbers: DefinitionNumbers,
    pub(super) clock: Clock,
    pub(super) rollbacks: PendingRollbacks,
    /// The id of the peer's process, as last reported.
    process_id: AtomicU64,
    /// The peer's protocol version, or 0 before the first probe has completed.
    version: watch::Sender<u16>,
    /// The round-trip time of the last probe in microseconds, or 0 if there was none.
    round_trip: AtomicU64,
    is_down: AtomicBool,
    /// The error to return while the node is down.
    down_error: Mutex<Option<Error>>,
    /// Signalled to request an immediate probe.
    probe_requested: Arc<Notify>,
    /// The streams that may be open. Dropped streams are removed when the vector is full.
    streams: Mutex<Vec<Weak<dyn OpenStream>>>,
}

impl Peer {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        service: Service,
        address: AddressFn,
        has_left: PeerLeftFn,
        sender: SenderHeader,
        timing: ProbeTiming,
        incarnations: watch::Receiver<Incarnations>,
    ) -> Arc<Peer> {
        let probe_requested = Arc::new(Notify::new());
        let peer = Arc::new(Peer {
            transport,
            service,
            address,
            has_left,
            sender,
            timing,
            incarnations: incarnations.clone(),
            definition_numbers: DefinitionNumbers::default(),
            clock: Clock::default(),
            process_id: AtomicU64::default(),
            version: watch::Sender::default(),
            round_trip: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
            down_error: Mutex::default(),
            probe_requested: probe_requested.clone(),
            streams: Mutex::default(),
            rollbacks: PendingRollbacks::default(),
        });
        spawn_essential(monitor(Arc::downgrade(&peer), probe_requested, incarnations));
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

    /// Checks that the node is not marked as down.
    ///
    /// # Errors
    /// The error with which the node was marked as down.
    pub(super) fn check(&self) -> Result<()> {
        if !self.is_down() {
            return Ok(());
        }
        self.down_error.lock().clone().map_or(Ok(()), Err)
    }

    /// Like [`Peer::check`], but first waits for the initial probe, which determines the protocol version.
    pub(super) async fn check_ready(&self) -> Result<()> {
        if self.protocol_version() == 0 {
            // This cannot fail, because `self` owns the sender.
            let _ = self.version.subscribe().wait_for(|version| *version != 0).await;
        }
        self.check()
    }

    /// Returns the newest protocol version that the node supports.
    pub(super) fn protocol_version(&self) -> u16 {
        *self.version.borrow()
    }

    pub(super) fn route_generation(&self) -> u64 {
        self.transport.route_generation()
    }

    /// Opens an RPC stream.
    ///
    /// # Errors
    /// `SiteUnavailable` if the stream could not be opened. The node has then received nothing.
    pub(super) async fn open_stream(&self, opening: Bytes) -> Result<RpcStream> {
        self.check()?;
        let opened = self.transport.open_stream(&self.address()?, self.service, opening).await;
        opened.map_err(|failure| self.mark_down(failure.error()))
    }

    /// Requests an immediate probe.
    pub(super) fn request_probe(&self) {
        self.probe_requested.notify_one();
    }

    /// Returns a `SiteUnavailable` error for this node.
    pub(super) fn unavailable(&self, reason: impl fmt::Display) -> Error {
        let name = (self.address)().unwrap_or_else(|| "an unknown address".to_owned());
        Error::new(ErrorKind::SiteUnavailable, format!("node at {name} is unavailable: {reason}"))
    }

    /// Records the id of the node's process, and resets cached state if it has changed.
    pub(super) fn record_process_id(&self, process_id: u64) {
        if self.process_id.swap(process_id, Ordering::Relaxed) != process_id {
            self.definition_numbers.mark_all_unsent();
            // The new process may have a different protocol version.
            self.request_probe();
        }
    }

    /// Registers a stream to be closed if the node is found to be down.
    pub(super) fn register_stream(&self, stream: Weak<dyn OpenStream>) {
        let mut streams = self.streams.lock();
        if streams.len() == streams.capacity() {
            streams.retain(|stream| stream.strong_count() > 0);
            let open = streams.len();
            streams.reserve(open + 16);
        }
        streams.push(stream);
    }

    fn has_pending_requests(&self) -> bool {
        let streams = self.streams.lock().clone();
        streams.iter().filter_map(Weak::upgrade).any(|stream| stream.has_pending_requests())
    }

    fn address(&self) -> Result<String> {
        (self.address)().ok_or_else(|| self.unavailable("its address is unknown"))
    }

    /// Marks the node as down and returns `error`.
    fn mark_down(&self, error: Error) -> Error {
        let mut down = self.down_error.lock();
        if down.is_none() {
            if (self.has_left)() {
                tracing::info!(%error, "node has left; its sites are unavailable");
            } else {
                tracing::warn!(%error, "sites of a node are unavailable");
            }
            self.request_probe();
        }
        // The cause may have changed, so report the latest error.
        *down = Some(error.clone());
        self.is_down.store(true, Ordering::Relaxed);
        error
    }

    /// Probes the node. The probe also carries the epoch and the incarnations whose requests the node must reject.
    async fn probe(&self) -> Result<()> {
        let mut request = vec![];
        wire::write(&self.sender, &mut request)?;
        wire::write(&*self.incarnations.borrow(), &mut request)?;
        let address = self.address()?;
        let timeout = self.timing.outcome_timeout.min(PROBE_TIMEOUT);
        let start = Instant::now();
        let outcome = self.transport.call(&address, self.service, request.into(), timeout).await;
        let response = outcome.map_err(RpcError::error)?;
        let micros = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.round_trip.store(micros.max(1), Ordering::Relaxed);
        let mut response = &response[..];
        let process_id = wire::read(&mut response)?;
        self.set_protocol_version(wire::read(&mut response)?);
        self.record_process_id(process_id);
        Ok(())
    }

    fn set_protocol_version(&self, version: u16) {
        self.version.send_if_modified(|current| std::mem::replace(current, version) != version);
    }

    /// Probes the node and marks it as up or down.
    pub(super) async fn probe_and_update(&self) {
        match self.probe().await {
            Ok(()) => {
                let mut down = self.down_error.lock();
                if down.take().is_some() {
                    tracing::info!("sites of a node are available again");
                }
                self.is_down.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                self.mark_down(error.clone());
                if self.protocol_version() == 0 {
                    // Wake the callers that wait for the version, so that they get the error. No request is sent until
                    // a probe returns the real version.
                    self.set_protocol_version(wire::MIN_VERSION);
                }
                let streams = std::mem::take(&mut *self.streams.lock());
                streams.iter().filter_map(Weak::upgrade).for_each(|stream| stream.abort(error.clone()));
            }
        }
    }
}

/// Probes a node periodically for as long as it is in use.
async fn monitor(peer: Weak<Peer>, probe_requested: Arc<Notify>, mut incarnations: watch::Receiver<Incarnations>) {
    loop {
        incarnations.mark_unchanged();
        let (interval, max_skipped) = {
            let Some(peer) = peer.upgrade() else { return };
            peer.probe_and_update().await;
            let further_nodes = incarnations.borrow().live_count().saturating_sub(FULLY_PROBED_NODES);
            let min_skipped = if peer.is_for_groups() { MIN_SKIPPED_GROUP_PROBES } else { 0 };
            if peer.is_down() {
                (DOWN_PROBE_INTERVAL, 0)
            } else {
                (peer.timing.probe_interval, further_nodes.max(min_skipped))
            }
        };
        let probe_is_due = async {
            for _ in 0..=max_skipped {
                ticks::pause(interval).await;
                if peer.upgrade().is_none_or(|peer| peer.has_pending_requests()) {
                    break;
                }
            }
        };
        tokio::select! {
            () = probe_is_due => {}
            () = probe_requested.notified() => {}
            Ok(()) = incarnations.changed() => {}
        }
    }
}

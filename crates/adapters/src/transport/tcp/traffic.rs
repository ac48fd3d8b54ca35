//! Separates the traffic that keeps a node in its cluster from the traffic that carries rows.
//!
//! The server's event loop reads the store, so it can wait for the disk for longer than a lease lasts. Clients
//! therefore open separate connections for each class, and the server moves only those with data to its event loop.
//!
//! Invariant: a connection without data streams never depends on the event loop.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::task::{Task, TaskScope};
use atoll_ports::transport::{RpcError, Service};
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A request is retried once if its connection closes before it is sent.
pub(super) const MAX_ATTEMPTS: usize = 2;

/// The kind of a call: unary or streaming.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    Unary,
    Streaming,
}

/// The class of a call, and of the connection that it uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TrafficClass {
    /// Heartbeats, leases, Raft, probes and all other calls.
    Control,
    /// The streams of sites and of distributed queries, and the timestamp requests of their transactions.
    Data,
    /// Relayed streams. Their rows must not delay the relay's own leases, and some must not wait for the event loop.
    Relayed,
}

impl TrafficClass {
    pub fn of(service: Service, call: CallKind) -> TrafficClass {
        match (service, call) {
            (Service::Sites | Service::Groups | Service::Exchange, CallKind::Streaming) => TrafficClass::Data,
            (Service::Timestamps, CallKind::Unary) => TrafficClass::Data,
            (Service::Detours, CallKind::Streaming) => TrafficClass::Relayed,
            _ => TrafficClass::Control,
        }
    }
}

/// Returns the counter of calls, and of messages sent on the streams that this node has opened.
pub(super) fn request_counter(service: Service) -> metrics::Counter {
    metrics::counter!("atoll_cluster_requests_total", "service" => service.name())
}

/// Detects an event loop that has stalled for too long, so that other nodes stop waiting for its sites.
pub(super) struct StallDetector {
    event_loop: TaskScope,
    timeout: Duration,
    /// An empty task, and the time at which it was spawned.
    last_task: Mutex<(Task<()>, Instant)>,
}

impl StallDetector {
    pub fn new(event_loop: Handle, timeout: Duration) -> Self {
        let event_loop = TaskScope::on(event_loop);
        let last_task = Mutex::new((event_loop.spawn(async {}), Instant::now()));
        StallDetector { event_loop, timeout, last_task }
    }

    /// Fails if the event loop has not run since a check that is older than the timeout.
    pub fn check(&self) -> Result<()> {
        let (task, spawned_at) = &mut *self.last_task.lock();
        if task.is_finished() {
            (*task, *spawned_at) = (self.event_loop.spawn(async {}), Instant::now());
        } else if spawned_at.elapsed() > self.timeout {
            let message = format!("the node's sites have not responded for more than {:?}", self.timeout);
            return Err(Error::new(ErrorKind::SiteUnavailable, message).hint("Check the node's disk."));
        }
        Ok(())
    }
}

pub(super) fn keeps_closing(address: &str) -> RpcError {
    RpcError::unreachable(address, "the node keeps closing its connections")
}

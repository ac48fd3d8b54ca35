//! Separates the traffic that keeps a node in its cluster from the traffic that carries rows.
//!
//! The server's event loop reads the store, so it can wait for the disk for longer than a lease lasts. Clients
//! therefore open separate connections for each class, and the server moves only those with data to its event loop.
//!
//! Invariant: a connection without data streams never depends on the event loop.

use super::call::CallKind;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::transport::Service;
use hyper::rt::Executor;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::task::{JoinHandle, JoinSet};

/// The class of a call, and of the connection that it uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TrafficClass {
    /// Heartbeats, leases, Raft, probes and all other calls.
    Control,
    /// The streams of sites and of distributed queries.
    Data,
}

impl TrafficClass {
    pub fn of(service: Service, call: CallKind) -> TrafficClass {
        match (service, call) {
            (Service::Sites | Service::Groups | Service::Exchange, CallKind::Streaming) => TrafficClass::Data,
            _ => TrafficClass::Control,
        }
    }
}

/// Detects an event loop that has stalled for too long, so that other nodes stop waiting for its sites.
pub(super) struct StallDetector {
    event_loop: Handle,
    timeout: Duration,
    /// An empty task, and the time at which it was spawned.
    last_task: Mutex<(JoinHandle<()>, Instant)>,
}

impl StallDetector {
    pub fn new(event_loop: Handle, timeout: Duration) -> Self {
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

/// Runs an accepted connection and its calls: on the current runtime until its first data stream, and on the event loop
/// from then on. Clones refer to the same connection.
#[derive(Clone)]
pub(super) struct ConnectionExecutor {
    event_loop: Option<Handle>,
    moved_to: Arc<SetOnce<Handle>>,
}

impl ConnectionExecutor {
    pub fn new(event_loop: Option<Handle>) -> Self {
        ConnectionExecutor { event_loop, moved_to: Arc::new(SetOnce::new()) }
    }

    /// Must be called with the path of each request before its task is spawned.
    pub fn classify(&self, path: &str) {
        if let Some(event_loop) = &self.event_loop
            && !self.moved_to.initialized()
            && let Some((service, call)) = CallKind::from_path(path)
            && TrafficClass::of(service, call) == TrafficClass::Data
        {
            // This cannot fail, because only the connection's task sets the value.
            let _ = self.moved_to.set(event_loop.clone());
        }
    }

    /// Drives the connection until it ends. Dropping this future closes it.
    pub async fn run(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let mut connection = Box::pin(connection);
        let event_loop = tokio::select! {
            biased;
            () = &mut connection => return,
            event_loop = self.moved_to.wait() => event_loop,
        };
        let mut task = JoinSet::new();
        task.spawn_on(connection, event_loop);
        task.join_next().await;
    }
}

impl<F> Executor<F> for ConnectionExecutor
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    fn execute(&self, task: F) {
        match self.moved_to.get() {
            Some(event_loop) => drop(event_loop.spawn(task)),
            None => drop(tokio::spawn(task)),
        }
    }
}

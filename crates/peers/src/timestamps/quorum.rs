//! The usual way to obtain timestamps: a session with only a majority of the servers, which runs in the task of one of
//! its waiters. With three servers, it sends one request to another node.
//!
//! The session asks this node's server first, then the others for values above that reply. Finally, it raises the
//! servers that are behind the highest reply. This is a session of [`atoll_protocol::timestamp`] in which the requests
//! to all other servers are lost, so the proof there applies. It never retries: its waiters turn to `client.rs`.
//!
//! Invariant: a batch accepts no more waiters once its first request may have been sent.

use atoll_model::Timestamp;
use atoll_ports::work::{self, try_join_all};
use atoll_protocol::membership::State;
use atoll_protocol::timestamp::{Reply, Request, ServerId, SessionId};
use parking_lot::Mutex;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};

use super::router::ServerRouter;

/// Maximum number of concurrent sessions. Further waiters share the next one.
const MAX_SESSIONS: usize = 2;

/// The time after which a server is no longer preferred.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum wait for a timestamp, including that for earlier sessions.
const WAIT_TIMEOUT: Duration = Duration::from_millis(300);

/// Round trips that differ by less than this count as equal.
const ROUND_TRIP_TOLERANCE: Duration = Duration::from_millis(5);

/// The sessions of `client.rs` are numbered from 1.
const FIRST_SESSION: u64 = 1 << 62;

/// Obtains timestamps from the preferred majority of the servers.
pub(super) struct QuorumClient {
    router: Arc<ServerRouter>,
    /// The servers on other nodes, in the order of preference.
    remote: Mutex<Vec<ServerId>>,
    /// The batch that new waiters join.
    open: Mutex<Arc<Batch>>,
    sessions: Semaphore,
    next_session: AtomicU64,
}

/// The waiters of one session.
#[derive(Default)]
struct Batch {
    /// Changes only under the lock of [`QuorumClient::open`].
    size: AtomicU16,
    /// The reply whose values the waiters get, or `None` if the session has failed.
    result: OnceCell<Option<Reply>>,
}

impl QuorumClient {
    pub(super) fn new(router: Arc<ServerRouter>) -> QuorumClient {
        let own = router.server_list.server_id(router.members.me().node);
        let mut remote: Vec<ServerId> = router.servers.ids().filter(|id| Some(*id) != own).collect();
        // Each node starts with its successor, which spreads the load.
        remote.sort_by_key(|id| Some(*id) < own);
        QuorumClient {
            router,
            remote: Mutex::new(remote),
            open: Mutex::default(),
            sessions: Semaphore::new(MAX_SESSIONS),
            next_session: AtomicU64::new(FIRST_SESSION),
        }
    }

    /// Returns a new timestamp, or `None` if one of the preferred servers does not respond quickly.
    pub(super) async fn next(&self) -> Option<Timestamp> {
        let (batch, index) = self.join()?;
        // If the waiter that runs the session is cancelled, another one starts a new session.
        let result = batch.result.get_or_init(|| self.run(&batch));
        let reply = (*tokio::time::timeout(WAIT_TIMEOUT, result).await.ok()?)?;
        Some(self.router.servers.timestamp(reply.server, reply.clock.checked_sub(u64::from(index))?))
    }

    /// Moves servers forward that are alive, or clearly nearer than their predecessors.
    pub(super) fn prefer_nearest(&self) {
        let views = self.router.members.views();
        let round_trip = |id: ServerId| {
            let view = views.iter().find(|view| Some(view.node) == self.router.server_list.node(id));
            view.filter(|view| view.state == State::Alive).and_then(|view| view.round_trip).unwrap_or(Duration::MAX)
        };
        let mut remote = self.remote.lock();
        for index in (1..remote.len()).rev() {
            if round_trip(remote[index]).saturating_add(ROUND_TRIP_TOLERANCE) < round_trip(remote[index - 1]) / 2 {
                remote.swap(index - 1, index);
            }
        }
    }

    /// Adds a waiter to the open batch, unless that is full.
    fn join(&self) -> Option<(Arc<Batch>, u16)> {
        // The requests of a shared session would count for the waiter that happens to run it.
        if work::is_counted() {
            return Some((Arc::new(Batch { size: AtomicU16::new(1), result: OnceCell::new() }), 0));
        }
        let mut open = self.open.lock();
        let index = open.size.load(Ordering::Relaxed);
        let Some(size) = index.checked_add(1) else {
            *open = Arc::default();
            return None;
        };
        open.size.store(size, Ordering::Relaxed);
        Some((open.clone(), index))
    }

    /// Closes a batch, and returns its size.
    fn close(&self, batch: &Arc<Batch>) -> Option<NonZeroU16> {
        let mut open = self.open.lock();
        if Arc::ptr_eq(&open, batch) {
            *open = Arc::default();
        }
        NonZeroU16::new(batch.size.load(Ordering::Relaxed))
    }

    async fn run(&self, batch: &Arc<Batch>) -> Option<Reply> {
        let _permit = self.sessions.acquire().await.ok()?;
        let router = &*self.router;
        let count = self.close(batch)?;
        let number = self.next_session.fetch_add(1, Ordering::Relaxed);
        let session = SessionId { client: router.members.me(), number };
        let time = router.members.cluster_time();
        let mut request = Request { session, above: 0, count };
        let mut replies = Vec::with_capacity(router.servers.quorum());
        if let Some(own) = router.server_list.server_id(session.client.node).filter(|_| router.server.is_some()) {
            replies = self.ask(vec![own], request, time).await?;
            request.above = replies.first()?.clock;
        }
        let others = self.remote.lock().get(..router.servers.quorum() - replies.len())?.to_vec();
        replies.extend(self.ask(others, request, time).await?);
        let candidate = *replies.iter().max_by_key(|reply| reply.clock)?;
        let behind = replies.iter().filter(|reply| reply.clock < candidate.clock).map(|reply| reply.server).collect();
        self.ask(behind, Request { above: candidate.clock, ..request }, time).await.map(|_| candidate)
    }

    async fn ask(&self, servers: Vec<ServerId>, request: Request, time: u64) -> Option<Vec<Reply>> {
        let calls = try_join_all(servers.into_iter().map(|server| async move {
            self.router.call(server, request, time, REQUEST_TIMEOUT).await.map_err(|_| server)
        }));
        calls.await.map_err(|failed| self.remote.lock().sort_by_key(|id| *id == failed)).ok()
    }
}

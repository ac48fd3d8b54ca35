//! The usual way to obtain timestamps: a session with only a majority of the servers, which runs in the task of one of
//! its waiters. With three servers, it sends one request to another node.
//!
//! The session asks this node's server first, then the others for values above that reply. Finally, it raises the
//! servers that are behind the highest reply. This is a session of [`atoll_protocol::timestamp`] in which the requests
//! to all other servers are lost, so the proof there applies. It never retries: its waiters turn to `client.rs`.
//!
//! During a lease, the servers redirect the session to the holder. The holder's own waiters need no session.
//!
//! Invariant: a batch accepts no more waiters once its first request may have been sent.

use atoll_model::{NodeId, Result, Timestamp};
use atoll_ports::work::{self, try_join_all};
use atoll_protocol::membership::State;
use atoll_protocol::timestamp::lease::holder::Input;
use atoll_protocol::timestamp::{Reply, Request, ServerId, SessionId};
use parking_lot::Mutex;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};

use super::holder::Holder;
use super::router::ServerRouter;
use super::server::TickResponse;

/// Maximum number of concurrent sessions. Further waiters share the next one.
const MAX_SESSIONS: usize = 2;

/// The same between regions, where waiting for an earlier session costs much more than a message.
const MAX_DISTANT_SESSIONS: usize = 64;

/// Extra time between regions for a lost packet. A waiter that gives up ends the lease for all nodes.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after which a server is no longer preferred. Two round trips are added.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum wait for a timestamp, including that for earlier sessions. Four round trips are added.
const WAIT_TIMEOUT: Duration = Duration::from_millis(300);

/// Round trips that differ by less than this count as equal.
const ROUND_TRIP_TOLERANCE: Duration = Duration::from_millis(5);

/// The sessions of `client.rs` are numbered from 1.
const FIRST_SESSION: u64 = 1 << 62;

/// Obtains timestamps from the preferred majority of the servers.
pub(super) struct QuorumClient {
    router: Arc<ServerRouter>,
    holder: Arc<Holder>,
    /// The server that this node runs.
    own: Option<ServerId>,
    /// The servers on other nodes, in the order of preference.
    remote: Mutex<Vec<ServerId>>,
    /// The round trip to the farthest of the preferred servers.
    round_trip: Mutex<Duration>,
    /// The holder that a server on another node has named. This node's own server can be asked each time.
    known_holder: Mutex<Option<NodeId>>,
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

/// The reason why a session has ended without values.
enum Interruption {
    /// A server has granted the lease to the given node.
    Redirect(NodeId),
    Failure,
}

impl QuorumClient {
    pub(super) fn new(router: Arc<ServerRouter>, holder: Arc<Holder>) -> QuorumClient {
        let me = router.members.me().node;
        let own = router.server_list.server_id(me);
        let mut remote: Vec<ServerId> = router.servers.ids().filter(|id| Some(*id) != own).collect();
        // A server starts with its successor, and other nodes in turn with each server. That spreads the load.
        let first =
            own.map_or(usize::from(me.0) * router.servers.quorum() % router.servers.number(), |own| usize::from(own.0));
        remote.sort_by_key(|id| usize::from(id.0) < first);
        let max_sessions = if router.is_distant() { MAX_DISTANT_SESSIONS } else { MAX_SESSIONS };
        QuorumClient {
            own: own.filter(|_| router.server.is_some()),
            router,
            holder,
            remote: Mutex::new(remote),
            round_trip: Mutex::default(),
            known_holder: Mutex::default(),
            open: Mutex::default(),
            sessions: Semaphore::new(max_sessions),
            next_session: AtomicU64::new(FIRST_SESSION),
        }
    }

    /// Returns a new timestamp, or `None` if the holder or one of the preferred servers does not respond quickly.
    pub(super) async fn next(&self) -> Option<Timestamp> {
        if self.holder.is_active()
            && let Some(reply) = self.holder.issue(self.request(NonZeroU16::MIN)).await
        {
            return Some(self.router.servers.timestamp(reply.server, reply.clock));
        }
        let (batch, index) = self.join()?;
        // If the waiter that runs the session is cancelled, another one starts a new session.
        let result = batch.result.get_or_init(|| self.run(&batch));
        let timeout = WAIT_TIMEOUT + 4 * *self.round_trip.lock() + self.retransmission_timeout();
        let reply = (*tokio::time::timeout(timeout, result).await.ok()?)?;
        Some(self.router.servers.timestamp(reply.server, reply.clock.checked_sub(u64::from(index))?))
    }

    /// Moves servers forward that are alive, or clearly nearer than their predecessors.
    pub(super) fn prefer_nearest(&self) {
        let views = self.router.members.views();
        let live_view = |id: ServerId| {
            let view = views.iter().find(|view| Some(view.node) == self.router.server_list.node(id));
            view.filter(|view| view.state == State::Alive)
        };
        let round_trip = |id: ServerId| live_view(id).and_then(|view| view.round_trip).unwrap_or(Duration::MAX);
        let mut remote = self.remote.lock();
        for index in (1..remote.len()).rev() {
            if round_trip(remote[index]).saturating_add(ROUND_TRIP_TOLERANCE) < round_trip(remote[index - 1]) / 2 {
                remote.swap(index - 1, index);
            }
        }
        let preferred = remote.iter().take(self.router.servers.quorum() - usize::from(self.own.is_some()));
        let farthest = preferred.filter_map(|id| Some(live_view(*id)?.round_trip_allowance())).max();
        *self.round_trip.lock() = farthest.unwrap_or_default();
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

    /// Returns the request of a new session.
    fn request(&self, count: NonZeroU16) -> Request {
        let number = self.next_session.fetch_add(1, Ordering::Relaxed);
        Request { session: SessionId { client: self.router.members.me(), number }, above: 0, count }
    }

    async fn run(&self, batch: &Arc<Batch>) -> Option<Reply> {
        let _permit = self.sessions.acquire().await.ok()?;
        let request = self.request(self.close(batch)?);
        let known_holder = *self.known_holder.lock();
        if let Some(holder) = known_holder
            && let Some(reply) = self.ask_holder(holder, request).await.ok()?
        {
            return Some(reply);
        }
        match self.ask_quorum(request).await {
            Ok(reply) => Some(reply),
            Err(Interruption::Redirect(holder)) => self.ask_holder(holder, request).await.ok()?,
            Err(Interruption::Failure) => None,
        }
    }

    /// Returns `None` if the node has no lease.
    async fn ask_holder(&self, holder: NodeId, request: Request) -> Result<Option<Reply>> {
        let reply = if holder == request.session.client.node {
            Ok(self.holder.issue(request).await)
        } else {
            Box::pin(self.router.issue(holder, request, self.request_timeout())).await
        };
        if !matches!(reply, Ok(Some(_))) {
            self.known_holder.lock().take_if(|known| *known == holder);
        }
        reply
    }

    async fn ask_quorum(&self, mut request: Request) -> Result<Reply, Interruption> {
        let router = &*self.router;
        let time = router.members.cluster_time();
        let mut replies = Vec::with_capacity(router.servers.quorum());
        if let Some(own) = self.own {
            let reply = self.ask(own, request, time).await?;
            request.above = reply.clock;
            replies.push(reply);
        }
        let others = self.remote.lock().get(..router.servers.quorum() - replies.len()).map(<[_]>::to_vec);
        let others = others.ok_or(Interruption::Failure)?;
        replies.extend(self.ask_all(others, request, time).await?);
        let candidate = *replies.iter().max_by_key(|reply| reply.clock).ok_or(Interruption::Failure)?;
        let behind = replies.iter().filter(|reply| reply.clock < candidate.clock).map(|reply| reply.server).collect();
        self.ask_all(behind, Request { above: candidate.clock, ..request }, time).await.map(|_| candidate)
    }

    async fn ask_all(&self, servers: Vec<ServerId>, request: Request, time: u64) -> Result<Vec<Reply>, Interruption> {
        try_join_all(servers.into_iter().map(|server| self.ask(server, request, time))).await
    }

    async fn ask(&self, server: ServerId, request: Request, time: u64) -> Result<Reply, Interruption> {
        match self.router.try_tick(server, request, time, self.request_timeout()).await {
            Ok(TickResponse::Reply { reply, offers_lease }) => {
                if offers_lease {
                    self.holder.step(Input::Offer(server));
                }
                Ok(reply)
            }
            Ok(TickResponse::Redirect(holder)) => {
                if Some(server) != self.own {
                    *self.known_holder.lock() = Some(holder);
                }
                Err(Interruption::Redirect(holder))
            }
            Err(_) => {
                self.remote.lock().sort_by_key(|id| *id == server);
                Err(Interruption::Failure)
            }
        }
    }

    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 2 * *self.round_trip.lock() + self.retransmission_timeout()
    }

    fn retransmission_timeout(&self) -> Duration {
        if self.router.is_distant() { RETRANSMISSION_TIMEOUT } else { Duration::ZERO }
    }
}

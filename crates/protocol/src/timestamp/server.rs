//! A timestamp server: a monotonic clock, and a durable limit that bounds all values issued so far.
//!
//! The limit is persisted well ahead of the clock ([`Options::reserve`]) and advanced when half of that range is used,
//! so replies rarely wait for the disk. At most one write is in flight. A reply above the durable limit waits for a
//! write that covers it. The clock itself may exceed the limit, because no client has seen those values.
//!
//! Invariants:
//!
//! - Every reply and every promise is at or below the highest limit that was reported by [`Input::Persisted`] or that
//!   the server was opened with. A server that is reopened with that limit therefore continues above every value that
//!   it sent. Checked in `step`.
//! - The server issues no value while it has granted a [lease](super::lease). Checked in `tick_clock`.

use super::lease::{Claim, Grantor, MAX_DURATION, Promise, Release, max_wait};
use super::{Reply, Request, ServerCount, ServerId, SessionId};
use crate::time::{Backoff, Time};
use atoll_model::{Error, ErrorKind, NodeId, invariant, probes};
use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

/// Persistence and queueing settings of a server.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How far ahead of the clock the limit is persisted. A crash skips at most this many values. 0 is treated as 1.
    pub reserve: u64,
    /// Backoff after a failed write.
    pub retry: Backoff,
    /// Maximum number of replies that wait for the disk. Further requests are dropped, and the client resends them. 0
    /// is treated as 1. Otherwise a request that moves the clock past the durable limit would always be dropped, and
    /// could never advance the limit.
    pub max_waiting: usize,
    /// The time for which a node must have made nearly all requests before it is offered the lease.
    pub offer_delay: Duration,
    /// The longest promise that the server makes. It must be the same after a restart.
    pub max_lease: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            reserve: 1 << 20,
            retry: Backoff::default(),
            max_waiting: 4096,
            offer_delay: Duration::from_secs(1),
            max_lease: MAX_DURATION,
        }
    }
}

/// An event for the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Input {
    /// A request from a client. During a lease it is deferred, and recalls the lease.
    Request(Request),
    /// A request from a client that would rather ask the holder of a lease.
    Try(Request),
    /// A node claims the lease.
    Claim(Claim),
    /// A node gives the lease back.
    Release(Release),
    /// The server must accept no more requests and claims, because other servers replace it.
    Seal,
    /// The limit is durable.
    Persisted(u64),
    /// The write of the limit failed. It may still have reached the disk, which is harmless because a higher limit is
    /// safe.
    NotPersisted(u64),
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send the reply to the client.
    Reply(Reply),
    /// Tell the session's client that there is a lease, and its holder if that is known.
    Redirect(SessionId, Option<NodeId>),
    /// Answer a claim with a promise or a rejection.
    Answer(Claim, Option<Promise>),
    /// Durably replace the limit. Responses: `Persisted` or `NotPersisted`.
    Persist(u64),
    /// Log that the session's request was rejected, because it is corrupt or the clock is exhausted.
    Reject(SessionId, Error),
}

/// A timestamp server.
#[derive(Debug)]
pub struct Server {
    servers: ServerCount,
    id: ServerId,
    options: Options,
    clock: u64,
    durable_limit: u64,
    /// The limit that [`Server::reserve`] has asked for.
    reserved: u64,
    write: Write,
    failures: u32,
    /// Replies that wait for the disk, in clock order.
    pending_replies: VecDeque<Reply>,
    grantor: Grantor,
    /// Requests that wait for the end of the lease, at most [`Options::max_waiting`].
    deferred: VecDeque<Request>,
    is_sealed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Write {
    /// No write is in flight.
    Idle,
    /// A write of this limit is in flight.
    InFlight(u64),
    /// The last write failed and is retried at the given time.
    Retry { retry_at: Time },
}

impl Server {
    /// Starts a server with its durable limit. A new server starts with 0 or with the result of
    /// [`ServerCount::clock_at`].
    pub fn open(now: Time, servers: ServerCount, id: ServerId, limit: u64, options: Options) -> (Server, Vec<Effect>) {
        let options = Options { reserve: options.reserve.max(1), max_waiting: options.max_waiting.max(1), ..options };
        let write = Write::Idle;
        let pending_replies = VecDeque::new();
        let mut server = Server {
            servers,
            id,
            options,
            clock: limit,
            durable_limit: limit,
            reserved: 0,
            write,
            failures: 0,
            pending_replies,
            grantor: Grantor::default(),
            deferred: VecDeque::new(),
            is_sealed: false,
        };
        let mut out = vec![];
        server.persist_limit_if_due(now, &mut out);
        (server, out)
    }

    /// Waits for any lease that an earlier process has granted. Call it right after opening a stored limit. That
    /// process must have been gone for at least `downtime`.
    pub fn await_earlier_lease(&mut self, now: Time, downtime: Duration) {
        let wait = max_wait(self.options.max_lease);
        if self.grants_leases() && downtime < wait {
            self.grantor.assume_grant(now + (wait - downtime));
        }
    }

    /// Returns the clock once the server is sealed and its lease has ended. No reply is above it, and no value that a
    /// holder has issued with its promise.
    pub fn final_clock(&self) -> Option<u64> {
        (self.is_sealed && !self.is_leased()).then_some(self.clock)
    }

    /// Returns the node to which the server has granted the lease.
    pub fn holder(&self) -> Option<NodeId> {
        self.grantor.holder()
    }

    /// Returns true if a reply to this node should offer it the lease.
    pub fn offers_lease(&self, now: Time, node: NodeId) -> bool {
        self.grants_leases() && self.grantor.offers_to(now, node, self.options.offer_delay)
    }

    /// A single server grants none, so that it serves at once after a restart.
    fn grants_leases(&self) -> bool {
        self.servers.number() > 1
    }

    fn is_leased(&self) -> bool {
        self.grantor.expires_at().is_some()
    }

    /// Announces that the clock will soon reach `expected`. Unless the limit covers that, the next step raises it to
    /// `limit`.
    pub fn reserve(&mut self, expected: u64, limit: u64) {
        if self.reserved.max(self.durable_limit) < expected {
            self.reserved = limit;
        }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        if let Some(ceiling) = self.grantor.expire(now) {
            probes::rare("timestamps: a lease has expired without a release");
            self.resume_above(now, ceiling, &mut out);
        }
        match input {
            Input::Request(_) | Input::Try(_) if self.is_sealed => {}
            Input::Request(request) if self.is_leased() => self.defer(request),
            Input::Try(request) if self.is_leased() => out.push(Effect::Redirect(request.session, self.holder())),
            Input::Request(request) | Input::Try(request) => self.tick_clock(now, request, &mut out),
            // A rejection would end a lease that the other servers still support.
            Input::Claim(_) if self.is_leased() && self.holder().is_none() => {}
            Input::Claim(claim) => out.push(Effect::Answer(claim, self.promise(now, &claim))),
            Input::Release(release) => {
                if let Some(last) = self.grantor.release(release) {
                    self.resume_above(now, last, &mut out);
                }
            }
            Input::Seal => {
                self.is_sealed = true;
                self.deferred.clear();
            }
            Input::Persisted(limit) if self.write == Write::InFlight(limit) => {
                self.write = Write::Idle;
                self.failures = 0;
                invariant!(limit > self.durable_limit, "the stored limit only rises, from {}", self.durable_limit);
                self.durable_limit = limit;
                self.send_durable_replies(&mut out);
            }
            Input::NotPersisted(limit) if self.write == Write::InFlight(limit) => {
                self.failures = self.failures.saturating_add(1);
                self.write = Write::Retry { retry_at: now + self.options.retry.after(self.failures) };
            }
            Input::Persisted(_) | Input::NotPersisted(_) | Input::Tick => {}
        }
        self.persist_limit_if_due(now, &mut out);
        let is_unsafe = |effect: &Effect| match effect {
            Effect::Reply(reply) => reply.clock > self.durable_limit,
            Effect::Answer(_, Some(promise)) => promise.ceiling > self.durable_limit,
            _ => false,
        };
        invariant!(!out.iter().any(is_unsafe), "timestamps stay within the stored limit {}", self.durable_limit);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let retry_at = match self.write {
            Write::Retry { retry_at } => Some(retry_at),
            Write::Idle | Write::InFlight(_) => None,
        };
        retry_at.into_iter().chain(self.grantor.expires_at()).min()
    }

    fn promise(&mut self, now: Time, claim: &Claim) -> Option<Promise> {
        let floor = self.clock.max(claim.clock).min(self.servers.max_clock());
        // The clock can be ahead of the wall clock, which the claim's ceiling follows.
        let ceiling = claim.ceiling.max(floor.saturating_add(self.options.reserve.div_ceil(2))).min(self.durable_limit);
        let is_too_long = claim.duration > self.options.max_lease;
        if self.is_sealed || is_too_long || !self.grants_leases() || !self.grantor.grant(now, claim, ceiling) {
            return None;
        }
        self.clock = floor;
        Some(Promise { floor, ceiling })
    }

    fn defer(&mut self, request: Request) {
        probes::rare("timestamps: a request waits for the end of a lease");
        self.grantor.recall();
        if self.deferred.len() < self.options.max_waiting {
            self.deferred.push_back(request);
        }
    }

    /// Continues after a lease whose holder has issued no value above `last` with this server's promise.
    fn resume_above(&mut self, now: Time, last: u64, out: &mut Vec<Effect>) {
        self.clock = self.clock.max(last);
        for request in std::mem::take(&mut self.deferred) {
            self.tick_clock(now, request, out);
        }
    }

    fn tick_clock(&mut self, now: Time, request: Request, out: &mut Vec<Effect>) {
        invariant!(!self.is_leased(), "timestamp server {} issues nothing during a lease", self.id);
        self.grantor.record_request(now, request.session.client.node);
        let max_clock = self.servers.max_clock();
        let ticked = self.clock.max(request.above).checked_add(u64::from(request.count.get()));
        let Some(clock) = ticked.filter(|clock| *clock <= max_clock) else {
            let message = format!("clock of timestamp server {} cannot exceed {max_clock}: {request}", self.id);
            out.push(Effect::Reject(request.session, Error::new(ErrorKind::ProgramLimit, message)));
            return;
        };
        let is_durable = clock <= self.durable_limit;
        if !is_durable && self.pending_replies.len() >= self.options.max_waiting {
            return;
        }
        self.clock = clock;
        let reply = Reply { session: request.session, server: self.id, clock };
        if is_durable {
            out.push(Effect::Reply(reply));
        } else {
            let is_ordered = self.pending_replies.back().is_none_or(|last| last.clock < clock);
            invariant!(is_ordered, "the clock of timestamp server {} only advances", self.id);
            self.pending_replies.push_back(reply);
        }
    }

    fn send_durable_replies(&mut self, out: &mut Vec<Effect>) {
        let covered = self.pending_replies.partition_point(|reply| reply.clock <= self.durable_limit);
        out.extend(self.pending_replies.drain(..covered).map(Effect::Reply));
    }

    fn persist_limit_if_due(&mut self, now: Time, out: &mut Vec<Effect>) {
        let due = match self.write {
            Write::InFlight(_) => false,
            Write::Retry { retry_at } => retry_at <= now,
            Write::Idle if self.durable_limit < self.reserved => true,
            Write::Idle => self.durable_limit.saturating_sub(self.clock) < self.options.reserve.div_ceil(2),
        };
        let limit = self.clock.saturating_add(self.options.reserve).max(self.reserved).min(self.servers.max_clock());
        if due && limit > self.durable_limit {
            self.write = Write::InFlight(limit);
            out.push(Effect::Persist(limit));
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Reply(reply) => write!(f, "{reply}"),
            Effect::Redirect(session, Some(holder)) => write!(f, "redirect {session} to {holder}"),
            Effect::Redirect(session, None) => write!(f, "redirect {session}"),
            Effect::Answer(claim, Some(Promise { floor, ceiling })) => {
                write!(f, "promise {floor} to {ceiling} for {}", claim.lease)
            }
            Effect::Answer(claim, None) => write!(f, "reject {}", claim.lease),
            Effect::Persist(limit) => write!(f, "persist {limit}"),
            Effect::Reject(session, error) => write!(f, "reject {session} {} {error}", error.kind().sqlstate()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_raises_the_limit_before_the_clock_needs_it() {
        let now = Time(0);
        let servers = ServerCount::new(1).expect("one server should be valid");
        let options = Options { reserve: 100, max_waiting: 2, ..Options::default() };
        let (mut server, _) = Server::open(now, servers, ServerId(0), 0, options);
        server.step(now, Input::Persisted(100));

        server.reserve(100, 500);
        assert!(server.step(now, Input::Tick).is_empty(), "the limit covers the expected clock");
        server.reserve(101, 500);
        assert!(matches!(server.step(now, Input::Tick)[..], [Effect::Persist(500)]));
        assert!(server.step(now, Input::Persisted(500)).is_empty());
        assert_eq!(server.clock, 0);
    }

    #[test]
    fn restarted_server_waits_for_the_longest_promise_that_it_makes() {
        let servers = ServerCount::new(3).expect("three servers should be valid");
        let holder = crate::Incarnation { node: NodeId(1), number: 1 };
        let lease = crate::timestamp::lease::LeaseId { holder, number: 1 };
        let long = crate::timestamp::lease::LONG_DURATION;
        for (max_lease, free_at) in [(MAX_DURATION, Time(512)), (long, Time(1532))] {
            let options = Options { max_lease, ..Options::default() };
            let (mut server, _) = Server::open(Time(0), servers, ServerId(0), 100, options);
            server.await_earlier_lease(Time(0), Duration::ZERO);
            assert_eq!(server.wake_at(), Some(free_at));
            let claim = Claim { lease, sent_at: 0, duration: long, clock: 0, ceiling: 0 };
            let effects = server.step(free_at, Input::Claim(claim));
            assert_eq!(effects.iter().any(|effect| matches!(effect, Effect::Answer(_, Some(_)))), max_lease == long);
        }
    }
}

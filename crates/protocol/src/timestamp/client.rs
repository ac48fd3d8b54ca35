//! The timestamp client of one node, which obtains timestamps from the servers for local waiters.
//!
//! Each waiter starts its own session, up to [`Options::max_sessions`] concurrent sessions. Further waiters queue and
//! share the next session. A request that gets no response in time is resent. A waiter that has no timestamp after
//! [`Options::timeout`] gets an error and may retry. Unused values do no harm.
//!
//! Invariant: all waiters of a session arrived before its first request was sent, and a reply counts only in its own
//! session. The proof in [`crate::timestamp`] depends on both. Test: `timestamp_client.txt`.

use super::session::{Candidate, OutgoingRequest, Session, Waiter};
pub use super::session::{Options, WaiterId};
use super::{Reply, Request, ServerCount, ServerId, SessionId};
use crate::gid::Incarnation;
use crate::time::Time;
use atoll_model::{Error, ErrorKind, Result, Timestamp, probes};
use std::collections::VecDeque;
use std::fmt;

/// An event for the client. An input that does not apply to the current state, such as a duplicate reply, is harmless.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Input {
    /// A waiter requests a timestamp.
    Request(WaiterId),
    /// A waiter cancels its request.
    Cancel(WaiterId),
    /// A server replied.
    Reply(Reply),
    /// The connection failed, so the session's last request to this server will get no reply.
    Lost(ServerId, SessionId),
    /// Time has passed.
    Tick,
}

/// An action that the driver must execute.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send the request to a server, which may be on this node. Responses: `Reply`, `Lost` or none.
    Send(ServerId, Request),
    /// Return the result to the waiter.
    Respond(WaiterId, Result<Timestamp>),
}

/// The state machine of a timestamp client.
#[derive(Debug)]
pub struct Client {
    me: Incarnation,
    servers: ServerCount,
    options: Options,
    /// The largest reply from each server in any session.
    cache: Vec<u64>,
    /// The number of sessions started so far.
    sessions_started: u64,
    sessions: Vec<Session>,
    /// The waiters for the next session in arrival order, which is also deadline order.
    queue: VecDeque<Waiter>,
    /// The total number of waiters in the queue and in sessions.
    waiter_count: usize,
}

impl Client {
    /// Creates the client for one incarnation of a node.
    pub fn new(me: Incarnation, servers: ServerCount, options: Options) -> Client {
        let options =
            Options { max_sessions: options.max_sessions.max(1), max_waiters: options.max_waiters.max(1), ..options };
        let cache = vec![0; servers.number()];
        let queue = VecDeque::new();
        Client { me, servers, options, cache, sessions_started: 0, sessions: vec![], queue, waiter_count: 0 }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        let mut out = vec![];
        match input {
            Input::Request(waiter) => self.enqueue(now, waiter, &mut out),
            Input::Cancel(waiter) => {
                self.remove_waiters(|w| w.id == waiter);
            }
            Input::Reply(reply) => self.on_reply(now, reply, &mut out),
            Input::Lost(server, id) => {
                let session = self.sessions.iter_mut().find(|session| session.id == id);
                session.into_iter().for_each(|session| session.record_failure(now, server, &self.options));
            }
            Input::Tick => {}
        }
        self.expire(now, &mut out);
        for session in &mut self.sessions {
            send(session.due_retries(now, self.servers.quorum(), &self.options), &mut out);
        }
        self.begin_sessions(now, &mut out);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        let retries = self.sessions.iter().filter_map(Session::next_retry_at);
        retries.chain(self.earliest_deadline()).min()
    }

    /// Returns the earliest deadline of any waiter.
    fn earliest_deadline(&self) -> Option<Time> {
        let first = self.queue.front().map(|waiter| waiter.deadline);
        self.sessions.iter().filter_map(Session::earliest_deadline).chain(first).min()
    }

    fn enqueue(&mut self, now: Time, id: WaiterId, out: &mut Vec<Effect>) {
        if self.waiter_count >= self.options.max_waiters {
            let message = format!("too many pending timestamp requests ({})", self.waiter_count);
            let error = Error::new(ErrorKind::ProgramLimit, message).hint("Retry when the load is lower.");
            return out.push(Effect::Respond(id, Err(error)));
        }
        self.waiter_count += 1;
        self.queue.push_back(Waiter { id, deadline: now + self.options.timeout });
    }

    fn on_reply(&mut self, now: Time, reply: Reply, out: &mut Vec<Effect>) {
        // Ignore replies for another incarnation and replies with an impossible clock value.
        let is_valid = reply.session.client == self.me && reply.clock <= self.servers.max_clock();
        let Some(cached) = self.cache.get_mut(usize::from(reply.server.0)).filter(|_| is_valid) else { return };
        *cached = reply.clock.max(*cached);
        if let Some(session) = self.sessions.iter_mut().find(|session| session.id == reply.session) {
            session.record_reply(reply.server, reply.clock);
        }
        self.advance(now, out);
    }

    /// Completes the sessions that can complete. For each other session, sends catch-up requests to the servers whose
    /// clocks are behind its candidate (the highest value that it proposes to assign).
    fn advance(&mut self, now: Time, out: &mut Vec<Effect>) {
        let Client { servers, options, cache, waiter_count, .. } = self;
        self.sessions.retain_mut(|session| {
            let Some(candidate) = session.candidate(servers.quorum()) else { return true };
            if !is_covered(candidate, cache, servers.quorum()) {
                send(session.catch_up_requests(now, candidate, cache, options), out);
                return true;
            }
            for (waiter, clock) in session.assignments(candidate) {
                *waiter_count -= 1;
                out.push(Effect::Respond(waiter, Ok(servers.timestamp(candidate.server, clock))));
            }
            false
        });
    }

    fn expire(&mut self, now: Time, out: &mut Vec<Effect>) {
        if self.earliest_deadline().is_some_and(|deadline| deadline <= now) {
            probes::rare("timestamps: a request has timed out");
            let error = self.timeout_error();
            let timed_out = self.remove_waiters(|waiter| waiter.deadline <= now);
            out.extend(timed_out.into_iter().map(|waiter| Effect::Respond(waiter, Err(error.clone()))));
        }
    }

    /// Removes the matching waiters, and any sessions that are left without waiters.
    fn remove_waiters(&mut self, predicate: impl Fn(&Waiter) -> bool) -> Vec<WaiterId> {
        let mut removed: Vec<WaiterId> =
            self.sessions.iter_mut().flat_map(|session| session.remove(&predicate)).collect();
        self.sessions.retain(|session| !session.has_no_waiters());
        removed.extend(self.queue.iter().filter(|waiter| predicate(waiter)).map(|waiter| waiter.id));
        self.queue.retain(|waiter| !predicate(waiter));
        self.waiter_count -= removed.len();
        removed
    }

    fn begin_sessions(&mut self, now: Time, out: &mut Vec<Effect>) {
        while self.sessions.len() < self.options.max_sessions && !self.queue.is_empty() {
            let batch_size = self.queue.len().min(usize::from(self.options.max_waiters_per_session.get()));
            let waiters = self.queue.drain(..batch_size).collect();
            self.sessions_started += 1;
            let id = SessionId { client: self.me, number: self.sessions_started };
            if let Some((session, requests)) = Session::begin(now, id, waiters, self.servers, &self.options) {
                self.sessions.push(session);
                send(requests, out);
            }
        }
    }

    fn timeout_error(&self) -> Error {
        let unresponsive = self.sessions.first().map_or(0, |session| session.unresponsive_servers().count());
        let quorum = self.servers.quorum();
        let number = self.servers.number();
        let timeout = self.options.timeout;
        let mut message = format!(
            "could not obtain a timestamp within {timeout:?}: {quorum} of {number} timestamp servers must respond"
        );
        if unresponsive > 0 {
            message.push_str(&format!(", but {unresponsive} did not"));
        }
        Error::new(ErrorKind::SiteUnavailable, message)
            .hint("Check that the nodes of the timestamp servers are running and reachable.")
    }
}

/// Returns true if a quorum of servers is known to be at or above a session's candidate value, so that no later session
/// can get a lower value.
fn is_covered(candidate: Candidate, cache: &[u64], quorum: usize) -> bool {
    cache.iter().filter(|cached| **cached >= candidate.clock).count() >= quorum
}

fn send(requests: Vec<OutgoingRequest>, out: &mut Vec<Effect>) {
    out.extend(requests.into_iter().map(|(server, request)| Effect::Send(server, request)));
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Send(server, request) => write!(f, "to {server}: {request}"),
            Effect::Respond(waiter, Ok(timestamp)) => write!(f, "respond {} {timestamp}", waiter.0),
            Effect::Respond(waiter, Err(error)) => {
                write!(f, "respond {} {} {error}", waiter.0, error.kind().sqlstate())
            }
        }
    }
}

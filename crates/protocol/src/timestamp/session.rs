//! One session of a timestamp client, which obtains a range of clock values for a batch of waiters.
//!
//! A session tracks its requests in flight and the smallest reply from each server. With a quorum of M servers, the
//! M-th smallest of these replies is its *candidate*.
//!
//! Invariant: only replies to this session's own requests count, and at most one request per server is in flight.
//! Test: `timestamp_client.txt`.

use super::{Request, ServerCount, ServerId, SessionId};
use crate::attempt::Attempt;
use crate::time::{Backoff, Time};
use std::num::NonZeroU16;
use std::time::Duration;

/// Timeouts and limits of a client.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Timeout for obtaining a timestamp.
    pub timeout: Duration,
    /// Timeout for the response to one request.
    pub request_timeout: Duration,
    /// Backoff before a request is resent.
    pub retry: Backoff,
    /// Maximum number of concurrent sessions. 0 is treated as 1.
    pub max_sessions: usize,
    /// Maximum number of waiters that share a session.
    pub max_waiters_per_session: NonZeroU16,
    /// Maximum number of waiters. Further requests are rejected. 0 is treated as 1.
    pub max_waiters: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(5),
            request_timeout: Duration::from_millis(100),
            // Retry quickly, because requests are small and other waiters queue behind the session.
            retry: Backoff { initial_delay: Duration::from_millis(20), max_delay: Duration::from_millis(200) },
            max_sessions: 4,
            max_waiters_per_session: NonZeroU16::MAX,
            max_waiters: 65_536,
        }
    }
}

/// The unique ID of one request for a timestamp.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WaiterId(pub u64);

/// A request for a timestamp.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) id: WaiterId,
    pub(super) deadline: Time,
}

/// A batch of waiters that obtain their timestamps together.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The waiters in timestamp order. A removed waiter leaves a gap.
    waiters: Vec<Option<Waiter>>,
    count: NonZeroU16,
    /// The state of each server, indexed by server ID.
    server_states: Vec<ServerState>,
}

/// The state of one server within a session.
#[derive(Clone, Copy, Debug)]
struct ServerState {
    smallest_reply: Option<u64>,
    attempt: Option<Attempt>,
}

/// The highest clock value of the range that the session proposes to assign to its waiters, and the server that issued
/// it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Candidate {
    pub(super) clock: u64,
    pub(super) server: ServerId,
}

/// A request and its destination.
pub(super) type OutgoingRequest = (ServerId, Request);

impl Session {
    /// Starts a session and returns one request for each server. Returns `None` if there are no waiters or too many.
    pub(super) fn begin(
        now: Time,
        id: SessionId,
        waiters: Vec<Waiter>,
        servers: ServerCount,
        options: &Options,
    ) -> Option<(Session, Vec<OutgoingRequest>)> {
        let count = NonZeroU16::new(u16::try_from(waiters.len()).ok()?)?;
        let state = ServerState { smallest_reply: None, attempt: Some(Attempt::sent(now, options.request_timeout)) };
        let state = vec![state; servers.number()];
        let session = Session { id, waiters: waiters.into_iter().map(Some).collect(), count, server_states: state };
        let requests = servers.ids().map(|server| (server, session.request(0))).collect();
        Some((session, requests))
    }

    fn request(&self, above: u64) -> Request {
        Request { session: self.id, above, count: self.count }
    }

    /// Records a server's reply.
    pub(super) fn record_reply(&mut self, server: ServerId, clock: u64) {
        // A server that has just reserved `count` values has a clock of at least `count`, so a smaller reply is
        // invalid.
        let plausible = clock >= u64::from(self.count.get());
        if let Some(state) = self.server_states.get_mut(usize::from(server.0)).filter(|_| plausible) {
            state.smallest_reply = Some(state.smallest_reply.map_or(clock, |smallest| smallest.min(clock)));
            state.attempt = None;
        }
    }

    /// Records that the request in flight will get no reply.
    pub(super) fn record_failure(&mut self, now: Time, server: ServerId, options: &Options) {
        if let Some(attempt) =
            self.server_states.get_mut(usize::from(server.0)).and_then(|state| state.attempt.as_mut())
        {
            attempt.record_failure(now, options.retry);
        }
    }

    /// Returns the M-th smallest reply, once M servers have replied.
    pub(super) fn candidate(&self, quorum: usize) -> Option<Candidate> {
        let replies = self
            .states_by_server()
            .filter_map(|(server, state)| Some(Candidate { clock: state.smallest_reply?, server }));
        let mut replies: Vec<Candidate> = replies.collect();
        replies.sort_unstable();
        replies.get(quorum.checked_sub(1)?).copied()
    }

    /// Returns catch-up requests for the servers that have replied and are behind the candidate.
    pub(super) fn catch_up_requests(
        &mut self,
        now: Time,
        candidate: Candidate,
        cache: &[u64],
        options: &Options,
    ) -> Vec<OutgoingRequest> {
        let request = self.request(candidate.clock);
        let lagging = self.server_states.iter_mut().zip(cache).zip(0..).filter(|((state, cached), _)| {
            state.smallest_reply.is_some() && state.attempt.is_none() && **cached < candidate.clock
        });
        let requests = lagging.map(|((state, _), server)| {
            state.attempt = Some(Attempt::sent(now, options.request_timeout));
            (ServerId(server), request)
        });
        requests.collect()
    }

    /// Returns the unanswered requests that are due to be resent.
    pub(super) fn due_retries(&mut self, now: Time, quorum: usize, options: &Options) -> Vec<OutgoingRequest> {
        let request = self.request(self.candidate(quorum).map_or(0, |candidate| candidate.clock));
        let mut requests = vec![];
        for (state, server) in self.server_states.iter_mut().zip(0..) {
            if let Some(attempt) = &mut state.attempt
                && attempt.poll(now, options.request_timeout, options.retry)
            {
                requests.push((ServerId(server), request));
            }
        }
        requests
    }

    /// Returns the time of the next request timeout or retry.
    pub(super) fn next_retry_at(&self) -> Option<Time> {
        self.server_states.iter().filter_map(|state| state.attempt.as_ref()).map(Attempt::wake_at).min()
    }

    /// Returns the deadline of the oldest waiter.
    pub(super) fn earliest_deadline(&self) -> Option<Time> {
        self.waiters.iter().flatten().next().map(|waiter| waiter.deadline)
    }

    /// Returns each waiter with the value that it gets from `candidate`.
    pub(super) fn assignments(&self, candidate: Candidate) -> impl Iterator<Item = (WaiterId, u64)> {
        let first = candidate.clock + 1 - u64::from(self.count.get());
        self.waiters.iter().zip(first..).filter_map(|(waiter, clock)| Some((waiter.as_ref()?.id, clock)))
    }

    /// Removes the matching waiters and returns their IDs.
    pub(super) fn remove(&mut self, predicate: impl Fn(&Waiter) -> bool) -> Vec<WaiterId> {
        let removed = self.waiters.iter_mut().filter(|slot| slot.as_ref().is_some_and(&predicate));
        removed.filter_map(Option::take).map(|waiter| waiter.id).collect()
    }

    /// Returns true if no waiters are left.
    pub(super) fn has_no_waiters(&self) -> bool {
        self.waiters.iter().all(Option::is_none)
    }

    /// Returns the servers that have not replied at all. A server with only a catch-up request outstanding is not
    /// included.
    pub(super) fn unresponsive_servers(&self) -> impl Iterator<Item = ServerId> {
        self.states_by_server().filter(|(_, state)| state.smallest_reply.is_none()).map(|(server, _)| server)
    }

    fn states_by_server(&self) -> impl Iterator<Item = (ServerId, &ServerState)> {
        (0..).map(ServerId).zip(&self.server_states)
    }
}

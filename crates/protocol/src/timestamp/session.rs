//! One client session: its requests in flight, the smallest reply from each server, and the resulting candidate.
//!
//! Invariant: only replies to this session's own requests count, and at most one request per server is in flight.

use super::client::{Options, WaiterId};
use super::{Request, ServerId, Servers, SessionId};
use crate::attempt::Attempt;
use crate::time::Time;
use std::num::NonZeroU16;

/// A request for a timestamp.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) id: WaiterId,
    pub(super) fails_at: Time,
}

/// A batch of waiters that obtain their timestamps together.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The waiters in timestamp order. A removed waiter leaves a gap.
    waiters: Vec<Option<Waiter>>,
    count: NonZeroU16,
    /// The state of each server, indexed by server ID.
    asked: Vec<Asked>,
}

/// The state of one server within a session.
#[derive(Clone, Copy, Debug)]
struct Asked {
    smallest: Option<u64>,
    attempt: Option<Attempt>,
}

/// The value that the session intends to use, which is the last of its range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Candidate {
    pub(super) clock: u64,
    pub(super) server: ServerId,
}

/// A request and its destination.
pub(super) type Send = (ServerId, Request);

impl Session {
    /// Starts a session and returns one request for each server. Returns `None` if there are no waiters or too many.
    pub(super) fn begin(
        now: Time,
        id: SessionId,
        waiters: Vec<Waiter>,
        servers: Servers,
        options: &Options,
    ) -> Option<(Session, Vec<Send>)> {
        let count = NonZeroU16::new(u16::try_from(waiters.len()).ok()?)?;
        let asked = Asked { smallest: None, attempt: Some(Attempt::sent(now, options.answer)) };
        let asked = vec![asked; servers.number()];
        let session = Session { id, waiters: waiters.into_iter().map(Some).collect(), count, asked };
        let sends = servers.ids().map(|server| (server, session.request(0))).collect();
        Some((session, sends))
    }

    fn request(&self, above: u64) -> Request {
        Request { session: self.id, above, count: self.count }
    }

    /// Records a server's reply.
    pub(super) fn replied(&mut self, server: ServerId, clock: u64) {
        // A clock below `count` cannot have issued that many values.
        let plausible = clock >= u64::from(self.count.get());
        if let Some(asked) = self.asked.get_mut(usize::from(server.0)).filter(|_| plausible) {
            asked.smallest = Some(asked.smallest.map_or(clock, |smallest| smallest.min(clock)));
            asked.attempt = None;
        }
    }

    /// Records that the request in flight will get no reply.
    pub(super) fn lost(&mut self, now: Time, server: ServerId, options: &Options) {
        if let Some(attempt) = self.asked.get_mut(usize::from(server.0)).and_then(|asked| asked.attempt.as_mut()) {
            attempt.lost(now, options.retry);
        }
    }

    /// Returns the M-th smallest reply, once M servers have replied.
    pub(super) fn candidate(&self, quorum: usize) -> Option<Candidate> {
        let replies = self.replies().filter_map(|(server, asked)| Some(Candidate { clock: asked.smallest?, server }));
        let mut replies: Vec<Candidate> = replies.collect();
        replies.sort_unstable();
        replies.get(quorum.checked_sub(1)?).copied()
    }

    /// Returns catch-up requests for the servers that have replied and are behind the candidate.
    pub(super) fn push(&mut self, now: Time, candidate: Candidate, cache: &[u64], options: &Options) -> Vec<Send> {
        let request = self.request(candidate.clock);
        let lagging = self.asked.iter_mut().zip(cache).zip(0..).filter(|((asked, cached), _)| {
            asked.smallest.is_some() && asked.attempt.is_none() && **cached < candidate.clock
        });
        let send = lagging.map(|((asked, _), server)| {
            asked.attempt = Some(Attempt::sent(now, options.answer));
            (ServerId(server), request)
        });
        send.collect()
    }

    /// Returns the unanswered requests that are due to be resent.
    pub(super) fn repeat(&mut self, now: Time, quorum: usize, options: &Options) -> Vec<Send> {
        let request = self.request(self.candidate(quorum).map_or(0, |candidate| candidate.clock));
        let mut sends = vec![];
        for (asked, server) in self.asked.iter_mut().zip(0..) {
            if let Some(attempt) = &mut asked.attempt
                && attempt.poll(now, options.answer, options.retry)
            {
                sends.push((ServerId(server), request));
            }
        }
        sends
    }

    /// Returns the time of the next request timeout or retry.
    pub(super) fn repeats_at(&self) -> Option<Time> {
        self.asked.iter().filter_map(|asked| asked.attempt.as_ref()).map(Attempt::wake_at).min()
    }

    /// Returns the deadline of the oldest waiter.
    pub(super) fn fails_at(&self) -> Option<Time> {
        self.waiters.iter().flatten().next().map(|waiter| waiter.fails_at)
    }

    /// Returns each waiter with the value that it gets from `candidate`.
    pub(super) fn shares(&self, candidate: Candidate) -> impl Iterator<Item = (WaiterId, u64)> {
        let first = candidate.clock + 1 - u64::from(self.count.get());
        self.waiters.iter().zip(first..).filter_map(|(waiter, clock)| Some((waiter.as_ref()?.id, clock)))
    }

    /// Removes the matching waiters and returns their IDs.
    pub(super) fn remove(&mut self, which: impl Fn(&Waiter) -> bool) -> Vec<WaiterId> {
        let gone = self.waiters.iter_mut().filter(|place| place.as_ref().is_some_and(&which));
        gone.filter_map(Option::take).map(|waiter| waiter.id).collect()
    }

    /// Returns true if no waiters are left.
    pub(super) fn is_idle(&self) -> bool {
        self.waiters.iter().all(Option::is_none)
    }

    /// Returns the servers that have not replied at all. A server with only a catch-up request outstanding is not
    /// included.
    pub(super) fn silent(&self) -> impl Iterator<Item = ServerId> {
        self.replies().filter(|(_, asked)| asked.smallest.is_none()).map(|(server, _)| server)
    }

    fn replies(&self) -> impl Iterator<Item = (ServerId, &Asked)> {
        (0..).map(ServerId).zip(&self.asked)
    }
}

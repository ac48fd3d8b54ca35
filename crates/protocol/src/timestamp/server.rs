//! A timestamp server: a monotonic clock, and a durable limit that bounds all values issued so far.
//!
//! The limit is persisted well ahead of the clock ([`Options::lease`]) and advanced when half of that range is used, so
//! replies rarely wait for the disk. At most one write is in flight. A reply above the durable limit waits for a write
//! that covers it. The clock itself may exceed the limit, because no client has seen those values.
//!
//! Invariant: every [`Effect::Reply`] is at or below the highest limit that was reported by [`Input::Persisted`] or
//! that the server was opened with. A server that is reopened with that limit therefore continues above every value
//! that it sent. Checked in `step`.

use super::{Reply, Request, ServerCount, ServerId, SessionId};
use crate::time::{Backoff, Time};
use atoll_model::{Error, ErrorKind, invariant};
use std::collections::VecDeque;
use std::fmt;

/// Persistence and queueing settings of a server.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How far ahead of the clock the limit is persisted. A crash skips at most this many values. 0 is treated as 1.
    pub lease: u64,
    /// Backoff after a failed write.
    pub retry: Backoff,
    /// Maximum number of replies that wait for the disk. Further requests are dropped, and the client resends them. 0
    /// is treated as 1. Otherwise a request that moves the clock past the durable limit would always be dropped, and
    /// could never advance the limit.
    pub max_waiting: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options { lease: 1 << 20, retry: Backoff::default(), max_waiting: 4096 }
    }
}

/// An event for the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Input {
    /// A request from a client.
    Request(Request),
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
        let options = Options { lease: options.lease.max(1), max_waiting: options.max_waiting.max(1), ..options };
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
        };
        let mut out = vec![];
        server.persist_limit_if_due(now, &mut out);
        (server, out)
    }

    /// Returns the clock. No reply so far is above it, including those before a restart.
    pub fn clock(&self) -> u64 {
        self.clock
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
        match input {
            Input::Request(request) => self.tick_clock(request, &mut out),
            Input::Persisted(limit) if self.write == Write::InFlight(limit) => {
                self.write = Write::Idle;
                self.failures = 0;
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
        let is_unsafe = |effect: &Effect| matches!(effect, Effect::Reply(reply) if reply.clock > self.durable_limit);
        invariant!(!out.iter().any(is_unsafe), "timestamps stay within the stored limit {}", self.durable_limit);
        out
    }

    /// Returns the latest time at which the driver must send [`Input::Tick`].
    pub fn wake_at(&self) -> Option<Time> {
        match self.write {
            Write::Retry { retry_at } => Some(retry_at),
            Write::Idle | Write::InFlight(_) => None,
        }
    }

    fn tick_clock(&mut self, request: Request, out: &mut Vec<Effect>) {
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
            Write::Idle => self.durable_limit.saturating_sub(self.clock) < self.options.lease.div_ceil(2),
        };
        let limit = self.clock.saturating_add(self.options.lease).max(self.reserved).min(self.servers.max_clock());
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
        let options = Options { lease: 100, max_waiting: 2, retry: Backoff::default() };
        let (mut server, _) = Server::open(now, servers, ServerId(0), 0, options);
        server.step(now, Input::Persisted(100));

        server.reserve(100, 500);
        assert!(server.step(now, Input::Tick).is_empty(), "the limit covers the expected clock");
        server.reserve(101, 500);
        assert!(matches!(server.step(now, Input::Tick)[..], [Effect::Persist(500)]));
        assert!(server.step(now, Input::Persisted(500)).is_empty());
        assert_eq!(server.clock(), 0);
    }
}

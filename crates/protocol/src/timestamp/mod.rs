//! Leaderless timestamps for a cluster, using TaaS (Li, Zhu, Shi, Zhang, Wang, Zhang, *Timestamp as a Service, not an
//! Oracle*, PVLDB 17(5), 2024).
//!
//! There are N = 2M−1 [`Server`]s, which never communicate with each other, and one [`Client`] on each node. Each
//! server has a *clock*, which is a number that only increases. A client obtains timestamps in *sessions*, each for a
//! batch of local requests, its *waiters*. A session completes as long as any M servers respond.
//!
//! * `tick(t, n)` sets a server's clock to `max(clock, t) + n`. The server reserves the last n values for the session
//!   and replies with the last one. It replies only once an upper bound at or above that value, its *limit*, is
//!   durable. After a crash, it restarts from the limit.
//! * For a session with n waiters, a client sends `tick(⊥, n)` to all servers. It tracks the largest reply ever
//!   received from each server (the *cache*), and each server's smallest reply in this session. The M-th smallest of
//!   the latter is the *candidate*. The session completes when M cached values are at or above the candidate. Servers
//!   that are known to be behind it are sent `tick(candidate, n)`. Further replies can only lower the candidate, so two
//!   replies from each of M servers are enough.
//! * The value v of server i maps to the timestamp v·N + i. Servers thus issue disjoint timestamps, which are ordered
//!   by clock value and then by server number. The k-th waiter of a session gets the k-th of the n values that end at
//!   the candidate.
//!
//! If all N servers reply, M replies are at or above the M-th smallest, so a session takes one round trip to the
//! slowest server. If some servers are down, it takes at most two round trips to the M-th fastest. A node that makes
//! nearly all requests needs none, because it obtains a [`lease`].
//!
//! # Guarantees
//!
//! **Uniqueness.** A timestamp belongs to one server and to one tick of that server. That tick belongs to one session
//! of one client incarnation ([`SessionId`]). A resent request is a separate tick. A session uses the values of a
//! single reply and gives each waiter a different one. A restarted server continues above its limit, and therefore
//! above every value that it has sent.
//!
//! **Real-time order.** If session S completes before session T sends its first request, all timestamps of S are below
//! all timestamps of T.
//!
//! Proof: let C be the final candidate of S. When S completed, its client had a reply at or above C from each server in
//! a set Q of at least M servers. Clocks only increase, even across crashes, so every value that a server in Q issues
//! afterwards is above C. All requests of T are sent later, so every reply from Q to T contains only values above C. At
//! most N − M = M − 1 servers are outside Q, so any M replies to T include one from Q. The candidate of T is the
//! largest of M replies. All replies in a session are ranges of the same length n, so the candidate also has the
//! largest first value. The first value of T is therefore at least C + 1 and its timestamp at least (C+1)·N, while the
//! timestamps of S are at most C·N + N − 1. ∎
//!
//! The proof requires that T's requests are *sent after T's waiters arrived*. Waiters therefore share a session only if
//! they were all waiting *before* it started, and a later waiter waits for the next session. Suppose that it joined the
//! running session instead. Another client's session could already have completed with larger values, so the waiter
//! would get a timestamp below one that was issued before its request. No client can detect this. For the same reason,
//! a reply counts only in its own session, and session numbers are never reused. The cache may hold replies of any age,
//! because it is only a lower bound on each server's clock.
//!
//! # Assumptions
//!
//! 1. [`server::Input::Persisted`] is reported only when the limit is durable, and a server starts with at least the
//!    last persisted limit. A server that has lost its disk must not return, because it would violate the order.
//! 2. A server number always identifies the same server, and N does not change. A different set of servers requires a
//!    new instance of the protocol.
//! 3. No [`Incarnation`] is used twice.
//!
//! The proof holds for any `t` in a session's requests, so a driver may raise it to make timestamps follow a wall clock.
//! To continue after timestamps from another source, start each server with the limit from [`ServerCount::clock_at`].
//!
//! Test: `timestamps_are_unique_and_in_real_time_order_through_all_faults`.

pub mod client;
pub mod lease;
pub mod server;
mod session;

pub use client::Client;
pub use server::Server;
pub use session::WaiterId;

use crate::gid::Incarnation;
use atoll_model::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::NonZeroU16;

/// The number of a timestamp server, from 0 to N − 1. It equals each of the server's timestamps modulo N.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServerId(pub u8);

/// The number of timestamp servers in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerCount(u8);

/// The error for an invalid number of timestamp servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("number of timestamp servers must be odd and at most {max}, not {0}", max = ServerCount::MAX)]
pub struct InvalidServerCount(pub u8);

/// The ID of a client session. It is unique because incarnations are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SessionId {
    /// The client that runs the session and receives the replies.
    pub client: Incarnation,
    /// The session's sequence number within the client's incarnation.
    pub number: u64,
}

/// A `tick(above, count)` request from a client to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The session that the values are for.
    pub session: SessionId,
    /// The values must be greater than this.
    pub above: u64,
    /// The number of values.
    pub count: NonZeroU16,
}

/// The response to a [`Request`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// The session that sent the request.
    pub session: SessionId,
    /// The responding server.
    pub server: ServerId,
    /// The last of the reserved values. The server's clock is at least this value.
    pub clock: u64,
}

impl ServerCount {
    /// The maximum number of servers. It is limited because every session contacts all of them.
    pub const MAX: u8 = 31;

    /// Validates a number of servers.
    ///
    /// # Errors
    /// Fails if the number is too large or even. An even number needs as many responses as the next odd one, and
    /// tolerates no more failures.
    pub fn new(number: u8) -> Result<ServerCount, InvalidServerCount> {
        if number % 2 == 1 && number <= Self::MAX { Ok(ServerCount(number)) } else { Err(InvalidServerCount(number)) }
    }

    /// Returns the IDs of all servers.
    pub fn ids(self) -> impl Iterator<Item = ServerId> {
        (0..self.0).map(ServerId)
    }

    /// Returns N, the number of servers.
    pub fn number(self) -> usize {
        usize::from(self.0)
    }

    /// Returns M, the number of servers that must respond.
    pub fn quorum(self) -> usize {
        self.number().div_ceil(2)
    }

    /// Converts a value of a server's clock to a timestamp.
    pub fn timestamp(self, server: ServerId, clock: u64) -> Timestamp {
        Timestamp(clock * u64::from(self.0) + u64::from(server.0))
    }

    /// Returns the lowest clock value from which every server's next timestamp is greater than `timestamp`.
    pub fn clock_at(self, timestamp: Timestamp) -> u64 {
        timestamp.0 / u64::from(self.0)
    }

    /// Returns the maximum clock value, chosen so that all timestamps fit in a SQL `bigint`.
    fn max_clock(self) -> u64 {
        i64::MAX.unsigned_abs() / u64::from(self.0) - 1
    }
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.client, self.number)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tick by {} above {} for {}", self.count, self.above, self.session)
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "clock {} of {} for {}", self.clock, self.server, self.session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_majority_of_an_odd_count() {
        let quorums = [1, 3, 5, 31].map(|n| ServerCount::new(n).map(ServerCount::quorum));
        assert_eq!(quorums, [Ok(1), Ok(2), Ok(3), Ok(16)]);
        assert_eq!([0, 2, 33].map(ServerCount::new), [0, 2, 33].map(|n| Err(InvalidServerCount(n))));
        assert_eq!(InvalidServerCount(4).to_string(), "number of timestamp servers must be odd and at most 31, not 4");
    }

    #[test]
    fn timestamps_are_ordered_by_clock_then_server() {
        let three = ServerCount(3);
        let timestamps = [(0, 7), (1, 7), (2, 7), (0, 8)].map(|(s, clock)| three.timestamp(ServerId(s), clock).0);
        assert_eq!(timestamps, [21, 22, 23, 24]);
        for timestamp in (0..30).map(Timestamp) {
            let clock = three.clock_at(timestamp);
            assert!(three.timestamp(ServerId(0), clock + 1) > timestamp);
            assert!(clock == 0 || three.timestamp(ServerId(0), clock) <= timestamp, "{clock} is not the lowest");
        }
    }

    #[test]
    fn largest_timestamp_fits_in_bigint() {
        for number in (1..=ServerCount::MAX).step_by(2) {
            let servers = ServerCount(number);
            let last = servers.timestamp(ServerId(number - 1), servers.max_clock());
            assert!(i64::try_from(last.0).is_ok(), "{number} servers: {last}");
        }
    }
}

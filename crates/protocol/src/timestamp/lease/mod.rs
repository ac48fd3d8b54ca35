//! A lease on the timestamps, which lets the node that requests most of them issue them from memory.
//!
//! 1. A server *offers* the lease to a node that has made nearly all of its recent requests.
//! 2. With offers from M servers, the node's [`Holder`] sends a [`Claim`] to all servers, and repeats it to renew the
//!    lease. A server answers with a [`Promise`]: for the claim's duration it replies to no request, and afterwards it
//!    continues above the promise's ceiling.
//! 3. The holder may issue a value that is within M unexpired promises. It uses the number of one of their servers, so
//!    that no other timestamp is equal. Servers redirect the other nodes to the holder.
//! 4. The holder sends a [`Release`] once other nodes need timestamps too, or none does, or a renewal fails. The
//!    servers then continue at once, above the last value that it has issued.
//!
//! A client that the holder does not serve runs an ordinary session. The servers defer its requests, and *recall* the
//! lease by rejecting the next claim. A client that knows nothing of leases therefore gets its timestamps too.
//!
//! Between regions a session costs one or two long round trips. There the coordinator always keeps the lease
//! ([`holder::Tenure`]), and its promises last for [`LONG_DURATION`].
//!
//! # Safety
//!
//! Invariant: timestamps are unique and in real-time order, whether a holder or a session has issued them.
//! Test: `leases_keep_timestamps_unique_and_ordered_through_all_faults`.
//!
//! Let a holder issue v with the promises of a set Q of M servers. The holder counts a promise's duration from before
//! the server does, and the server adds a margin, so each of them is still bound.
//!
//! - A session that has completed had replies at or above its result from M servers. One of them is in Q, and replied
//!   before its promise. The floor of that promise is therefore at least the result, and v is above it.
//! - A session that begins later needs a reply from a server in Q. That server first raises its clock to the ceiling,
//!   or to the last value of the release. Both are at least v.
//! - Another holder needs a promise from a server in Q, which grants one lease at a time. The same two cases apply.
//! - The server whose number v uses issues no value between the floor and that ceiling or last value.
//!
//! A grant is not stored. Its ceiling is within the server's durable limit, and a restarted server waits for
//! [`max_wait`], as if it had just granted a lease to an unknown node. The longest duration is therefore fixed for a
//! set of servers. A sealed server reports its final clock only after its grant has ended, so no lease outlasts the
//! set.
//!
//! Like [`crate::lease`], this assumes that the rates of the nodes' monotonic clocks are within 1% of real time.

mod demand;
mod grantor;
pub mod holder;

pub(super) use grantor::Grantor;
pub use holder::Holder;

use crate::gid::Incarnation;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The longest duration of a promise within one region. A restarted server relies on it, so no release may raise it.
pub const MAX_DURATION: Duration = Duration::from_millis(500);

/// The same for a set of servers in several regions. It outlasts a lost packet at a round trip of 200 ms.
pub const LONG_DURATION: Duration = Duration::from_millis(1500);

/// Returns the time after a promise of this duration at which a server is certainly free.
pub fn max_wait(duration: Duration) -> Duration {
    crate::lease::with_margin(duration)
}

/// The ID of a lease, which its renewals keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseId {
    /// The holder.
    pub holder: Incarnation,
    /// The lease's sequence number within the holder's incarnation.
    pub number: u64,
}

/// A request to grant or renew a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The lease.
    pub lease: LeaseId,
    /// The holder's monotonic time when it sent the claim, in milliseconds.
    pub sent_at: u64,
    /// The duration of the promise.
    pub duration: Duration,
    /// The holder's clock, which is at least every value that it has issued.
    pub clock: u64,
    /// The value that the wall clock will have reached when the promise expires.
    pub ceiling: u64,
}

/// A server's consent to a [`Claim`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promise {
    /// The server's clock. The holder's values must be greater.
    pub floor: u64,
    /// The greatest value that the holder may issue.
    pub ceiling: u64,
}

/// The notice that a holder has given a lease back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// The lease.
    pub lease: LeaseId,
    /// The holder's clock, which is at least every value that it has issued.
    pub clock: u64,
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.holder, self.number)
    }
}

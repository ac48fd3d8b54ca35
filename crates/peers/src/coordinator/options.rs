//! The timing and the policy of the coordinator's election.

use std::time::Duration;

use atoll_protocol::election::holder::{self, Skew};
use atoll_protocol::election::nomination::Policy;

/// Settings of the coordinator election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The lease duration, which is approximately the time without a coordinator after one fails.
    pub lease: Duration,
    /// Maximum error of clock rates.
    pub skew: Skew,
    /// The nomination policy.
    pub policy: Policy,
    /// Timeout for a node's response to a liveness poll, beyond the round trip.
    pub poll_timeout: Duration,
    /// For the `raft` policy: the range of the random delay before a node proposes itself.
    pub timeouts: (Duration, Duration),
    /// The interval at which the coordinator checks whether the policy prefers another node.
    pub review_interval: Duration,
    /// For the `seer` policy: the percentage by which another node must be better than the coordinator to replace it.
    pub margin: u32,
    /// Maximum time for a successor to catch up.
    pub handover: Duration,
}

impl Default for Options {
    /// Uses a lease of 1.2 s that is renewed three times per period. It is long enough to survive a Raft leader
    /// election.
    fn default() -> Self {
        let holder::Options { skew, handover, .. } = holder::Options::default();
        Options {
            lease: Duration::from_millis(1200),
            skew,
            policy: Policy::default(),
            poll_timeout: Duration::from_millis(150),
            timeouts: (Duration::ZERO, Duration::from_millis(100)),
            review_interval: Duration::from_secs(10),
            margin: 25,
            handover,
        }
    }
}

impl Options {
    pub(super) fn holder(&self) -> holder::Options {
        let Options { lease, skew, handover, .. } = *self;
        // Retry several times per lease, so that one lost proposal does not let the lease expire.
        holder::Options { lease, skew, retry: lease / 6, handover }
    }
}

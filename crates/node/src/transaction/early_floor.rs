//! The [floor](atoll_protocol::parallel) of a commit, taken during the last phase of its write to save a round trip.
//!
//! The commit still follows everything that it depends on. Earlier reads precede the floor. The phase reads only under
//! locks, at groups that will vote, and each proposal exceeds the commits and snapshots that its leader has seen.
//!
//! Invariants:
//! - Only a statement that is its whole transaction has an early floor. A client could otherwise take a snapshot before
//!   it asks for the commit, and then find the commit in it.
//! - Any later use of a branch discards the floor.

use atoll_model::CommitTime;
use std::time::Duration;
use tokio::time::Instant;

/// The time after the phase within which the commit must begin. A statement that waits for something else, such as an
/// advisory lock, should not appear in the snapshots that are taken meanwhile.
const MAX_AGE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
pub(super) struct EarlyFloor {
    floor: CommitTime,
    phase_ended_at: Instant,
}

impl EarlyFloor {
    /// Keeps the floor of a phase that has just ended.
    pub(super) fn new(floor: CommitTime) -> EarlyFloor {
        EarlyFloor { floor, phase_ended_at: Instant::now() }
    }

    /// Returns the floor, unless it has become too old.
    pub(super) fn get(self) -> Option<CommitTime> {
        (self.phase_ended_at.elapsed() <= MAX_AGE).then_some(self.floor)
    }
}

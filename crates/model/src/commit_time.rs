//! The timestamps that order commits and snapshots.
//!
//! Invariant: the snapshot at a timestamp contains exactly the commits whose timestamps do not exceed it.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The timestamp of a commit or a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct CommitTime {
    /// A value of the timestamp service, which is close to the time in microseconds since the Unix epoch.
    pub micros: u64,
    /// Orders the commits between two values of the service. It is 0 for a snapshot.
    pub counter: u64,
}

impl CommitTime {
    /// The greatest timestamp.
    pub const MAX: CommitTime = CommitTime { micros: u64::MAX, counter: u64::MAX };

    /// Returns the timestamp for a value of the service.
    pub const fn at(micros: u64) -> CommitTime {
        CommitTime { micros, counter: 0 }
    }

    /// Returns the following timestamp, which precedes every later value of the service.
    pub const fn next(self) -> CommitTime {
        CommitTime { micros: self.micros, counter: self.counter.saturating_add(1) }
    }
}

impl fmt::Display for CommitTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.micros, self.counter)
    }
}

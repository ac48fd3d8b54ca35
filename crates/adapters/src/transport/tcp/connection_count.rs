//! Counts a node's connections, so that the rate of its pings does not grow with their number.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The number of unused connections that are pinged in one interval.
const PINGS_PER_INTERVAL: u32 = 32;

/// The number of a node's open connections, in both directions. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ConnectionCount(Arc<AtomicU32>);

impl ConnectionCount {
    pub(super) fn add(&self) -> CountedConnection {
        self.0.fetch_add(1, Ordering::Relaxed);
        CountedConnection(self.0.clone())
    }
}

/// Counts one connection until it is dropped.
pub(super) struct CountedConnection(Arc<AtomicU32>);

impl CountedConnection {
    /// Returns the interval between the pings of a connection without calls or streams. Nothing waits for such a
    /// connection, so its failure may be noticed late.
    pub(super) fn unused_interval(&self, interval: Duration) -> Duration {
        interval * (self.0.load(Ordering::Relaxed) / PINGS_PER_INTERVAL).max(1)
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

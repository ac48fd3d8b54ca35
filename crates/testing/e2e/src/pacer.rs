//! Limits the load of clients that run in a loop during a fault. At full speed, they would starve the nodes' failure
//! detectors and the tests that run beside them.
//!
//! Invariant: after an initial burst, about one client of a test is active at a time, however fast the machine is. The
//! long tier runs at full speed.

use std::time::{Duration, Instant};

/// Many tests inject their fault in this time, so it meets the full load.
const BURST: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// A slow operation has probably waited for a failover, and used no CPU time.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The pace of one client.
#[derive(Debug)]
pub struct Pacer {
    clients: usize,
    created_at: Instant,
    resumed_at: Instant,
}

impl Pacer {
    /// Creates the pacer for one of `clients` concurrent clients.
    pub fn one_of(clients: usize) -> Self {
        Pacer { clients, created_at: Instant::now(), resumed_at: Instant::now() }
    }

    /// Sleeps in proportion to the time since the previous pause.
    pub fn pause(&mut self) {
        let factor = if crate::is_thorough() || self.created_at.elapsed() < BURST { 0 } else { self.clients as u32 };
        std::thread::sleep((self.resumed_at.elapsed() * factor).clamp(MIN_PAUSE, MAX_PAUSE));
        self.resumed_at = Instant::now();
    }
}

//! Estimates how long a group needs to replicate a branch, from the time that its writes took.
//!
//! A branch that has not built its commit beforehand, as on a leader on another node, sends all its writes to the log
//! while it commits. No fixed timeout suits that.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How much slower than the writes their replication may be.
const REPLICATION_FACTOR: u32 = 20;

/// The total duration of a branch's writes, in microseconds.
#[derive(Default)]
pub(crate) struct WriteTime(AtomicU64);

/// Measures one write until it is dropped.
pub(crate) struct WriteTimer<'a>(&'a WriteTime, Instant);

impl WriteTime {
    pub(crate) fn start(&self) -> WriteTimer<'_> {
        WriteTimer(self, Instant::now())
    }

    /// See [`LargeCommits::commit_allowance`](atoll_ports::site::LargeCommits::commit_allowance). It is zero for small
    /// branches.
    pub(crate) fn commit_allowance(&self) -> Duration {
        Duration::from_secs(self.0.load(Ordering::Relaxed) / 1_000_000) * REPLICATION_FACTOR
    }
}

impl Drop for WriteTimer<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_add(self.1.elapsed().as_micros() as u64, Ordering::Relaxed);
    }
}

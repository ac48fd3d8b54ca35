//! Paces the parts of a group's large transactions, because the log is a queue in which small commits wait behind them.
//!
//! A group without small commits replicates many parts at a time. Otherwise it replicates one, and then leaves the
//! members' disks to the other commits for as long as the part has taken.
//!
//! Invariant: in a group with small commits, at most one full part is in flight.
//! Test: `parts_take_turns_only_beside_small_commits`.

use atoll_ports::group::PART_BYTES;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The bytes of the parts that may be in flight in a group without small commits.
const WINDOW_BYTES: usize = 8 << 20;
/// The longest pause after a part. A part that takes longer has mostly waited for the network.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// Admits parts in the order of their arrival.
pub(crate) struct PartGate(Semaphore);

impl PartGate {
    pub(crate) fn new() -> PartGate {
        PartGate(Semaphore::new(WINDOW_BYTES))
    }

    /// Runs `logging` for a part of this size when it has its turn.
    pub(crate) async fn pass<T>(&self, bytes: usize, has_small_commits: bool, logging: impl Future<Output = T>) -> T {
        let weight = if has_small_commits { WINDOW_BYTES / PART_BYTES } else { 1 };
        let permits = bytes.saturating_mul(weight).min(WINDOW_BYTES) as u32;
        let _turn = self.0.acquire_many(permits).await.expect("the semaphore is never closed");
        let started_at = Instant::now();
        let outcome = logging.await;
        if has_small_commits {
            sleep(started_at.elapsed().min(MAX_PAUSE)).await;
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;

    #[tokio::test(start_paused = true)]
    async fn parts_take_turns_only_beside_small_commits() {
        let gate = PartGate::new();
        for (has_small_commits, expected) in [(false, [0, 0, 0]), (true, [0, 8, 16])] {
            let start = Instant::now();
            let logging = || async move {
                let waited = start.elapsed().as_millis();
                sleep(Duration::from_millis(4)).await;
                waited
            };
            let parts = [PART_BYTES; 3].map(|bytes| gate.pass(bytes, has_small_commits, logging()));
            assert_eq!(join_all(parts).await, expected);
        }
        gate.pass(2 * WINDOW_BYTES, true, async {}).await;
    }
}

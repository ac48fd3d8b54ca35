//! Paces the parts of a group's large transactions, because the log is a queue in which small commits wait behind them.
//!
//! Without small commits, a group replicates many parts at a time. Otherwise it replicates one, and then leaves the
//! members' disks to the other commits for as long as the part has taken. Those commits can belong to any group that
//! shares the node's log.
//!
//! Distant members get a few parts at a time. One for each round trip would let a large prepare exceed its timeout.
//!
//! Invariant: beside small commits, a group with nearby members has at most one full part in flight.
//! Tests: `parts_take_turns_only_beside_small_commits`, `distant_members_get_several_parts_at_a_time`.

use atoll_model::Result;
use atoll_ports::group::PART_BYTES;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The bytes of the parts that may be in flight while there are no small commits.
const WINDOW_BYTES: usize = 8 << 20;
/// The longest pause after a part. A part that takes longer has mostly waited for the network.
const MAX_PAUSE: Duration = Duration::from_millis(10);
/// The most parts that are in flight beside small commits.
const MAX_SHARED_PARTS: usize = 4;

/// Admits parts in the order of their arrival.
pub(crate) struct PartGate {
    window: Semaphore,
    /// The shortest time that a part has taken. Unlike a recent time, it does not grow with the load of the members.
    fastest: Mutex<Option<Duration>>,
}

impl PartGate {
    pub(crate) fn new() -> PartGate {
        PartGate { window: Semaphore::new(WINDOW_BYTES), fastest: Mutex::new(None) }
    }

    /// Runs `logging` for a part of this size when it has its turn.
    pub(crate) async fn pass<T>(
        &self,
        bytes: usize,
        has_small_commits: bool,
        logging: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let permits = if has_small_commits { self.shared_permits(bytes) } else { bytes.min(WINDOW_BYTES) };
        let _turn = self.window.acquire_many(permits as u32).await.expect("the semaphore is never closed");
        let started_at = Instant::now();
        let logged = logging.await?;
        let elapsed = started_at.elapsed();
        self.record_time(elapsed);
        if has_small_commits {
            sleep(elapsed.min(MAX_PAUSE)).await;
        }
        Ok(logged)
    }

    /// Returns the share of the window that a part takes beside small commits.
    fn shared_permits(&self, bytes: usize) -> usize {
        let fastest = self.fastest.lock().unwrap_or_default();
        let parts = ((fastest.as_millis() / MAX_PAUSE.as_millis()) as usize).clamp(1, MAX_SHARED_PARTS);
        bytes.min(PART_BYTES) * (WINDOW_BYTES / PART_BYTES / parts)
    }

    fn record_time(&self, elapsed: Duration) {
        let mut fastest = self.fastest.lock();
        *fastest = Some(fastest.map_or(elapsed, |earlier| earlier.min(elapsed)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::try_join_all;

    /// Passes full parts that each take `millis`, and returns the milliseconds that they have waited for their turns.
    async fn waits(gate: &PartGate, parts: usize, has_small_commits: bool, millis: u64) -> Result<Vec<u128>> {
        let start = Instant::now();
        let logging = || async move {
            let waited = start.elapsed().as_millis();
            sleep(Duration::from_millis(millis)).await;
            Result::<u128>::Ok(waited)
        };
        try_join_all((0..parts).map(|_| gate.pass(PART_BYTES + 100, has_small_commits, logging()))).await
    }

    #[tokio::test(start_paused = true)]
    async fn parts_take_turns_only_beside_small_commits() -> Result<()> {
        let gate = PartGate::new();
        assert_eq!(waits(&gate, 3, false, 4).await?, [0, 0, 0]);
        assert_eq!(waits(&gate, 3, true, 4).await?, [0, 8, 16]);
        assert_eq!(waits(&gate, 3, true, 100).await?, [0, 110, 220], "busy members are not distant");
        gate.pass(2 * WINDOW_BYTES, false, async { Ok(()) }).await
    }

    #[tokio::test(start_paused = true)]
    async fn distant_members_get_several_parts_at_a_time() -> Result<()> {
        let gate = PartGate::new();
        assert_eq!(waits(&gate, 2, true, 100).await?, [0, 110]);
        assert_eq!(waits(&gate, 5, true, 100).await?, [0, 0, 0, 0, 110]);
        Ok(())
    }
}

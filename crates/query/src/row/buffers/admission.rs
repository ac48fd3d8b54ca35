//! Makes large writes wait for the node's memory, so that they run one after another instead of failing.
//!
//! Invariant: every wait ends. The memory may belong to the waiting transaction, or to one that needs its locks.

use atoll_model::memory::BUDGET;
use atoll_ports::waits::{self, WaitEvent};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest wait while other large work makes progress, which is slow on a busy machine.
const MAX_WAIT: Duration = Duration::from_secs(600);
/// Without such progress, a wait lasts for this long while the reserved memory keeps changing by `CHANGE_BYTES`.
const MAX_CHANGING_WAIT: Duration = Duration::from_secs(60);
const CHANGE_BYTES: usize = 2 << 20;
/// The longest wait while nothing happens.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(5);

/// Waits until `bytes` can be reserved. Returns false if they cannot.
pub(crate) async fn wait_for_memory(bytes: usize) -> bool {
    let mut wait = MemoryWait::new(BUDGET.reserved(), BUDGET.progress());
    while BUDGET.available() < bytes {
        if bytes > BUDGET.limit() || !wait.continues(BUDGET.reserved(), BUDGET.progress()) {
            return false;
        }
        waits::during(WaitEvent::Memory, sleep(POLL_INTERVAL)).await;
    }
    true
}

/// Decides whether the memory for which a statement waits is still likely to be released.
struct MemoryWait {
    started_at: Instant,
    reserved: usize,
    changed_at: Instant,
    progress: usize,
    progressed_at: Instant,
}

impl MemoryWait {
    fn new(reserved: usize, progress: usize) -> MemoryWait {
        let now = Instant::now();
        MemoryWait { started_at: now, reserved, changed_at: now, progress, progressed_at: now }
    }

    /// Records the state of the budget, and returns true if the wait continues.
    fn continues(&mut self, reserved: usize, progress: usize) -> bool {
        let now = Instant::now();
        if progress != self.progress {
            self.progress = progress;
            self.progressed_at = now;
        }
        if reserved.abs_diff(self.reserved) >= CHANGE_BYTES {
            self.reserved = reserved;
            self.changed_at = now;
        }
        now - self.started_at <= MAX_WAIT
            && now - self.progressed_at <= MAX_CHANGING_WAIT
            && now - self.changed_at.max(self.progressed_at) <= MAX_IDLE_WAIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_lasts_longest_while_other_work_makes_progress() {
        for (change, steps, expected) in [(0, 0, MAX_IDLE_WAIT), (CHANGE_BYTES, 0, MAX_CHANGING_WAIT), (0, 1, MAX_WAIT)]
        {
            let mut wait = MemoryWait::new(0, 0);
            let mut seconds = 0;
            while wait.continues(change * seconds, steps * seconds) {
                sleep(Duration::from_secs(1)).await;
                seconds += 1;
            }
            assert_eq!(seconds as u64, expected.as_secs() + 1);
        }
    }
}

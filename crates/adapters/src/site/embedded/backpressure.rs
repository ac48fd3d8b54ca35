//! Slows the writers that outrun the flushes and compactions of a site, by its [delays](Space::write_delay).
//!
//! Invariant: a delay ends soon after its cause. Test: `delay_ends_early_once_the_debt_is_gone`.

use atoll_model::OUTBOX_NAME;
use atoll_ports::group::LOG_TABLE_PREFIX;
use atoll_ports::site::Replica;
use atoll_ports::waits::{self, WaitEvent};
use atoll_storage::Space;
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The interval at which a waiting writer measures the debt again.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the wait that must precede the locks or inserts of some rows, if there is one. The future is boxed, because
/// that of every write would have room for it.
#[inline]
pub(super) fn delay_writer<'a>(space: &'a Space, replica: &Replica, rows: usize) -> Option<BoxFuture<'a, ()>> {
    let fragment = replica.fragment.0;
    let delay = space.write_delay(fragment, rows)?;
    // The writers of all tables need these.
    let name = replica.table.name.as_str();
    if name == OUTBOX_NAME || name.starts_with(LOG_TABLE_PREFIX) {
        return None;
    }
    let sleeping = sleep_at_most(delay, move || space.write_delay(fragment, rows));
    Some(Box::pin(waits::during(WaitEvent::Compaction, sleeping)))
}

/// Sleeps for `delay`, or less if `current_delay` falls. One flush can end a severe debt long before the delay is over.
async fn sleep_at_most(delay: Duration, current_delay: impl Fn() -> Option<Duration>) {
    let started_at = Instant::now();
    let mut ends_at = started_at + delay;
    while Instant::now() < ends_at {
        sleep_until(ends_at.min(Instant::now() + CHECK_INTERVAL)).await;
        ends_at = ends_at.min(started_at + current_delay().unwrap_or_default());
    }
}

/// Sleeps, and reports a wait for compaction.
pub(super) fn wait_for_compaction(delay: Duration) -> BoxFuture<'static, ()> {
    Box::pin(waits::during(WaitEvent::Compaction, sleep(delay)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delay_ends_early_once_the_debt_is_gone() {
        let millis = Duration::from_millis;
        for (later_delay, expected) in [(None, 20), (Some(100), 100), (Some(5000), 1000)] {
            let started_at = Instant::now();
            let current_delay = || if started_at.elapsed() < millis(20) { Some(1000) } else { later_delay };
            sleep_at_most(millis(1000), || current_delay().map(millis)).await;
            let waited = started_at.elapsed();
            assert!(waited.abs_diff(millis(expected)) <= 2 * CHECK_INTERVAL, "{waited:?} instead of {expected} ms");
        }
    }
}

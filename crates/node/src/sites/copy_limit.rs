//! The cluster setting `copy_rate_limit`, which the rebuilds, backfills and repartitions of one node share.
//!
//! A copy reports its bytes after it has written them, and then waits until the limit has allowed as many. Copies
//! therefore continue in the order of their reports, and a step of any size can proceed.

use atoll_model::probes;
use atoll_ports::task::delay_point;
use metrics::counter;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The bounds on one sleep. A waiting copy notices a new limit after the longer one.
const MIN_SLEEP: Duration = Duration::from_millis(1);
const MAX_SLEEP: Duration = Duration::from_millis(500);

/// The idle time whose bytes a copy may use at once.
const MAX_BURST: Duration = Duration::from_secs(1);

/// Delays the copies of a node. It has no limit until one is set.
pub(crate) struct CopyLimiter(Mutex<Account>);

struct Account {
    bytes_per_second: Option<u64>,
    /// The total of the reported bytes.
    copied: u64,
    /// The total of the bytes that the limit has allowed. It exceeds `copied` by at most those of [`MAX_BURST`].
    allowed: u64,
    updated_at: Instant,
}

impl Account {
    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.updated_at);
        self.updated_at = now;
        self.allowed = self.bytes_per_second.map_or(self.copied, |rate| {
            let earned = (elapsed.as_secs_f64() * rate as f64) as u64;
            let burst = probes::threshold("copies: burst above the rate limit", Duration::ZERO, MAX_BURST);
            let saved = (burst.as_secs_f64() * rate as f64) as u64;
            self.allowed.saturating_add(earned).min(self.copied.saturating_add(saved))
        });
    }

    /// Returns the time until `total` bytes are allowed, or `None` if they are.
    fn time_until(&mut self, total: u64, now: Instant) -> Option<Duration> {
        self.advance(now);
        let rate = self.bytes_per_second.filter(|_| total > self.allowed)?;
        Some(Duration::from_secs_f64((total - self.allowed) as f64 / rate.max(1) as f64))
    }
}

impl Default for CopyLimiter {
    fn default() -> CopyLimiter {
        CopyLimiter(Mutex::new(Account { bytes_per_second: None, copied: 0, allowed: 0, updated_at: Instant::now() }))
    }
}

impl CopyLimiter {
    pub(crate) fn set_limit(&self, bytes_per_second: Option<u64>) {
        let mut account = self.0.lock();
        account.bytes_per_second = bytes_per_second;
        account.advance(Instant::now());
    }

    /// Returns the bytes that the limit allows in `period`.
    pub(crate) fn bytes_in(&self, period: Duration) -> usize {
        self.0.lock().bytes_per_second.map_or(usize::MAX, |rate| (period.as_secs_f64() * rate as f64) as usize)
    }

    /// Reports copied bytes, and waits until the copy may continue. The caller must hold no lock.
    pub(crate) async fn pause_after(&self, bytes: usize) {
        counter!("atoll_copied_bytes_total").increment(bytes as u64);
        let total = self.record(bytes as u64);
        while let Some(delay) = self.time_until(total) {
            sleep(delay.clamp(MIN_SLEEP, MAX_SLEEP)).await;
            delay_point("copies: after a wait for the rate limit").await;
        }
    }

    /// Returns the total that includes `bytes`.
    fn record(&self, bytes: u64) -> u64 {
        let mut account = self.0.lock();
        account.advance(Instant::now());
        account.copied += bytes;
        account.copied
    }

    fn time_until(&self, total: u64) -> Option<Duration> {
        self.0.lock().time_until(total, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the whole seconds that a copy takes.
    async fn copy(limiter: &CopyLimiter, steps: usize, bytes: usize) -> u64 {
        let started_at = Instant::now();
        for _ in 0..steps {
            limiter.pause_after(bytes).await;
        }
        started_at.elapsed().as_secs_f64().round() as u64
    }

    #[tokio::test(start_paused = true)]
    async fn copies_share_the_limit_and_notice_its_change() {
        let limiter = CopyLimiter::default();
        assert_eq!(copy(&limiter, 10, 1 << 30).await, 0);

        limiter.set_limit(Some(1_000_000));
        sleep(Duration::from_secs(60)).await;
        let (first, second) = tokio::join!(copy(&limiter, 50, 100_000), copy(&limiter, 50, 100_000));
        assert_eq!(first.max(second), 9, "an idle minute has saved up only one second");

        let lift_limit = async {
            sleep(Duration::from_millis(2800)).await;
            limiter.set_limit(None);
        };
        let (seconds, ()) = tokio::join!(copy(&limiter, 1, 1 << 30), lift_limit);
        assert_eq!(seconds, 3);
    }
}

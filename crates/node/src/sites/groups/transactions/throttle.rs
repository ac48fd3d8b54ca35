//! Applies the [delays](atoll_protocol::group::throttle) for lagging followers to the fragments that cause the backlog.
//!
//! Writes are sampled only while a backlog is building up, so a group whose followers keep up pays nothing for that.
//!
//! Invariant: a writer of light fragments is not delayed. Test: `only_writers_of_heavy_fragments_wait_for_followers`.

use atoll_model::{FragmentId, probes};
use atoll_ports::scheduler::{RecentWriters, WriteSampler};
use atoll_ports::waits::{self, WaitEvent};
use atoll_protocol::group::throttle::{LARGE_WRITE_BYTES, large_write_delay, sampled_backlog, writer_delay};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// What a change takes in the log, apart from its new values.
const CHANGE_BYTES: usize = 128;

/// The fragments that were last written during a backlog of a group.
pub(crate) struct BacklogWriters(Mutex<(WriteSampler, RecentWriters)>);

impl Default for BacklogWriters {
    fn default() -> BacklogWriters {
        BacklogWriters(Mutex::new((WriteSampler::new(sampled_backlog()), RecentWriters::default())))
    }
}

impl BacklogWriters {
    fn record(&self, fragment: FragmentId, bytes: usize) {
        let (sampler, recent) = &mut *self.0.lock();
        if let Some(samples) = sampler.count(bytes as u64) {
            recent.record(u64::from(fragment.0), samples);
        }
    }

    fn is_heavy(&self, fragment: FragmentId) -> bool {
        let (_, recent) = &mut *self.0.lock();
        recent.is_heavy(u64::from(fragment.0))
    }
}

/// The delays of one branch. Its methods call `backlog` only when they need it, because that takes the driver's lock.
#[derive(Default)]
pub(super) struct Throttle {
    /// True from the first attempt to lock or write.
    is_writer: AtomicBool,
    /// True if a backlog was building up then, or at the last large write.
    is_sampled: AtomicBool,
    has_reached_heavy_fragment: AtomicBool,
}

impl Throttle {
    /// Returns the delay before a lock or a write. Only the first of a heavy fragment has one, so that it holds up no
    /// other writer of such a fragment. If the writers of all tables share the fragment, it delays only those that
    /// begin with it.
    pub(super) fn delay_change(
        &self,
        writers: &BacklogWriters,
        fragment: FragmentId,
        is_shared: bool,
        backlog: impl Fn() -> u64,
    ) -> Option<Duration> {
        if !self.is_writer.load(Ordering::Relaxed) {
            self.is_writer.store(true, Ordering::Relaxed);
            self.is_sampled.store(backlog() > sampled_backlog(), Ordering::Relaxed);
        } else if is_shared {
            return None;
        }
        if !self.is_sampled.load(Ordering::Relaxed)
            || self.has_reached_heavy_fragment.load(Ordering::Relaxed)
            || !writers.is_heavy(fragment)
        {
            return None;
        }
        self.has_reached_heavy_fragment.store(true, Ordering::Relaxed);
        Some(writer_delay(backlog())).filter(|delay| !delay.is_zero())
    }

    /// Records some changes whose new values have `bytes`, and returns their delay if they are large.
    pub(super) fn delay_write(
        &self,
        writers: &BacklogWriters,
        fragment: FragmentId,
        changes: usize,
        bytes: usize,
        backlog: impl Fn() -> u64,
    ) -> Option<Duration> {
        let mut delay = Duration::ZERO;
        if bytes >= LARGE_WRITE_BYTES {
            let backlog = backlog();
            self.is_sampled.store(backlog > sampled_backlog(), Ordering::Relaxed);
            delay = large_write_delay(backlog, bytes);
        }
        if self.is_sampled.load(Ordering::Relaxed) {
            writers.record(fragment, bytes + changes * CHANGE_BYTES);
        }
        (!delay.is_zero() && writers.is_heavy(fragment)).then_some(delay)
    }
}

/// Slows a writer. The future is boxed, because that of every write would have room for it.
pub(super) fn wait_for_followers(delay: Duration) -> BoxFuture<'static, ()> {
    probes::rare("groups: a writer is slowed for the followers");
    Box::pin(waits::during(WaitEvent::Follower, sleep(delay)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAVY: FragmentId = FragmentId(1);
    const LIGHT: FragmentId = FragmentId(2);

    /// Runs transactions that each write one small row.
    fn write_rows(writers: &BacklogWriters, fragment: FragmentId, transactions: usize, backlog: u64) {
        for _ in 0..transactions {
            let throttle = Throttle::default();
            throttle.delay_change(writers, fragment, false, || backlog);
            throttle.delay_write(writers, fragment, 1, 100, || backlog);
        }
    }

    #[test]
    fn only_writers_of_heavy_fragments_wait_for_followers() {
        let writers = BacklogWriters::default();
        write_rows(&writers, HEAVY, 10_000, sampled_backlog() + 1);
        write_rows(&writers, LIGHT, 100, sampled_backlog() + 1);

        let throttle = Throttle::default();
        let backlog = || u64::MAX;
        let delays = [LIGHT, HEAVY, HEAVY].map(|fragment| throttle.delay_change(&writers, fragment, false, backlog));
        assert_eq!(delays, [None, Some(writer_delay(u64::MAX)), None]);
        let delays = [LIGHT, HEAVY].map(|fragment| throttle.delay_write(&writers, fragment, 1, 100_000, backlog));
        assert_eq!(delays, [None, Some(large_write_delay(u64::MAX, 100_000))]);
    }

    #[test]
    fn shared_fragment_delays_only_large_writes_and_writers_that_begin_with_it() {
        let writers = BacklogWriters::default();
        write_rows(&writers, HEAVY, 10_000, sampled_backlog() + 1);
        let backlog = || u64::MAX;
        assert!(Throttle::default().delay_change(&writers, HEAVY, true, backlog).is_some());

        let throttle = Throttle::default();
        assert_eq!(throttle.delay_change(&writers, LIGHT, false, backlog), None);
        assert_eq!(throttle.delay_change(&writers, HEAVY, true, backlog), None);
        let is_delayed = [100, 100_000].map(|bytes| throttle.delay_write(&writers, HEAVY, 1, bytes, backlog).is_some());
        assert_eq!(is_delayed, [false, true]);
    }

    #[test]
    fn writes_without_a_backlog_are_not_sampled() {
        let writers = BacklogWriters::default();
        write_rows(&writers, HEAVY, 10_000, sampled_backlog());
        assert!(!writers.is_heavy(HEAVY));
    }
}

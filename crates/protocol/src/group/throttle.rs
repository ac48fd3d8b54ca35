//! Slows the writers of a group whose followers apply its log more slowly than it grows.
//!
//! The *backlog* is the number of bytes that the most advanced follower has yet to apply. A failover would wait for
//! them. Large writes are slowed first, in proportion to their size. Other writers follow if that does not suffice.
//! The leader applies these delays only to the fragments that have caused the backlog.
//!
//! Invariant: delays grow gradually with the backlog, and are bounded, so a stuck follower does not stop its group.
//! Test: `delays_grow_gradually_up_to_their_bounds`.

use atoll_model::probes;
use std::time::Duration;

/// The backlog up to which no writer is slowed.
const FREE_BACKLOG: u64 = 8 << 20;
/// The size from which a write counts as large.
pub const LARGE_WRITE_BYTES: usize = 16 << 10;
/// The rate to which the large writes of a transaction can be slowed, in bytes per second.
const MIN_WRITE_RATE: f64 = 4e6;
const MAX_WRITE_DELAY: Duration = Duration::from_millis(250);
const MAX_WRITER_DELAY: Duration = Duration::from_millis(100);

/// Returns the delay before a [large write](LARGE_WRITE_BYTES) of this size.
pub fn large_write_delay(backlog: u64, bytes: usize) -> Duration {
    let free = free_backlog();
    let longest = Duration::from_secs_f64(bytes as f64 / MIN_WRITE_RATE).min(MAX_WRITE_DELAY);
    ramp(backlog, free, free + free / 2, longest)
}

/// Returns the delay before a transaction's first lock or write of such a fragment.
pub fn writer_delay(backlog: u64) -> Duration {
    let free = free_backlog();
    let start = free + free / 2;
    ramp(backlog, start, start + free, MAX_WRITER_DELAY)
}

/// Returns the backlog above which the leader samples the writes, so that it knows their fragments before any delay. It
/// is also the size of the writes by which it judges.
pub fn sampled_backlog() -> u64 {
    free_backlog() / 2
}

fn free_backlog() -> u64 {
    probes::threshold("groups: backlog that slows no writer", 1024, FREE_BACKLOG)
}

/// Rises linearly from zero at `start` to `longest` at `end`.
fn ramp(backlog: u64, start: u64, end: u64, longest: Duration) -> Duration {
    if backlog <= start {
        return Duration::ZERO;
    }
    longest.mul_f64((backlog.min(end) - start) as f64 / (end - start) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(backlog: u64) -> [Duration; 2] {
        [large_write_delay(backlog, 1 << 30), writer_delay(backlog)]
    }

    #[test]
    fn delays_grow_gradually_up_to_their_bounds() {
        let step = FREE_BACKLOG / 100;
        assert_eq!(delays(FREE_BACKLOG), [Duration::ZERO; 2]);
        assert_eq!(delays(u64::MAX), [MAX_WRITE_DELAY, MAX_WRITER_DELAY]);
        for backlog in (0..400).map(|steps| steps * step) {
            for (lower, higher) in delays(backlog).into_iter().zip(delays(backlog + step)) {
                assert!(lower <= higher && higher - lower < Duration::from_millis(6), "at {backlog}");
            }
        }
    }

    #[test]
    fn large_writes_are_slowed_first_and_by_their_size() {
        let backlog = FREE_BACKLOG + FREE_BACKLOG / 2;
        assert_eq!(writer_delay(backlog), Duration::ZERO);
        assert_eq!(large_write_delay(backlog, 62_500), Duration::from_micros(15_625));
        assert_eq!(large_write_delay(backlog, 500_000), Duration::from_millis(125));
    }
}

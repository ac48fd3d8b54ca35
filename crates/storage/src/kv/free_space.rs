//! Checks free disk space without a system call for every written row.
//!
//! Invariant: a measurement is reused only briefly, and only while it leaves a wide margin.
//! Test: `only_a_recent_and_ample_measurement_is_reused`.

use parking_lot::Mutex;
use std::io;
use std::time::{Duration, Instant};

/// The time for which a measurement can be reused, and more bytes than a disk writes in that time.
const MAX_AGE: Duration = Duration::from_millis(100);
const MARGIN: u64 = 2 << 30;

/// The time and the result of the last measurement.
#[derive(Default)]
pub(super) struct FreeSpace(Mutex<Option<(Instant, u64)>>);

impl FreeSpace {
    /// Returns true if `needed` bytes are free, or if the file system does not report its free space.
    pub(super) fn has(&self, needed: u64, now: Instant, measure: impl FnOnce() -> io::Result<u64>) -> bool {
        let last = *self.0.lock();
        if last.is_some_and(|(measured_at, free)| now < measured_at + MAX_AGE && free >= needed.saturating_add(MARGIN))
        {
            return true;
        }
        let Ok(free) = measure() else { return true };
        *self.0.lock() = Some((now, free));
        free >= needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_and_ample_measurement_is_reused() {
        let start = Instant::now();
        for (needed, now, is_reused) in [(1, start, true), (2, start, false), (1, start + MAX_AGE, false)] {
            let space = FreeSpace::default();
            assert!(space.has(1, start, || Ok(MARGIN + 1)));
            assert_eq!(space.has(needed, now, || Ok(0)), is_reused);
        }
    }
}

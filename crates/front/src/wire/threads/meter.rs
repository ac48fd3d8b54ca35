//! Measures the load of a connection thread, from the counters of the operating system and of its event loop.

use super::balance::Load;
use nix::time::{ClockId, clock_gettime};
use std::fs;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Consecutive ticks without idle time after which a thread counts as fully loaded, even if other processes leave it
/// little CPU time.
const SATURATED_TICKS: u32 = 10;

/// A thread's counters at one moment.
#[derive(Clone, Copy)]
pub(super) struct Counters {
    at: Instant,
    running: Duration,
    /// The time spent waiting for a processor.
    runnable: Duration,
    /// The time for which the event loop was polling tasks.
    polling: Duration,
    disk_bytes: u64,
}

impl Counters {
    /// Reads the counters of the calling thread, which must be a connection thread.
    pub(super) fn read() -> Counters {
        let [running, runnable] = processor_times();
        let polling = Handle::current().metrics().worker_total_busy_duration(0);
        Counters { at: Instant::now(), running, runnable, polling, disk_bytes: disk_bytes() }
    }
}

/// Turns the counters of one thread into loads.
#[derive(Default)]
pub(super) struct Meter {
    saturated_ticks: u32,
}

impl Meter {
    /// Returns the load during one tick.
    pub(super) fn measure(&mut self, start: Counters, end: Counters) -> Load {
        let thousandths = |time: Duration| (time.div_duration_f64(end.at - start.at) * 1000.0).round() as u32;
        let running = end.running.saturating_sub(start.running);
        let runnable = end.runnable.saturating_sub(start.runnable);
        // Linux counts a thread's waits for the disk only if delay accounting is enabled, which it rarely is.
        let blocked = end.polling.saturating_sub(start.polling).saturating_sub(running + runnable);
        let disk = if end.disk_bytes > start.disk_bytes { blocked } else { Duration::ZERO };
        let is_saturated = thousandths(running + runnable + disk) > 985;
        self.saturated_ticks = if is_saturated { self.saturated_ticks + 1 } else { 0 };
        let total = if self.saturated_ticks < SATURATED_TICKS { thousandths(running + disk) } else { 1000 };
        Load { total, disk: thousandths(disk) }
    }
}

/// Returns this thread's total CPU time and run queue wait time.
fn processor_times() -> [Duration; 2] {
    // Linux reports nanoseconds, or zeros if accounting is disabled (Documentation/scheduler/sched-stats.rst).
    let schedstat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut times = schedstat.split(' ').map_while(|time| time.parse().ok().map(Duration::from_nanos));
    match (times.next(), times.next()) {
        (Some(running), Some(waited)) if !running.is_zero() => [running, waited],
        // If this clock is also unavailable, all loads are zero and active connections gather on the first thread.
        _ => [clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from), Duration::ZERO],
    }
}

/// Returns the number of bytes that this thread has read from disks, or zero if the system does not tell.
fn disk_bytes() -> u64 {
    let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the total load and its part for the disk in a tick of 100 ms, from times in milliseconds.
    fn measure(meter: &mut Meter, [running, runnable, polling]: [u64; 3], disk_bytes: u64) -> (u32, u32) {
        let zero = Duration::ZERO;
        let start = Counters { at: Instant::now(), running: zero, runnable: zero, polling: zero, disk_bytes: 0 };
        let [running, runnable, polling] = [running, runnable, polling].map(Duration::from_millis);
        let end = Counters { at: start.at + Duration::from_millis(100), running, runnable, polling, disk_bytes };
        let load = meter.measure(start, end);
        (load.total, load.disk)
    }

    #[test]
    fn blocked_time_counts_only_if_the_thread_has_read_the_disk() {
        let meter = &mut Meter::default();
        assert_eq!(measure(meter, [5, 10, 90], 4096), (800, 750));
        assert_eq!(measure(meter, [5, 10, 90], 0), (50, 0));
        assert_eq!(measure(meter, [60, 10, 55], 4096), (600, 0));
    }

    #[test]
    fn thread_without_idle_time_becomes_fully_loaded() {
        let meter = &mut Meter::default();
        let loads: Vec<_> = (0..SATURATED_TICKS).map(|_| measure(meter, [30, 70, 100], 0).0).collect();
        assert_eq!(loads[loads.len() - 2..], [300, 1000]);
    }
}

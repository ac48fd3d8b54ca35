//! The process's resource usage, under the metric names that Prometheus client libraries use.

use crate::resources;
use atoll_model::clock;
use atoll_ports::supervisor;
use atoll_ports::ticks;
use metrics::{Unit, describe_gauge, gauge};
use nix::time::{ClockId, clock_gettime};
use std::fs;
use std::time::{Duration, Instant};

/// The sampling interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Updates the gauges for the lifetime of the process. Values that the system does not provide are omitted.
pub fn watch() {
    describe_gauge!("process_cpu_seconds_total", Unit::Seconds, "Total CPU time used");
    describe_gauge!("process_resident_memory_bytes", Unit::Bytes, "Resident memory size");
    describe_gauge!("process_open_fds", "Number of open file descriptors");
    describe_gauge!("process_max_fds", "Maximum number of open file descriptors");
    describe_gauge!("process_start_time_seconds", Unit::Seconds, "Start time of the process since the Unix epoch");
    let now = clock::since_epoch();
    gauge!("process_start_time_seconds").set(now.as_secs_f64());
    resources::lock().started_at = now.as_micros().try_into().ok();
    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    resources::lock().cpus = Some(cpus);
    supervisor::spawn("process metrics", move |_| update_gauges(cpus));
}

async fn update_gauges(cpus: u64) {
    let mut previous: Option<(Instant, f64)> = None;
    loop {
        if let Ok(used) = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID) {
            let used = Duration::from(used).as_secs_f64();
            gauge!("process_cpu_seconds_total").set(used);
            if let Some((sampled_at, used_before)) = previous.replace((Instant::now(), used)) {
                let share = (used - used_before) / sampled_at.elapsed().as_secs_f64() / cpus as f64;
                resources::lock().cpu_percent = Some((share.min(1.0) * 1000.0).round() / 10.0);
            }
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        if let Some(kilobytes) = number(&status, "VmRSS:") {
            gauge!("process_resident_memory_bytes").set(kilobytes * 1024.0);
            resources::lock().memory_bytes = Some(kilobytes as u64 * 1024);
        }
        if let Ok(open) = fs::read_dir("/proc/self/fd") {
            gauge!("process_open_fds").set(open.count() as f64);
        }
        let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
        if let Some(limit) = number(&limits, "Max open files") {
            gauge!("process_max_fds").set(limit);
        }
        ticks::pause(SAMPLE_INTERVAL).await;
    }
}

/// Returns the number that follows `name` at the start of a line.
fn number(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_number_after_name() {
        let status = "VmHWM:\t  300 kB\nVmRSS:\t  200 kB\n";
        assert_eq!((number(status, "VmRSS:"), number(status, "VmSwap:")), (Some(200.0), None));
        assert_eq!(
            number("Max open files            1024                 4096                 files\n", "Max open files"),
            Some(1024.0)
        );
    }
}

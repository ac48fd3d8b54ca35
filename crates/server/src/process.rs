//! What the process takes of the machine, under the names that Prometheus' own clients have for it.

use metrics::{Unit, describe_gauge, gauge};
use nix::time::{ClockId, clock_gettime};
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How often it is looked at.
const PERIOD: Duration = Duration::from_secs(5);

/// Keeps the gauges up to date for as long as the process lives. What a system does not tell has none.
pub async fn watch() {
    describe_gauge!("process_cpu_seconds_total", Unit::Seconds, "Processor time that was used");
    describe_gauge!("process_resident_memory_bytes", Unit::Bytes, "Memory that is in use");
    describe_gauge!("process_open_fds", "Files and connections that are open");
    describe_gauge!("process_max_fds", "Files and connections that may be open");
    describe_gauge!("process_start_time_seconds", Unit::Seconds, "When it began, since 1970");
    if let Ok(now) = SystemTime::now().duration_since(UNIX_EPOCH) {
        gauge!("process_start_time_seconds").set(now.as_secs_f64());
    }
    loop {
        if let Ok(used) = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID) {
            gauge!("process_cpu_seconds_total").set(Duration::from(used).as_secs_f64());
        }
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        if let Some(kilobytes) = number(&status, "VmRSS:") {
            gauge!("process_resident_memory_bytes").set(kilobytes * 1024.0);
        }
        if let Ok(open) = fs::read_dir("/proc/self/fd") {
            gauge!("process_open_fds").set(open.count() as f64);
        }
        let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
        if let Some(most) = number(&limits, "Max open files") {
            gauge!("process_max_fds").set(most);
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// The number behind a name at the beginning of a line.
fn number(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_stand_behind_their_names() {
        let status = "VmHWM:\t  300 kB\nVmRSS:\t  200 kB\n";
        assert_eq!((number(status, "VmRSS:"), number(status, "VmSwap:")), (Some(200.0), None));
        assert_eq!(
            number("Max open files            1024                 4096                 files\n", "Max open files"),
            Some(1024.0)
        );
    }
}

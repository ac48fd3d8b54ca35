//! Reads this process's [`CpuCounters`] from Linux.
//!
//! Invariant: the limits are the processors in the affinity mask, and the quotas of the cgroup and of its ancestors.

use crate::cgroups::{self, number_after, read};
use atoll_ports::cpu::{CpuCounters, CpuLimit};
use std::path::Path;

/// The unit of times in `/proc`, which is fixed in the kernel's interface.
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads the counters. Tests substitute a directory for the system's files.
pub(crate) fn counters() -> Option<CpuCounters> {
    let root = std::env::var_os("ATOLL_TEST_CPU_ROOT").unwrap_or_else(|| "/".into());
    counters_below(Path::new(&root))
}

/// Returns the smallest quota, in cores, if it is less than the processors on which this process may run.
pub(crate) fn binding_quota() -> Option<f64> {
    let limits = counters_below(Path::new("/"))?.limits;
    let (processors, quotas) = limits.split_first()?;
    quotas.iter().map(|quota| quota.cores).filter(|cores| *cores < processors.cores).min_by(f64::total_cmp)
}

fn counters_below(root: &Path) -> Option<CpuCounters> {
    let clock = field(&read(&root.join("proc/uptime")), 0)?;
    let process = read(&root.join("proc/self/stat"));
    // The user and system times follow the program's name, which may contain spaces.
    let (_, fields) = process.rsplit_once(')')?;
    let used = (field(fields, 11)? + field(fields, 12)?) / TICKS_PER_SECOND;
    let mut limits = vec![allowed_processors(root)?];
    limits.extend(cgroups::directories(root, "cpu").iter().filter_map(|group| quota(group, clock, used)));
    Some(CpuCounters { clock, used, limits })
}

fn allowed_processors(root: &Path) -> Option<CpuLimit> {
    let status = read(&root.join("proc/self/status"));
    let mut allowed = Vec::new();
    for range in status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        allowed.push(first.parse::<u32>().ok()?..=last.parse::<u32>().ok()?);
    }
    let mut limit = CpuLimit { cores: 0.0, unused: 0.0 };
    for (number, times) in
        read(&root.join("proc/stat")).lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '))
    {
        if number.parse::<u32>().is_ok_and(|number| allowed.iter().any(|range| range.contains(&number))) {
            limit.cores += 1.0;
            // A processor that waits for I/O is idle too.
            limit.unused += (field(times, 3)? + field(times, 4)?) / TICKS_PER_SECOND;
        }
    }
    (limit.cores > 0.0).then_some(limit)
}

/// Returns a cgroup's quota, if it has one. If the group does not report its usage, that of this process stands for it.
fn quota(group: &Path, clock: f64, process_usage: f64) -> Option<CpuLimit> {
    let number = |file: &str, position: usize| field(&read(&group.join(file)), position);
    let (cores, usage) = if let Some(quota) = number("cpu.max", 0) {
        let micros = number_after(&read(&group.join("cpu.stat")), "usage_usec ");
        (quota / number("cpu.max", 1)?, micros.map(|micros| micros as f64 / 1e6))
    } else {
        let quota = number("cpu.cfs_quota_us", 0).filter(|quota| *quota > 0.0)?;
        (quota / number("cpu.cfs_period_us", 0)?, number("cpuacct.usage", 0).map(|nanos| nanos / 1e9))
    };
    Some(CpuLimit { cores, unused: cores * clock - usage.unwrap_or(process_usage) })
}

fn field(text: &str, position: usize) -> Option<f64> {
    text.split_whitespace().nth(position)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn counts_the_allowed_processors_and_all_quotas() -> std::io::Result<()> {
        let root = tempfile::tempdir()?;
        let mounts = "30 20 0:26 / /v2 rw - cgroup2 cgroup2 rw\n31 20 0:27 / /v1 rw - cgroup cgroup rw,cpu,cpuacct\n";
        for directory in ["proc/self", "v2/pod/node", "v1/node"] {
            fs::create_dir_all(root.path().join(directory))?;
        }
        for (name, content) in [
            ("proc/uptime", "100.00 7.00\n"),
            (
                "proc/stat",
                "cpu  0 0 0 1500 50\ncpu0 0 0 0 100 50\ncpu1 0 0 0 200 0\ncpu2 0 0 0 400 0\ncpu3 0 0 0 800 0\n",
            ),
            ("proc/self/stat", "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 200 100 0 0\n"),
            ("proc/self/status", "Cpus_allowed:\td\nCpus_allowed_list:\t0,2-63\n"),
            ("proc/self/cgroup", "1:cpu,cpuacct:/node\n0::/pod/node\n"),
            ("proc/self/mountinfo", mounts),
            ("v2/pod/node/cpu.max", "max 100000\n"),
            ("v2/pod/cpu.max", "50000 100000\n"),
            ("v2/pod/cpu.stat", "usage_usec 10000000\n"),
            ("v1/cpu.cfs_quota_us", "-1\n"),
            ("v1/node/cpu.cfs_quota_us", "200000\n"),
            ("v1/node/cpu.cfs_period_us", "100000\n"),
            ("v1/node/cpuacct.usage", "20000000000\n"),
        ] {
            fs::write(root.path().join(name), content)?;
        }
        let limits = [(3.0, 13.5), (0.5, 40.0), (2.0, 180.0)].map(|(cores, unused)| CpuLimit { cores, unused });
        assert_eq!(counters_below(root.path()), Some(CpuCounters { clock: 100.0, used: 3.0, limits: limits.into() }));
        assert_eq!(counters_below(Path::new("/")).is_some(), cfg!(target_os = "linux"));
        Ok(())
    }
}

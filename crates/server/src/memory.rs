//! Detects the memory available to this process, and derives the default cache sizes and connection limit from it.
//!
//! Invariant: a configured size is used unchanged. The available memory is the minimum of the machine's memory and the
//! limits of this process, of its cgroup and of all the cgroup's ancestors.

use std::path::Path;
use std::sync::OnceLock;

use crate::cgroups::{self, number_after, read};
use crate::config::ServeConfig;
use crate::units::ByteSize;

/// The memory size assumed if the system reports none.
const FALLBACK_MEMORY: ByteSize = ByteSize::mib(2048);

/// The smallest budget in which a node can run.
const MIN_BUDGET: ByteSize = ByteSize::mib(512);

/// The ratio of the budget to a round of commits, and the largest round.
const BUDGET_PER_COMMIT_ROUND: u64 = 32;
const MAX_COMMIT_ROUND: ByteSize = ByteSize::mib(64);

/// The part of the budget for each connection. An idle one uses 1/32 of that.
const BYTES_PER_CONNECTION: u64 = 4 << 20;
/// The bounds of the default connection limit.
const MIN_CONNECTIONS: u64 = 200;
const MAX_CONNECTIONS: u64 = 10_000;

/// The memory sizes that a server runs with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySizes {
    /// `limits.total_memory`.
    pub total: ByteSize,
    /// `limits.memory`.
    pub queries: ByteSize,
    /// `cache.columns`.
    pub columns: ByteSize,
    /// `cache.blocks`.
    pub blocks: ByteSize,
}

impl MemorySizes {
    /// Returns the configured sizes, with defaults for the rest. The defaults leave nearly half of the memory for
    /// transactions, connections and the operating system's page cache.
    pub fn of(config: &ServeConfig) -> MemorySizes {
        let total = config.limits.total_memory.unwrap_or_else(available);
        let fraction = |divisor: u64, minimum_mib: u64| ByteSize::mib(((total.0 / divisor) >> 20).max(minimum_mib));
        MemorySizes {
            total,
            queries: config.limits.memory.unwrap_or_else(|| fraction(4, 32)),
            columns: config.cache.columns.unwrap_or_else(|| fraction(4, 8)),
            blocks: config.cache.blocks.unwrap_or_else(|| fraction(16, 8)),
        }
    }

    /// Returns the size of the node's budget. The block cache cannot shrink, so it must leave room for other work.
    pub fn budget(&self) -> ByteSize {
        ByteSize(self.total.0.max(MIN_BUDGET.0).max(self.blocks.0.saturating_mul(2)))
    }

    /// Returns the size of a round of commits. Several rounds can be in memtables at once, with their undo records. A
    /// larger commit waits until the previous one is flushed.
    pub fn commit_round(&self) -> ByteSize {
        ByteSize((self.budget().0 / BUDGET_PER_COMMIT_ROUND).min(MAX_COMMIT_ROUND.0))
    }
}

/// Returns the value of `limits.connections`, or its default.
pub(crate) fn connection_limit(config: &ServeConfig) -> usize {
    config.limits.connections.unwrap_or_else(|| {
        let open_files = number_after(&read(Path::new("/proc/self/limits")), "Max open files");
        default_connections(MemorySizes::of(config).total, open_files)
    })
}

/// Half of the file descriptors remain for the store, HTTP and other nodes.
fn default_connections(total: ByteSize, open_files: Option<u64>) -> usize {
    let by_files = open_files.map_or(u64::MAX, |files| files / 2);
    (total.0 / BYTES_PER_CONNECTION).min(by_files).clamp(MIN_CONNECTIONS, MAX_CONNECTIONS) as usize
}

/// Returns the `total_memory` for each of `servers` servers that this process starts together.
pub fn share(servers: u16) -> ByteSize {
    let configured = std::env::var("ATOLL_LIMITS_TOTAL_MEMORY").ok().and_then(|size| size.parse::<ByteSize>().ok());
    ByteSize(configured.unwrap_or_else(available).0 / u64::from(servers.max(1)))
}

/// Returns the default size of the block cache and the column cache together, for this `total_memory`.
pub fn default_caches(total: ByteSize) -> ByteSize {
    let mut config = ServeConfig::default();
    config.limits.total_memory = Some(total);
    let sizes = MemorySizes::of(&config);
    ByteSize(sizes.blocks.0 + sizes.columns.0)
}

fn available() -> ByteSize {
    static AVAILABLE: OnceLock<ByteSize> = OnceLock::new();
    *AVAILABLE.get_or_init(|| detect(Path::new("/")).map_or(FALLBACK_MEMORY, |bytes| ByteSize::mib(bytes >> 20)))
}

/// Reads the available bytes from the `/proc` and cgroup file systems below `root`.
fn detect(root: &Path) -> Option<u64> {
    let machine = number_after(&read(&root.join("proc/meminfo")), "MemTotal:").map(|kib| kib.saturating_mul(1024));
    let limits = cgroups::directories(root, "memory").into_iter().filter_map(|group| cgroup_limit(&group));
    // Stacks and the allocator's arenas take address space that is never resident.
    let own_limits = read(&root.join("proc/self/limits"));
    let address_space = ["Max address space", "Max data size"].map(|name| Some(number_after(&own_limits, name)? / 4));
    // A v1 cgroup without a limit reports nearly 2^63 bytes.
    limits.filter(|bytes| *bytes < 1 << 62).chain(machine).chain(address_space.into_iter().flatten()).min()
}

/// Returns the lowest limit of a cgroup of either version.
fn cgroup_limit(group: &Path) -> Option<u64> {
    let limit = |file: &str| read(&group.join(file)).trim().parse::<u64>().ok();
    // The hierarchical limit includes the ancestors that are not visible.
    let inherited = number_after(&read(&group.join("memory.stat")), "hierarchical_memory_limit ");
    [limit("memory.max"), limit("memory.high"), limit("memory.limit_in_bytes"), inherited].into_iter().flatten().min()
}

impl ServeConfig {
    /// Returns this configuration with the derived memory sizes and connection limit filled in.
    pub fn with_memory_sizes(mut self) -> Self {
        let MemorySizes { total, queries, columns, blocks } = MemorySizes::of(&self);
        (self.limits.total_memory, self.limits.memory) = (Some(total), Some(queries));
        (self.cache.columns, self.cache.blocks) = (Some(columns), Some(blocks));
        self.limits.connections = Some(connection_limit(&self));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const V1_UNLIMITED: &str = "9223372036854771712\n";

    /// Detects the memory of a machine with 8 GiB, these cgroups, and these files below `/sys/fs/cgroup`.
    fn detect_with(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().expect("a temporary directory");
        let write = |name: &str, content: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, content).expect("a file");
        };
        write("proc/meminfo", "MemTotal:        8388608 kB\nMemFree:          100 kB\n");
        write("proc/self/cgroup", cgroups);
        write("proc/self/mountinfo", mounts);
        for &(name, content) in files {
            write(&format!("sys/fs/cgroup/{name}"), content);
        }
        detect(root.path())
    }

    #[test]
    fn the_lowest_v2_limit_of_all_ancestors_applies() {
        let mounts = "30 20 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n";
        let detect_v2 = |files: &[(&str, &str)]| detect_with("0::/a/b\n", mounts, files);
        assert_eq!(detect_v2(&[("a/b/memory.max", "max\n"), ("other/memory.max", "1\n")]), Some(8 << 30));
        assert_eq!(detect_v2(&[("a/b/memory.max", "3000\n"), ("a/memory.max", "2000\n")]), Some(2000));
        assert_eq!(detect_v2(&[("a/b/memory.max", "3000\n"), ("a/b/memory.high", "1000\n")]), Some(1000));
        assert_eq!(detect_v2(&[("a/memory.max", "17179869184\n")]), Some(8 << 30));
        // A container with a cgroup namespace.
        assert_eq!(detect_with("0::/\n", mounts, &[("memory.max", "4000\n")]), Some(4000));
    }

    #[test]
    fn the_lowest_v1_limit_of_all_ancestors_applies() {
        let cgroups = "5:cpu:/other\n4:memory:/a/b\n0::/\n";
        let mounts = "40 36 0:36 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                      46 36 0:42 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let own = ("memory/a/b/memory.limit_in_bytes", V1_UNLIMITED);
        assert_eq!(detect_with(cgroups, mounts, &[own]), Some(8 << 30));
        assert_eq!(detect_with(cgroups, mounts, &[own, ("memory/a/memory.limit_in_bytes", "2000\n")]), Some(2000));
        // A container that sees only its own group.
        let mounts = "40 36 0:36 /a/b /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let stat = ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 3000\n");
        assert_eq!(detect_with(cgroups, mounts, &[("memory/memory.limit_in_bytes", V1_UNLIMITED), stat]), Some(3000));
    }

    #[test]
    fn nothing_is_detected_without_proc() {
        assert_eq!(detect(tempfile::tempdir().expect("a temporary directory").path()), None);
    }

    #[test]
    fn the_connection_limit_follows_the_memory_unless_it_is_set() {
        let limit = |mib: u64, open_files: u64| default_connections(ByteSize::mib(mib), Some(open_files));
        assert_eq!([512, 8 << 10, 1 << 20].map(|mib| limit(mib, 1 << 20)), [200, 2048, 10_000]);
        assert_eq!([256, 1024].map(|open_files| limit(8 << 10, open_files)), [200, 512]);
        let configured = toml::from_str("limits.total_memory = '8 GiB'\nlimits.connections = 7");
        assert_eq!(connection_limit(&configured.expect("a valid configuration")), 7);
    }

    #[test]
    fn defaults_follow_the_total_and_explicit_sizes_win() {
        let sizes_in_mib = |toml: &str| {
            let sizes = MemorySizes::of(&toml::from_str(toml).expect("a valid configuration"));
            [sizes.queries, sizes.columns, sizes.blocks].map(|size| size.0 >> 20)
        };
        assert_eq!(sizes_in_mib("limits.total_memory = '24 GiB'"), [6144, 6144, 1536]);
        assert_eq!(sizes_in_mib("limits.total_memory = '1 MiB'"), [32, 8, 8]);
        assert_eq!(
            sizes_in_mib("limits.total_memory = '1 GiB'\nlimits.memory = '2 GiB'\ncache.columns = 0"),
            [2048, 0, 64]
        );
    }
}

//! Limits a server's part of the operating system's page cache without a cgroup, and without affecting other programs.
//!
//! Everything that the server has read from the disk or written since the last eviction counts as cached. When that and
//! its resident memory exceed the limit, all its files are evicted. The kernel keeps pages that it has yet to write.

use std::path::Path;

use super::processes::Footprint;

/// The memory of one server in bytes, including its page cache.
#[derive(Debug, Default)]
pub(super) struct MemoryUse {
    resident: u64,
    peak_resident: u64,
    /// Shared memory stays resident when the process that has touched it exits.
    shared: u64,
    transferred: u64,
    cached: u64,
}

impl MemoryUse {
    pub(super) fn observe(&mut self, footprint: Footprint) {
        self.shared = self.shared.max(footprint.shared);
        self.resident = footprint.private + self.shared;
        self.peak_resident = self.peak_resident.max(self.resident);
        // A footprint can miss the transfers of a process that is exiting.
        let new_bytes = footprint.transferred.saturating_sub(self.transferred);
        self.transferred += new_bytes;
        self.cached += new_bytes;
    }

    /// Notes that the server has new processes, whose counters start at zero.
    pub(super) fn restart(&mut self) {
        self.shared = 0;
        self.transferred = 0;
    }

    /// Returns true if the caller must evict the server's files, which then count as not cached.
    pub(super) fn start_eviction(&mut self, limit: u64) -> bool {
        let is_due = self.cached > limit.saturating_sub(self.resident);
        if is_due {
            self.cached = 0;
        }
        is_due
    }

    pub(super) fn peak_resident(&self) -> u64 {
        self.peak_resident
    }
}

/// Evicts the files below a directory.
#[cfg(target_os = "linux")]
pub(super) fn evict(directory: &Path) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    for file in crate::disk::files(directory).into_iter().flat_map(std::fs::File::open) {
        let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn evict(_: &Path) {}

/// Returns false if the files of a directory are always in memory.
#[cfg(target_os = "linux")]
pub(super) fn can_evict(directory: &Path) -> bool {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    statfs(directory).is_ok_and(|disk| disk.filesystem_type() != TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn can_evict(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_evicted(memory: &mut MemoryUse, private: u64, shared: u64, transferred: u64) -> bool {
        memory.observe(Footprint { private, shared, transferred });
        memory.start_eviction(100)
    }

    #[test]
    fn cache_gets_what_the_processes_leave() {
        let mut memory = MemoryUse::default();
        assert!(!is_evicted(&mut memory, 10, 30, 60));
        assert!(is_evicted(&mut memory, 10, 0, 61), "shared memory still counts");
        assert!(!is_evicted(&mut memory, 10, 30, 0));
        assert!(!is_evicted(&mut memory, 10, 30, 121), "transfers that one footprint missed count once");
        memory.restart();
        assert!(is_evicted(&mut memory, 10, 0, 31), "the cache survives a restart");
        assert!(!is_evicted(&mut memory, 120, 0, 31), "nothing is cached");
        assert!(!is_evicted(&mut memory, 10, 0, 121));
        assert_eq!(memory.peak_resident(), 120);
    }
}

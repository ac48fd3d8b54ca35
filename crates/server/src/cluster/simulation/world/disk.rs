//! The faults of a machine's disk. `disk.h` describes what a power failure does to its files.

use std::time::Duration;

use super::library::{Command, NO_MACHINE, call};

#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// The mean duration of a flush. A change also applies to the flushes in progress.
    pub flush_latency: Duration,
    /// The share of the writes and flushes that fail with EIO. A failed flush may lose its data.
    pub errors_per_mille: u16,
    /// True if that share of the reads fails instead, which Atoll takes for damage.
    pub fails_reads: bool,
    /// True if the disk has less free space than Atoll wants. If the seed leaves none, writes fail with ENOSPC.
    pub is_full: bool,
}

/// Returns true if any disk has failed a read so far.
pub fn has_failed_reads() -> bool {
    call(Command::HasFailedReads, NO_MACHINE, &[]) != 0
}

/// Returns true if the node's disk has failed a write or a flush so far.
pub fn has_failed_writes(node: u16) -> bool {
    call(Command::HasFailedWrites, node, &[]) != 0
}

//! The faults of a machine's disk. `disk.h` describes what a power failure does to its files.

use std::time::Duration;

use super::library::{Command, call};

#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// The mean duration of a flush. A change also applies to the flushes in progress.
    pub flush_latency: Duration,
    /// The share of the writes and flushes that fail with EIO. A failed flush may lose its data.
    pub errors_per_mille: u16,
    /// True if the same share of the reads fails, which Atoll takes for damage.
    pub fails_reads: bool,
    /// True if the disk has less free space than Atoll wants. If the seed leaves none, writes fail with ENOSPC.
    pub is_full: bool,
}

/// The calls that a disk has failed so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InjectedErrors {
    pub in_reads: bool,
    pub in_writes: bool,
}

pub fn injected_errors(node: u16) -> InjectedErrors {
    let bits = call(Command::InjectedErrors, node, &[]);
    InjectedErrors { in_reads: bits & 1 != 0, in_writes: bits & 2 != 0 }
}

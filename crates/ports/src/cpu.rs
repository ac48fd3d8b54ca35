//! The processor time that a node has used, and that it could have used in addition.
//!
//! Invariant: the counters are cumulative, so a caller that reads those of all nodes together compares the same period.

use serde::{Deserialize, Serialize};
use std::sync::OnceLock;

static SOURCE: OnceLock<fn() -> Option<CpuCounters>> = OnceLock::new();

/// A reading of a node's counters. Times are in seconds, and only their differences have a meaning.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CpuCounters {
    /// The time of the reading.
    pub clock: f64,
    /// The processor time of the node's process.
    pub used: f64,
    /// The limits that apply to the process.
    pub limits: Vec<CpuLimit>,
}

/// A set of processors or a quota, which other processes may share.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CpuLimit {
    /// The size of the limit.
    pub cores: f64,
    /// The processor time that no process has used.
    pub unused: f64,
}

/// Sets the function that reads the counters. Simulated nodes have none.
pub fn set_source(source: fn() -> Option<CpuCounters>) {
    SOURCE.get_or_init(|| source);
}

/// Reads the counters of this process, if the system provides them.
pub fn read() -> Option<CpuCounters> {
    SOURCE.get()?()
}

//! Generates the process IDs of sessions.
//!
//! Invariant: the two listeners use disjoint ranges. In a cluster, an ID ends with the last three digits of its node's
//! ID, so different nodes generate different IDs.

use std::sync::atomic::{AtomicU32, Ordering};

/// The size of each listener's range.
const RANGE: u32 = 1_000_000_000;

/// The process IDs of one listener. They repeat after at least a million sessions.
pub(crate) struct ProcessIds {
    first: u32,
    step: u32,
    count: AtomicU32,
}

impl ProcessIds {
    pub(crate) fn for_wire(node: Option<u16>) -> Self {
        Self::new(0, node)
    }

    pub(crate) fn for_http(node: Option<u16>) -> Self {
        Self::new(RANGE, node)
    }

    fn new(start: u32, node: Option<u16>) -> Self {
        let step = if node.is_some() { 1000 } else { 1 };
        ProcessIds { first: start + step + u32::from(node.unwrap_or(0)) % step, step, count: AtomicU32::new(0) }
    }

    pub(crate) fn next(&self) -> i32 {
        let index = self.count.fetch_add(1, Ordering::Relaxed) % (RANGE / self.step);
        (self.first + index * self.step).cast_signed()
    }
}

//! The record of a check that a default partition has no rows for a new sibling. `schema/partition_bounds.rs` runs it.

use atoll_model::{FragmentId, PartitionBounds, Table};
use std::sync::Arc;

/// A default partition that must have no rows for its new sibling.
#[derive(Clone)]
pub(super) struct DefaultPartition {
    /// The table without the sibling.
    pub(super) table: Arc<Table>,
    pub(super) position: usize,
    pub(super) sibling: PartitionBounds,
    /// The fragments that have passed, with their versions at that time.
    pub(super) passed: Vec<(FragmentId, u64)>,
}

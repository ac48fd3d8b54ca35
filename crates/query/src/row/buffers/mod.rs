//! The rows that a statement holds in memory, and the limits on them.

pub(super) mod admission;
pub(super) mod changes;
pub(super) mod usage;

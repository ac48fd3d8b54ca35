//! The rows that a statement holds, in memory or in spill files.

pub(super) mod change;
pub(super) mod changes;
pub(super) mod locking;
pub(super) mod spilled;
pub(super) mod usage;

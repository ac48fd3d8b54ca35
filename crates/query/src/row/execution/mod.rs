//! Runs the operators of a physical plan in a transaction.

pub(super) mod attempts;
pub(super) mod backend;
pub(super) mod batch;
mod block_range;
mod chunked_write;
pub(super) mod computed;
mod conflicts;
pub(super) mod flush;
pub(super) mod identities;
mod lock_filter;
pub(super) mod locking_cursor;
pub(super) mod overrun;
mod prefetched;
pub(super) mod progress;
pub(super) mod query;
mod recheck;
pub(super) mod recursions;
pub(super) mod size_check;
pub(super) mod system_time;
mod virtual_tables;

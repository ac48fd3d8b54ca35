//! What is specific to embedded members. They keep the group's batches in their node log, and apply them themselves.
//!
//! Their entries are encoded keys and values, which the leader [exports](super::transactions::physical) at the commit.

pub(crate) mod decisions;
pub(super) mod node_log;
pub(super) mod serializable;
pub(super) mod write_time;

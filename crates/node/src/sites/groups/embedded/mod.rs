//! What is specific to embedded members. They keep the group's batches in their node log, and apply them themselves.
//!
//! Their entries are encoded keys and values, which the leader [exports](super::transactions::physical) at the commit.
//!
//! A member reads no row when it applies an entry, so only `VERIFY` and the scrub find a member whose rows differ. It
//! applies several batches in one unflushed transaction. After a power failure it applies them again, so it syncs the
//! store before it deletes batches.
//!
//! Damage to the last write of the node log looks like a torn write. If the log has no valid end, all members of the
//! node are therefore *unsure*: they may have lost batches that they acknowledged. An unsure member counts toward no
//! quorum until it has caught up. Any other damage keeps the store from opening.

pub(crate) mod decisions;
pub(super) mod node_log;
pub(super) mod serializable;
pub(super) mod write_time;

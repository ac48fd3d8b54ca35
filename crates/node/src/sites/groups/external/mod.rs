//! What is specific to members that are external databases. They run no Atoll code, so their log is an ordinary table.
//!
//! Their entries are row images, which the driver [replays](super::replication::replay) on each follower.

mod log_table;
pub(super) mod store;

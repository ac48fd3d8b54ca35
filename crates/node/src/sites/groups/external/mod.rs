//! What is specific to members that are external databases. They run no Atoll code, so their log is an ordinary table.
//!
//! Their entries are row images, which the driver [replays](super::replication::replay) on each follower.
//!
//! All members must therefore use the same engine. A large transaction is logged in parts while it runs, and a table's
//! definition is an entry of its own.

mod log_table;
pub(super) mod store;

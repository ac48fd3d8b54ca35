//! Replication slots, and the change stream that they read.

mod format;
mod table;

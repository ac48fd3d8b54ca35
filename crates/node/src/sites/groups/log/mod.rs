//! The entries of a group's log, what orders them, and the interface to a member's copy of the log. Both kinds of
//! members share these.

pub(super) mod clock;
pub(super) mod columns_version;
pub(super) mod entry;
pub(super) mod footprint;
pub(super) mod log_store;

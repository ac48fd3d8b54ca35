//! Operations that an operator or a background job starts: checks of a group, and repairs after a loss of data.

pub(super) mod digests;
pub(super) mod reopen;
pub(super) mod repair;
pub(super) mod salvage;
pub(super) mod validate;

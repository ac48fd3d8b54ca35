//! A group's driver, which orders the log and replicates it to the members for one epoch.
//!
//! [`driver::Driver`] holds the protocol's state machine and the batches. [`tasks`] performs the protocol's requests.
//!
//! A group starts its next batch once the last one is committed. In a busy group, a follower that responded after the
//! quorum gets its next append a little later, and then stores several batches with one flush.

pub(super) mod check;
mod continuation;
pub(super) mod driver;
mod driver_state;
pub(super) mod epochs;
pub(super) mod log_reader;
pub(super) mod member;
pub(super) mod member_handle;
mod outcome_log;
mod part_gate;
pub(super) mod replay;
pub(super) mod rollback;
pub(super) mod roster;
pub(super) mod row_limit;
pub(super) mod setup;
pub(super) mod stalls;
pub(super) mod tasks;
pub(super) mod writer_pause;

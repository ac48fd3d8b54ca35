//! What a running statement shares with its session, and with the statements that wait for it.

pub(super) mod context;
pub(super) mod environment;
pub(super) mod nesting;
pub(super) mod open_scans;
pub(super) mod postponed;
mod row_history;
pub(super) mod tracking;

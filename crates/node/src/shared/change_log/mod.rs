//! The node's side of the change log. Transactions capture their changes (`transaction/capture`), and this module
//! provides them to the archiver.
//!
//! | module | purpose |
//! |---|---|
//! | `ticket` | a logged commit in progress |
//! | `barrier` | waits for commits on all nodes, and pauses them for a backup |
//! | `records` | catalog changes and the archiver's state, on the home site |
//! | `plan` | decides what the next segment covers |
//! | `merge` | merges the outboxes into one sequence of transactions |
//! | `service` | implements the port |
//!
//! Invariant: outboxes are read only up to a stamp below which no commit can still take effect. Such a range never
//! changes, so it needs no snapshot and can be read again after a crash.

mod barrier;
mod catalogs;
mod keys;
mod merge;
mod plan;
pub(crate) mod records;
mod service;
mod ticket;

pub(crate) use barrier::{await_writers, drain_local, has_uncaptured_writers, pause_commits};
pub(crate) use service::ChangeLog;
pub(crate) use ticket::CommitTicket;

//! The node's side of the change log. Transactions capture their changes (`transaction/capture`), and this module
//! provides them to its two *consumers*: the archiver, and the merger of the change stream (`background/slots`).
//!
//! | module | purpose |
//! |---|---|
//! | `ticket` | a logged commit in progress |
//! | `barrier` | waits for commits on all nodes, and pauses them for a backup or a new slot |
//! | `records` | catalog changes and the archiver's state, on the home site |
//! | `plan` | decides what the next segment covers |
//! | `unread` | tells whether the consumers still need a site |
//! | `merge` | merges the outboxes into one sequence of transactions |
//! | `audit` | checks the invariant below in tests |
//! | `service` | reads and trims the outboxes for both consumers, and implements the archiver's port |
//!
//! Invariant: outboxes are read only up to a stamp below which no commit can still take effect. Such a range never
//! changes, so it needs no snapshot and can be read again after a crash. Checked in `audit::check_page`,
//! `audit::record_sole_commit`.

mod audit;
mod barrier;
mod catalogs;
mod keys;
mod merge;
mod plan;
pub(crate) mod records;
mod service;
mod ticket;
mod unread;

pub(crate) use barrier::{
    await_writers, drain_local, has_uncaptured_writers, pause_at_stamp, pause_commits, settled_stamp,
};
pub(crate) use service::{ChangeLog, Consumer, MAX_CATALOG_BYTES, Progress};
pub(crate) use ticket::CommitTicket;
pub(crate) use unread::{await_archived, has_unread_changes};

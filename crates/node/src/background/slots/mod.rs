//! Replication slots, and the change stream that they read.
//!
//! The coordinator's *merger* copies the outboxes of the [change log](crate::shared::change_log) to one replicated
//! table, as a sequence of bytes in commit order. An LSN is an offset in that sequence. The table's *head* says how far
//! it is complete. A reader on any node waits at the coordinator until the head advances, and then scans the table.
//!
//! ```text
//! outboxes ──► merger ──► stream table ──► cursor ──► decoder ──► output plugin
//!                              ▲                                       │ confirm
//!                          retention ◄── registry on the home site ◄───┘
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `format` | the bytes of the stream, and their division into chunks |
//! | `table` | reads and writes the chunks and the head |
//! | `registry` | the durable state of the slots, and its rules |
//! | `scope` | makes the catalog capture the tables that the slots need |
//! | `coordinator` | serves the requests of all nodes |
//! | `client` | sends those requests, and holds a slot |
//! | `merger`, `retention` | the coordinator's jobs that extend and trim the stream |
//! | `cursor`, `decoder` | read transactions, and turn them into events |
//! | `service` | implements the port |
//!
//! Invariants:
//! - The bytes up to the head never change, and end with a whole transaction. Nothing reads beyond the head.
//! - A slot is invalidated before the head passes a change that it lacks, and before a change that it needs is deleted.

mod client;
mod coordinator;
mod cursor;
mod decoder;
mod format;
mod merger;
mod registry;
mod retention;
mod scope;
mod service;
mod table;

pub(crate) use service::SlotService;

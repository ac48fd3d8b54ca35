//! The interfaces through which the query layer and the rest of the node use a [`Txn`]. Each file implements one trait,
//! by calling the handlers.
//!
//! Invariant: writes, row locks and constraint checks run under the deadlock detector.

mod activity;
mod catalog;
mod commit;
mod deferred;
mod ids;
mod placement;
mod publishing;
mod reads;
mod registration;
mod row_locks;
mod savepoints;
mod schema;
mod settings;
mod shipping;
mod snapshots;
mod table_locks;
mod tracking;
mod writes;

use super::Txn;
use atoll_ports::cluster::Transaction;

impl Transaction for Txn {}

//! Runs the plans of `atoll_sql` over a transaction. This is the only crate that depends on DataFusion.
//!
//! [`schema`] presents the catalog to the binder. [`row`] evaluates a bound statement, and hands its large parts to
//! DataFusion through `lower` and [`read`]. The crate reaches a session only through [`access`].

pub mod access;
pub mod authorization;
pub mod broker;
pub mod cache;
pub mod catalogs;
pub mod collations;
pub mod cron;
pub mod datums;
pub mod decoding;
mod explain;
mod extensions;
pub mod interrupt;
mod job_state;
mod lower;
mod metrics;
pub mod names;
mod node_address;
pub mod object_names;
pub mod packages;
mod partition_keys;
pub mod read;
pub mod references;
pub mod routines;
pub mod row;
mod row_address;
mod row_id;
mod row_spool;
pub mod rows;
mod sample;
pub mod schema;
mod signatures;
pub mod subscriptions;
pub mod system;
pub mod user_types;
pub mod uuids;

pub use lower::LoweredFunctions;
pub use read::{Workspace, WorkspaceOptions};

#[cfg(test)]
use atoll_defects as _;

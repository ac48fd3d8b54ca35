//! The traits that connect Atoll's layers.
//!
//! Invariant: layers depend on each other only through these traits, each of which documents its contract.
//!
//! - `front` uses [`session`], and checks logins at other systems through [`identity`].
//! - `query` uses [`cluster`].
//! - A node's transactions use [`site`], and [`query`] describes the queries that are pushed down to sites.
//! - Nodes communicate through [`transport`], and [`exchange`] lets one query run on several of them.
//! - `front` and `query` access object stores through [`objects`].
//! - Every layer runs its background jobs under the [`supervisor`].

pub mod advisory;
pub mod audit;
pub mod backup;
mod branch_options;
pub mod broker;
pub mod calls;
pub mod change_log;
pub mod changefeed;
pub mod cluster;
pub mod codec;
pub mod connection;
pub mod copy;
pub mod counters;
pub mod cpu;
pub mod dataset;
pub mod digest;
pub mod exchange;
pub mod extensions;
pub mod group;
pub mod identity;
pub mod interrupt;
pub mod join;
pub mod leaderless;
pub mod mailbox;
pub mod monitor;
mod notice;
pub mod objects;
mod prepared_name;
pub mod progress;
pub mod publisher;
pub mod query;
pub mod rare_mutex;
pub mod repair;
mod replica;
pub mod replica_health;
pub mod replication;
mod row_lock;
pub mod rows;
mod scan;
pub mod scram;
pub mod scrub;
pub mod services;
pub mod session;
pub mod site;
pub mod splits;
pub mod spool;
pub mod standby;
pub mod statistics;
pub mod supervisor;
pub mod task;
pub mod ticks;
pub mod transport;
pub mod verify;
pub mod work;

pub use atoll_scheduler as scheduler;
pub use atoll_scheduler::waits;
pub use cluster::slots;

#[cfg(test)]
use atoll_defects as _;

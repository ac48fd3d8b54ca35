//! Atoll's runtime: the current catalog, and transactions over tables whose fragments are stored on many sites.
//!
//! The modules form layers without cycles, from the top:
//!
//! | layer | modules |
//! |---|---|
//! | entry point | `node`: opens everything and implements [`atoll_ports::cluster`] |
//! | background work | `copies`, `splits`, `purge`, `verify`, `cluster_coordinator` |
//! | transactions | `transaction` |
//! | shared components | `context`, `publish`, `catalog`, `home`, `role`, `gates`, `deadlocks`, `sequences` |
//! | atomic commit | `coordinator` |
//! | sites and replication | `sites`, `groups`, `leaderless`, `ownership` |
//! | cluster protocol | `term`, [`island`] |
//!
//! Invariants: sites are accessed only through [`atoll_ports::site`]. A commit is one durable write at one participant,
//! or one durable decision that every participant follows.

mod active;
mod admission;
mod advisory;
mod catalog;
mod changes;
mod cluster_coordinator;
mod context;
mod coordinator;
mod copies;
mod deadlocks;
mod definitions;
mod gates;
mod groups;
mod home;
pub mod island;
mod leaderless;
pub mod membership;
mod meter;
mod misplaced;
mod node;
mod ownership;
mod persist;
mod publish;
mod purge;
mod role;
mod route;
mod rows;
mod sequences;
mod serving;
mod sites;
mod splits;
mod start;
mod term;
mod time;
mod transaction;
mod verify;
mod written;

pub use coordinator::TransactionOptions;
pub use leaderless::{Peers, Replicator};
pub use node::Node;
pub use sites::Environment;
pub use term::Links;

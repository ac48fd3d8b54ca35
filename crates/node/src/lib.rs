//! Atoll's runtime: the current catalog, and transactions over tables whose fragments are stored on many sites.
//!
//! The modules form layers without cycles, from the top:
//!
//! | layer | modules |
//! |---|---|
//! | entry point | `node`: opens all components and implements [`atoll_ports::cluster`] |
//! | background work | `allocator`, `replicas`, `splits`, `purge`, `verify`, `cluster_coordinator` |
//! | transactions | `transaction` |
//! | snapshots | `snapshots`, with `snapshot_registry` below the shared components |
//! | change log | `change_log`, with `commit_order` and `outbox` below the shared components |
//! | shared components | `context`, `publish`, `catalog`, `home`, `role`, `table_locks`, `deadlocks`, `sequences` |
//! | atomic commit | `coordinator` |
//! | sites and replication | `sites`, `hosts`, `groups`, `leaderless`, `ownership` |
//! | cluster protocol | `term`, [`minority`] |
//!
//! Invariants: sites are accessed only through [`atoll_ports::site`]. The commit point of a transaction is a single
//! durable write. It is either the one-phase commit of the only participant with changes, or the decision record of
//! two-phase commit.

mod active_transactions;
mod admission;
mod advisory;
mod allocator;
mod backup;
mod catalog;
mod change_log;
mod chunking;
mod cluster_coordinator;
mod commit_order;
mod context;
mod coordinator;
mod deadlocks;
mod dropped_indexes;
mod dropped_sites;
mod fragment_versions;
mod groups;
mod home;
mod hosts;
mod indexed_catalog;
mod job_store;
mod leaderless;
pub mod membership;
mod meter;
pub mod minority;
mod misplaced;
mod node;
mod notifications;
mod outbox;
mod ownership;
mod persist;
mod prepared_lookup;
mod prepared_registry;
mod private_storage;
mod publish;
mod purge;
mod reader_gates;
mod references;
mod replicas;
mod role;
mod route;
mod rows;
pub mod salvage;
mod sequence_ranges;
mod sequences;
mod serving;
mod sites;
mod snapshot_registry;
mod snapshots;
mod splits;
mod start;
mod statistics;
mod table_locks;
mod term;
mod transaction;
mod verify;
mod write_metrics;
mod writer_gate;

pub use coordinator::TransactionOptions;
pub use leaderless::{Peers, Replicator};
pub use node::Node;
pub use sites::Environment;
pub use term::{ElectedCoordinator, Links};

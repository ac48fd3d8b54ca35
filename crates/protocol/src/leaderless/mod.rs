//! The decisions of a replica of a leaderless table: which peer to pull changes from ([`next_sync_action`]), what to
//! garbage-collect ([`GcTracker`]), and when a write has reached its quorum ([`Acks`]).
//!
//! All are based on vector clocks. For each site, a replica's clock gives the commit up to which the replica has all
//! changes of that site. Replicas exchange clocks, and one that is behind pulls from one that is ahead. An outdated
//! peer clock causes only a useless request or delayed garbage collection.

mod acks;
mod gc;
mod sync_action;

pub use acks::Acks;
pub use gc::GcTracker;
pub use sync_action::{AllocationStatus, PeerReplica, SyncAction, next_sync_action};

//! The components that join several nodes into one cluster: membership, a replicated state machine and coordinator
//! election.
//!
//! - [`consensus`] replicates shared state with Raft: the catalog, commit decisions, sequence positions, the member
//!   list and the register that names the coordinator.
//! - [`bootstrap`] creates a cluster on request, if no node in a join list has consensus state.
//! - [`membership`] drives [`atoll_protocol::membership`]. It tracks the nodes and their liveness.
//! - [`marks`] drives [`atoll_protocol::marks`]. It detects a store that is empty or older than the cluster's record of
//!   it.
//! - [`coordinator`] drives [`atoll_protocol::election`]. It elects the cluster coordinator for each epoch.
//! - [`disks`] detects that this node's disk is hung, slow or nearly full.
//! - [`resets`] drives [`atoll_protocol::reset`]. It lets a node with a damaged store start over.
//! - [`timestamps`] drives [`atoll_protocol::timestamp`]. It issues unique timestamps in real-time order.
//!
//! Nodes communicate only through [`atoll_ports::transport`].
//!
//! Invariant: every write made on behalf of a coordinator carries its epoch, and writes from an outdated epoch are
//! rejected.

mod activity;
pub mod bootstrap;
mod clock;
pub mod consensus;
pub mod coordinator;
pub mod disks;
pub mod marks;
pub mod membership;
mod node_status;
mod records;
pub mod resets;
pub mod timestamps;
mod wire;

#[cfg(test)]
use atoll_defects as _;

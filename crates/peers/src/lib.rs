//! What makes several nodes one cluster: membership, a replicated state machine, and who coordinates.
//!
//! | module | what it does |
//! |---|---|
//! | [`consensus`] | the values that all nodes must agree on, replicated by Raft: the node's own values (catalog, decisions, positions of sequences), the members, the register of the coordinator |
//! | [`bootstrap`] | founds a cluster on request, if all nodes of a join list are blank |
//! | [`membership`] | drives [`atoll_protocol::membership`]: who is there, and who lives |
//! | [`marks`] | drives [`atoll_protocol::marks`]: detects a store that is empty or older than the cluster remembers |
//! | [`coordinator`] | drives [`atoll_protocol::election`]: which node runs transactions, in which epoch |
//! | [`timestamps`] | drives [`atoll_protocol::timestamp`]: unique timestamps in real-time order |
//!
//! Nodes speak to each other through [`atoll_ports::transport`] alone.
//!
//! Invariant: whatever is decided in a coordinator's name is written in its epoch, and an epoch that is over writes nothing.

pub mod bootstrap;
mod clock;
pub mod consensus;
pub mod coordinator;
pub mod marks;
pub mod membership;
mod records;
pub mod timestamps;
mod wire;

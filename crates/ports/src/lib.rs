//! Atoll's traits at its edges.
//!
//! Invariant: a trait here is the whole of what one side may know of the other: `front` speaks to [`session`], `query` to
//! [`cluster`], the node's transactions to [`site`], nodes to each other through [`transport`], `front` and `query` to places of [`objects`]; [`query`] is what is handed down to sites as a whole. Each has its contract in its documentation.

pub mod advisory;
pub mod broker;
pub mod cluster;
pub mod digest;
pub mod group;
pub mod leaderless;
pub mod objects;
pub mod query;
pub mod repair;
pub mod rows;
pub mod scram;
pub mod services;
pub mod session;
pub mod site;
pub mod splits;
pub mod transport;
pub mod verify;

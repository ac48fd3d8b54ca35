//! Atoll's runtime: the catalog that is in force, and transactions over tables whose fragments lie at many sites.
//!
//! Map: [`Node`] keeps the catalog (`persist`) and answers the query layer ([`atoll_ports::cluster`]); `transaction` is one
//! transaction, with its DDL, placement, writes, uniqueness and foreign keys; `gates` are the locks on whole tables; `sequences` hand
//! out numbers; `purge` removes what DDL has left behind; `splits` changes fragments while they are used; `groups` makes one site of several, by a replicated log; `leaderless` has copies follow each other; `coordinator` commits over several participants and recovers them; `term` is what nodes
//! that run transactions over the same sites agree on; [`island`] is what is left to do for a node that reaches too few others.
//!
//! Invariant: sites are reached only through [`atoll_ports::site`], and a commit is one durable write at one participant, or one durable
//! decision that every participant follows.

mod active;
mod admission;
mod advisory;
mod changes;
mod coordinator;
mod copies;
mod deadlocks;
mod definitions;
mod gates;
mod groups;
pub mod island;
mod leaderless;
pub mod membership;
mod node;
mod others;
mod ownership;
mod persist;
mod purge;
mod rows;
mod sequences;
mod sites;
mod splits;
mod start;
mod term;
mod transaction;
mod written;

pub use coordinator::TransactionOptions;
pub use leaderless::{Peers, Replicator};
pub use node::Node;
pub use sites::Environment;
pub use term::Links;

//! Atoll's runtime: the current catalog, and transactions over tables whose fragments are stored on many sites.
//!
//! The modules form layers without cycles, from the top:
//!
//! | layer | modules |
//! |---|---|
//! | entry points | `node`, which implements [`atoll_ports::cluster`]; [`salvage`]; [`membership`] |
//! | background work | `background` |
//! | transactions | `transaction`, `snapshots` |
//! | shared components | `shared` |
//! | concurrency control | `concurrency` |
//! | atomic commit | `coordinator` |
//! | sites and replication | `sites` |
//! | cluster protocol | [`cluster`] |
//! | stored data | `metadata`, `rows` |
//! | checks across nodes, for the simulator | `audit` |
//!
//! Invariants: sites are accessed only through [`atoll_ports::site`]. The commit point of a transaction is a single
//! durable write. It is either the one-phase commit of the only participant with changes, or the decision record of
//! two-phase commit.

mod audit;
mod background;
pub mod cluster;
mod concurrency;
mod coordinator;
pub mod membership;
mod metadata;
mod node;
mod rows;
pub mod salvage;
mod shared;
mod sites;
mod snapshots;
mod transaction;

pub use audit::enable_audit;
pub use cluster::term::{ElectedCoordinator, Links};
pub use coordinator::TransactionOptions;
pub use node::Node;
pub use sites::leaderless::{Peers, Replicator};
pub use sites::registry::Environment;

#[cfg(test)]
use atoll_defects as _;

//! A node with a damaged store heals itself: it *resets*, which means that it sets the store aside and rejoins its
//! cluster as after the loss of a disk. [`atoll_protocol::reset`] decides when.
//!
//! 1. `running`: the node notices damage, and keeps serving until the cluster could do without it. It then records that
//!    it is leaving, shuts down and executes itself again. Only that ends every use of the store.
//! 2. `stopped`: before the new process opens the store, it asks for the final permission. A store that does not open
//!    enters here.
//! 3. `directory`: the store moves to a subdirectory, and the node opens an empty one. The file with its identity
//!    stays, and tells it which cluster to rejoin.
//! 4. `running`: once its replicas are rebuilt, the node deletes the old store.
//!
//! Invariant: a store is set aside only by a process that has not used it, with a permission given to that process.

mod directory;
mod examiner;
mod running;
mod stopped;

pub(super) use directory::DataDirectory;
pub(super) use running::{Healer, keep_identity};
pub(crate) use stopped::{explain_failed_start, open_store};

//! Keeps a standby's rows in step with the change log in its primary's repository.
//!
//! Invariant: each commit takes the standby from one state of the primary to a later one, and stores that position
//! under a lock. It happens only if the position is still the one that it started from, so a crash or a second
//! follower can neither repeat nor skip a transaction. Leaderless tables are exempt.

mod backups;
mod batch;
mod context;
mod cursor;
mod first_copy;
mod follower;
mod leaderless;
mod net;
mod promotion;
mod reload;
mod removals;
mod rewind;
mod rows;
mod sequences;
mod writer;

pub use context::ReplayContext;
pub use first_copy::open_first_copy;
pub use follower::{Follower, Step};
pub(crate) use net::{NetChanges, column_ids};
pub use promotion::finish_replay;
pub(crate) use removals::is_within;
pub use rewind::rewind;
pub(crate) use rows::append as append_changes;

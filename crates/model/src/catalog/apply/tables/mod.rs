//! The commands that define tables and their parts.

mod adopt;
pub(super) mod alter;
pub(super) mod columns;
pub(super) mod create;
pub(super) mod expiry;
mod foreign_keys;
pub(super) mod fragments;
pub(super) mod global_indexes;
pub(super) mod indexes;
pub(super) mod key_comparison;
pub(super) mod leaderless;
pub(super) mod materialized;
mod numbering;
pub(super) mod partition_oids;
mod preparation;
pub(super) mod rebuild;
pub(super) mod regions;
mod rekey;
mod relatives;
mod shadows;
pub(super) mod transfer;
mod widening;

pub use fragments::{check_bounds, referenced_parent_column};
pub use leaderless::check_mergeable;
pub use rebuild::check_can_rebuild;
pub use regions::partition_locality;

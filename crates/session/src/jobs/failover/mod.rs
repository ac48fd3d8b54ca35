//! The jobs that change a cluster between the roles of primary and standby, and that keep two primaries apart.
//!
//! Invariant: each job derives its next step from the catalog and the repository, so it can stop at any point.

pub(super) mod demotion;
pub(super) mod fence;
pub(super) mod hold;
pub(super) mod promotion;

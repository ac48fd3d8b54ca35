//! The node's part in a cluster: its term, its role, its load, and its operation without a majority.

pub mod minority;
pub(crate) mod role;
pub(crate) mod saturation;
pub(crate) mod term;

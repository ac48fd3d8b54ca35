//! Describes a plan of the batch executor in PostgreSQL's vocabulary, for EXPLAIN.
//!
//! Each node describes the physical operators of its own tasks. The session's node joins these trees at their
//! exchanges. It also adds the estimates, because only it has loaded the statistics.
//!
//! Invariant: describing a plan reads no rows, and leaves the plan as it is.

pub(super) mod anchors;
mod names;
mod operators;

pub(super) use names::{Names, Naming};
pub(super) use operators::operators;

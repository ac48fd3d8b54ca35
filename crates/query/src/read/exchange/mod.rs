//! Distributed execution: joins and aggregates run on the nodes that store their rows.
//!
//! The [`planner`] assigns the operators of a localized plan to nodes. [`stages`] cuts the plan at its exchanges,
//! [`codec`] encodes each task's part, and [`runtime`] runs the tasks. See `docs/internals/batches.md`.
//!
//! Version 4.0.0 of `datafusion-distributed` does not fit. It assumes that any worker can read any data, its tasks expire
//! while a cursor may still need them, and its broadcast keeps all rows in memory.
//!
//! Invariant: a distributed plan returns the rows of the plan that it replaces, from the same snapshot.

mod codec;
mod distributor;
mod planner;
pub(super) mod runtime;
mod stages;

pub(super) use distributor::Distributor;
pub use planner::DistributionMode;
pub(super) use planner::Policy;

//! Cost-based optimization: estimates row counts, orders joins and chooses their build sides.
//!
//! It runs for each execution, after the rules have pushed filters down and before localization. The first input of
//! each resulting join is its build side.
//!
//! Invariant: estimates choose only among plans that return the same rows.

mod annotation;
mod cardinality;
mod estimate;
mod estimator;
mod graph;
mod placement;
mod rewrite;
mod search;
mod selectivity;
mod sizes;
mod tables;

pub(super) use annotation::OperatorEstimates;
pub(super) use placement::has_only_shareable_scans;
pub(super) use rewrite::{has_join, order_joins};
pub(super) use sizes::{KeyReduction, Size, Sizes};
pub(crate) use tables::SampleUse;
pub(super) use tables::Tables;

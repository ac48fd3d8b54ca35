//! Carries the planner's estimates and build sides to the operators of a lowered plan.
//!
//! A logical plan has no room for them. Lowering therefore keeps `records`, and `sizes` finds these again after the
//! plan has been optimized, localized or cut into stages.
//!
//! Invariant: estimates choose only among plans that return the same rows.

mod annotation;
mod records;
mod sides;
mod sizes;

pub(super) use annotation::OperatorEstimates;
pub(crate) use records::{Estimates, RecordId};
pub(super) use sides::put_build_sides_first;
pub(super) use sizes::{KeyReduction, Size, Sizes};

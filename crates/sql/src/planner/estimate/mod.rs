//! Estimates the rows of relations and the selectivities of conditions.
//!
//! `estimator` traces each expression to the table that it reads. `restrictions` estimates its comparisons with values
//! from distributions, `conditions` combines these and tests other conditions on the sample, and `relations` derives
//! the rows of operators. `correlated` applies statistics objects. Every use of a parameter's value passes through a
//! `formula`, which a [`Sensitivity`] can apply again to the values of a later run.
//!
//! Invariants:
//! - Estimating never fails, and calls no function that is volatile, is user-defined or needs the session.
//! - If policies or a `security_barrier` view hide rows from a statement, no estimate depends on a sampled value.

mod conditions;
mod correlated;
mod estimator;
mod formula;
mod relations;
mod restrictions;
mod sensitivity;
#[cfg(test)]
mod tests;

pub use estimator::Estimator;
pub use sensitivity::Sensitivity;

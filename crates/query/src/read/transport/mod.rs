//! Moves rows between the tasks of a distributed plan.
//!
//! A task writes its rows to its [`outbox`], which a consumer's [`input`] reaches through the [`registry`].
//!
//! Invariant: an input ends without an error only after each producer has stated that its rows are complete.

pub(super) mod input;
pub(super) mod outbox;
pub(super) mod registry;
#[cfg(test)]
mod tests;
pub(super) mod wire;

//! Runs the stages of a distributed plan, and moves rows between their tasks.
//!
//! The session's node prepares the tasks on all nodes ([`execution`]) before it reads anything. A task starts when a
//! consumer first asks for its rows ([`input`]), and writes them to its [`outbox`].
//!
//! Invariants: an input ends without an error only after each producer has stated that its rows are complete. A task
//! lives no longer than the stream through which it was prepared.

mod execution;
mod handler;
mod input;
mod outbox;
mod registry;
mod task;
#[cfg(test)]
mod tests;
mod wire;

pub(in crate::read) use execution::{Execution, QueryTasks, StageProfile, StageSpec, TaskSpec};
pub(in crate::read) use handler::ExchangeHandler;
pub(in crate::read) use input::{ExchangeExec, StageInput};
pub(in crate::read) use registry::TaskRegistry;
pub(in crate::read) use task::TaskPlan;

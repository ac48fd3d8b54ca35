//! Runs the stages of a distributed plan.
//!
//! The session's node prepares the tasks on all nodes ([`execution`]) before it reads anything. A task starts when a
//! consumer first asks for its rows.
//!
//! Invariant: a task lives no longer than the stream through which it was prepared.

mod execution;
mod handler;
mod task;

pub(in crate::read) use execution::{Execution, QueryTasks, StageProfile, StageSpec, TaskSpec};
pub(in crate::read) use task::TaskPlan;

//! Starts the server's tasks. A [`TaskScope`] decides on which runtime they run, when they are cancelled, and what a
//! panic does.
//!
//! | A task that | starts with |
//! |---|---|
//! | must finish even if its caller is cancelled | [`spawn`], or [`run_to_completion`] if it rarely needs a task |
//! | serves only its caller | [`Task::abort_on_drop`], or a [`TaskSet`] |
//! | ends with an event, such as the end of a term | a scope with [`TaskScope::until`] |
//! | owns protocol state | [`spawn_essential`], or a scope with [`TaskScope::essential`] |
//! | can start again from shared state | the [supervisor](crate::supervisor) |
//! | is on the path of a replicated commit | [`assistable`], so that the thread that wakes it can do its next step |
//!
//! The panic hook logs every panic. The panic of an essential task then ends the process. Any other panic ends only its
//! task, and whoever awaits the task receives a [`TaskError`]. The shutdown of a runtime cancels all of its tasks.
//!
//! Invariant: a task does not start once its scope has ended. Test: `a_scope_cancels_its_tasks_when_it_ends`.

mod assist;
mod completion;
mod delay;
mod handle;
mod scope;
mod set;

pub use assist::{MAX_ASSISTED_BYTES, assist, assistable, assisted, event_loop, mark_event_loop};
pub use completion::{Completion, run_to_completion};
pub use delay::{DelayPoint, delay_point};
pub use handle::{Task, TaskError, join_error};
pub use scope::{TaskScope, spawn, spawn_essential, spawn_unboxed};
pub use set::TaskSet;

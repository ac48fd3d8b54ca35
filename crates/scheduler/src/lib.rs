//! Shares a server's processors and disk between short and bulk work. `docs/internals/scheduler.md` has the design.
//!
//! | Code that | uses |
//! |---|---|
//! | starts a task for a statement or a job | [`Work::run`] |
//! | starts a further task for the same work | [`inherit`] |
//! | has finished a step of a background job | [`pace`] |
//! | computes for long, and cannot await | [`checkpoint`] |
//! | does bulk work on a thread of its own | [`BulkThread`] |
//!
//! Invariant: until [`start`] is called, no task moves, and no thread yields or rests. Simulated nodes rely on that.

mod fair_queue;
mod load;
mod moved;
mod pool;
mod pressure;
mod system;
mod task;
mod thread;
mod work;
mod yielding;

pub use fair_queue::{Group, GroupId};
pub use load::{has_short_work, record_flush, record_statement};
pub use pool::{checkpoint, is_pool_thread, start};
pub use task::{inherit, pace};
pub use thread::{BulkThread, Priority};
pub use work::{Owner, Ticket, Work, mark_committing};

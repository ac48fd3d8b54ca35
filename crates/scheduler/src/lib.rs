//! Shares a server's processors and disk between short and bulk work. `docs/internals/scheduler.md` has the design.
//!
//! | Code that | uses |
//! |---|---|
//! | starts a task for a statement or a job | [`Work::run`] |
//! | starts a further task for the same work | [`inherit`] |
//! | has finished a step of a statement | [`yield_now`] or [`admitted`] |
//! | has finished a step of a background job | [`pace`] |
//! | reads a long scan for a background job | [`paced`] |
//! | computes for long, and cannot await | [`checkpoint`] or [`run_blocking`] |
//! | has processed one row or key, on any thread | [`step`] |
//! | makes a statement wait for a resource | [`waits::during`] |
//! | counts a resource against the limits of a role | [`current_account`] |
//! | does bulk work on a thread of its own | [`BulkThread`] |
//! | slows the writers that cause a backlog | [`RecentWriters`] |
//!
//! Invariant: until [`start`] is called, no task moves, and no thread yields or rests. Simulated nodes rely on that.

mod account;
mod fair_queue;
mod load;
mod moved;
mod pool;
mod pressure;
mod roles;
mod slots;
mod steps;
mod system;
mod task;
mod thread;
mod wait_events;
pub mod waits;
mod work;
mod writers;
mod yielding;

pub use account::{RoleAccount, RoleTerms, RoleUsage};
pub use fair_queue::{Group, GroupId};
pub use load::{has_read_disk, has_short_work, record_flush, record_statement};
pub use moved::run_blocking;
pub use pool::{checkpoint, is_pool_thread, start};
pub use roles::{account_for, current_account, role_usage};
pub use slots::{Slot, Slots};
pub use steps::step;
pub use task::{admitted, become_bulk, inherit, pace, paced, yield_now};
pub use thread::{BulkThread, Priority};
pub use work::{Owner, OwnerHandle, Ticket, Work, current_owner, mark_committing};
pub use writers::{RecentWriters, WriteSampler};

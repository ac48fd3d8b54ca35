//! SQL sessions: transactions, settings, prepared statements, DDL, privileges and background jobs.
//!
//! [`SqlEngine`] is the entry point for the listeners. Statements are parsed and bound by `atoll_sql`, and queries and
//! changes are run by `atoll_query`.
//!
//! Invariant: the modules form layers, and each imports only from those before it.
//! 1. `ddl`, `privileges` and `batch_plan` analyze statements, and perform no I/O.
//! 2. `admission`, `job_state`, `settings`, `stats` and `shared` hold state, on which `backups` works.
//! 3. `statement` is the context in which `services`, `commands` and `routines` run.
//! 4. `session` runs statements in order, `jobs` uses internal sessions, and `engine` opens those of clients.

mod admission;
mod backups;
mod batch_plan;
mod commands;
mod ddl;
mod engine;
mod job_state;
mod jobs;
mod privileges;
mod routines;
mod services;
mod session;
mod settings;
mod shared;
mod statement;
mod stats;

pub use atoll_query::read::{Workspace, WorkspaceOptions};
pub use engine::SqlEngine;
pub use settings::check_audit_classes;
pub use shared::EngineOptions;
pub use shared::audit_log::{AuditLog, AuditSink};

#[cfg(test)]
use atoll_defects as _;

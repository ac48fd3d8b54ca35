//! Atoll's query layer: binder, router, localization, optimizer rules, DML and EXPLAIN. This is the only crate that
//! depends on DataFusion.
//!
//! [`SqlEngine`] is the entry point for the listeners. `row` runs the plans of `atoll_sql`, and hands their large parts
//! to DataFusion through `lower` and `read`. A *keyed* statement, which finds its row by key, runs directly against
//! storage. DataFusion's SQL planner binds the statements that `atoll_sql` cannot.

mod broker;
mod clock;
mod config_extension;
mod datums;
mod ddl;
mod dml;
mod expressions;
mod jobs;
mod keyed;
mod lower;
mod metrics;
mod pg;
mod privileges;
mod read;
mod row;
mod row_id;
mod rows;
mod session;
mod syntax;

pub use read::{Workspace, WorkspaceOptions};
pub use session::{EngineOptions, SqlEngine};

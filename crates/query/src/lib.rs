//! Atoll's query layer: binder, router, localization, optimizer rules, DML and EXPLAIN. This is the only crate that
//! depends on DataFusion.
//!
//! [`SqlEngine`] is the entry point for the listeners. There are three execution paths. A *keyed* statement, which
//! finds its rows by key, runs directly against storage. Any other query goes through DataFusion (bind, localize,
//! reduce, execute). DML computes row images with DataFusion and writes them in a transaction. All other statements
//! change the catalog.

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

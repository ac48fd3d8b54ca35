//! Runs the plans of `atoll_sql` over a transaction. This is the only crate that depends on DataFusion.
//!
//! [`schema`] presents the catalog to the binder. [`row`] evaluates a bound statement, and hands its large parts to
//! DataFusion through `lower` and [`read`]. The crate reaches a session only through [`access`].

pub mod access;
pub mod broker;
pub mod catalogs;
pub mod clock;
pub mod datums;
mod extensions;
mod lower;
mod metrics;
pub mod names;
pub mod read;
pub mod row;
mod row_id;
pub mod rows;
pub mod schema;
pub mod system;
pub mod uuids;

pub use read::{Workspace, WorkspaceOptions};

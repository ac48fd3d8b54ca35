//! The catalog. Each module uses only those before it: `objects`, `state`, `json`, `queries`, `changes`,
//! `command`, `apply`.
//!
//! Invariants:
//! - A catalog is immutable. [`Catalog::apply`] takes a [`CatalogCommand`] and returns either a new catalog with the
//!   next version number or an error.
//! - Applying a command is deterministic, so the same commands produce the same catalog on every node.
//! - Tables, fragments, views, sequences, indexes and endpoints share one namespace in each schema.

mod apply;
mod changes;
mod command;
mod json;
mod objects;
mod queries;
mod state;

pub use apply::*;
pub use changes::*;
pub use command::*;
pub use objects::*;
pub use queries::*;
pub use state::*;

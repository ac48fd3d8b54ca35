//! What the functions of the extension `pg_cron` share with its scheduler.
//!
//! Invariant: jobs run from only one database, so a copy of that database does not run them a second time.

mod schedule;

pub use schedule::{Calendar, Minute, Schedule};

use atoll_model::{Catalog, DatabaseId, Extension};
use std::sync::Arc;

/// The name of the extension.
pub const EXTENSION: &str = "pg_cron";
/// The schema of its objects.
pub const SCHEMA: &str = "cron";

/// Returns the installation whose jobs run, and its database. It is the oldest one.
pub fn installation(catalog: &Catalog) -> Option<(&Arc<Extension>, DatabaseId)> {
    let extension = catalog.extensions().values().find(|own| own.name.as_str() == EXTENSION)?;
    Some((extension, catalog.schemas().database_of(extension.name.schema())))
}

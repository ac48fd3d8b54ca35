//! The `information_schema` views.
//!
//! Invariant: unlike in PostgreSQL, every role sees all objects, as it does in `pg_catalog`.

mod columns;
mod constraints;
mod data_type;
mod implementation;
mod privileges;
mod relations;
mod routines;
mod usage;

pub(super) use implementation::conformance;

use super::table::Declaration;

pub(super) fn tables() -> Vec<Declaration> {
    [relations::tables(), columns::tables(), constraints::tables(), privileges::tables(), routines::tables()].concat()
}

/// Returns the views that cross-reference the objects in [`tables`], and those that describe Atoll itself.
pub(super) fn secondary_tables() -> Vec<Declaration> {
    [columns::type_usage(), privileges::type_and_role_tables(), usage::tables(), implementation::tables()].concat()
}

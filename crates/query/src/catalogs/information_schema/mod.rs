//! The `information_schema` views.
//!
//! Invariant: unlike in PostgreSQL, every role sees all objects, as it does in `pg_catalog`.

mod columns;
mod constraints;
mod data_type;
mod privileges;
mod relations;
mod routines;

use super::table::Declaration;

pub(super) fn tables() -> Vec<Declaration> {
    [relations::tables(), columns::tables(), constraints::tables(), privileges::tables(), routines::tables()].concat()
}

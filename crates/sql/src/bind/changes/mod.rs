//! Binds INSERT, UPDATE, DELETE and MERGE.

pub(super) mod assign;
mod conflict_target;
pub(super) mod dml;
mod insert;
pub(super) mod returning;
mod target_table;
pub(super) mod updatable;

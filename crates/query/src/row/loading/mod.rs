//! Writes many rows that are already in their stored form: for COPY, `CREATE TABLE AS`, index builds and copies of databases.

pub(super) mod bulk;
mod conversion;
mod copied_object_ids;
pub(super) mod index_build;
pub(super) mod query_result;
pub(super) mod shadow_fill;
pub(super) mod table_copier;

//! The records that the node stores besides the rows of tables, and lookups in the catalog.

pub(crate) mod indexed_catalog;
pub(crate) mod outbox;
pub(crate) mod persist;
pub(crate) mod prepared_registry;
pub(crate) mod stream_entry;

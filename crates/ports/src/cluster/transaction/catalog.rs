//! The definitions that a transaction sees.

use crate::cluster::PrivateObjects;
use atoll_model::{Catalog, EntryTable, IndexId, RelationId, Table};
use std::sync::Arc;

/// The catalog of a transaction, and the parts of it that the snapshot can use.
pub trait CatalogAccess: Send + Sync {
    /// Returns the catalog that was committed when the statement started, with the transaction's own DDL applied.
    fn catalog(&self) -> Arc<Catalog>;

    /// Returns the latest committed catalog, with the transaction's own DDL applied.
    fn latest_catalog(&self) -> Arc<Catalog>;

    /// Adds a session's private objects to the transaction's catalog, and lets its DDL change them. If there are any,
    /// call this before the first statement. Further calls have no effect.
    fn attach_private(&self, objects: &Arc<PrivateObjects>);

    /// Returns false if an index is newer than the snapshot, which therefore lacks its entries.
    fn can_use_index(&self, table: RelationId, index: IndexId) -> bool;

    /// Returns the entry table of a global index, if it is complete in the snapshot. `None` stands for the primary key.
    /// The caller must ask again after it has read entries, because the index may have been dropped or invalidated
    /// before the snapshot was taken.
    fn global_index(&self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable>;

    /// Returns the definition through which AS OF SYSTEM TIME must read a table that has since been moved or split. It
    /// has the same columns, but other fragments.
    fn earlier_layout(&self, table: &Arc<Table>) -> Option<Arc<Table>>;
}

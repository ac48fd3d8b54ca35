//! Implements [`CatalogAccess`]: the definitions that a transaction sees.

use crate::transaction::Txn;
use atoll_model::{Catalog, EntryTable, IndexId, RelationId, Table};
use atoll_ports::cluster::{CatalogAccess, PrivateObjects};
use atoll_ports::site::Isolation;
use std::sync::Arc;

impl CatalogAccess for Txn {
    fn catalog(&self) -> Arc<Catalog> {
        self.catalog_state.lock().definitions.catalog.clone()
    }

    fn latest_catalog(&self) -> Arc<Catalog> {
        self.catalog_view().with_latest(|latest, _| latest.catalog.clone())
    }

    fn attach_private(&self, objects: &Arc<PrivateObjects>) {
        if self.private_objects.set(objects.clone()).is_ok() {
            self.catalog_state.lock().add_private(objects);
        }
    }

    fn can_use_index(&self, table: RelationId, index: IndexId) -> bool {
        self.options.isolation == Isolation::ReadCommitted || self.catalog_view().can_use_index(table, index)
    }

    fn global_index(&self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable> {
        // A cached result depends on the versions of the table's own fragments.
        if self.usage().is_recording() { None } else { self.catalog_view().readable_entries(table, index) }
    }

    fn earlier_layout(&self, table: &Arc<Table>) -> Option<Arc<Table>> {
        if self.options.read_only { self.catalog_view().earlier_layout(table) } else { None }
    }
}

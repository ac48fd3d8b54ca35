//! A catalog with the lookups that the write path needs for every row.

use crate::rows::references::KeyComparison;
pub(crate) use atoll_model::Dependents;
use atoll_model::{Catalog, ForeignKey, Fragmentation, Lookups, Table};
use std::ops::Deref;
use std::sync::Arc;

/// A catalog with its index, which can then be read without a lock.
pub(crate) struct IndexedCatalog {
    pub(crate) catalog: Arc<Catalog>,
    index: Arc<Lookups>,
}

impl IndexedCatalog {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Arc<Self> {
        Arc::new(IndexedCatalog { index: catalog.tags().lookups(), catalog })
    }

    /// Indexes a newer catalog received from another node. Unchanged objects keep their `Arc` from `previous`, because
    /// callers detect changes by pointer comparison.
    pub(crate) fn updated_from(previous: &IndexedCatalog, catalog: Catalog) -> Arc<Self> {
        IndexedCatalog::new(Arc::new(catalog.sharing_definitions_with(previous)))
    }

    /// Returns true if the foreign key at the given position references only rows in the corresponding fragment of the
    /// parent.
    pub(crate) fn is_co_located_key(&self, child: &Table, foreign_key: usize) -> bool {
        let Some(child) = self.tables().get(&child.id) else { return false };
        let Some(key) = child.foreign_keys.get(foreign_key) else { return false };
        let Some(parent) = self.tables().get(&key.parent) else { return false };
        if !self.placement().is_foreign_key_co_located(child, parent, key) {
            return false;
        }
        let comparison = KeyComparison::of_key(&self.catalog, child, key, parent);
        let is_stored_with_parent = match child.fragmentation {
            Fragmentation::Derived { parent, direct: false, .. } => parent == key.parent,
            _ => false,
        };
        if comparison.is_plain() || is_stored_with_parent {
            return true;
        }
        // Trailing spaces or a sign can place a row in another fragment than its parent, so only other columns count.
        let columns = comparison.plain_columns(&key.columns);
        let parent_columns = comparison.plain_columns(&key.parent_columns);
        let plain = ForeignKey { columns, parent_columns, ..key.clone() };
        self.placement().is_foreign_key_co_located(child, parent, &plain)
    }

    pub(crate) fn children(&self, parent: &Table) -> Option<&Dependents> {
        self.index.dependents(parent.id)
    }
}

impl Deref for IndexedCatalog {
    type Target = Catalog;

    fn deref(&self) -> &Catalog {
        &self.catalog
    }
}

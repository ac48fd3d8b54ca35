//! The catalog of a transaction's snapshot, once the transaction has switched to a newer one.
//!
//! As in PostgreSQL, DDL is bound against the latest catalog at every isolation level. That catalog may then describe
//! fragments and indexes that the snapshot lacks.
//!
//! Invariant: such a transaction reads a table only if the newer definition fits the snapshot's rows, and changes or
//! locks it only if the definition is the same. Test: `concurrent_ddl::works_across_nodes`.

use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::snapshots::definitions::{keeps_columns, keeps_replicas};
use atoll_model::{Catalog, Error, ErrorKind, IndexId, RelationId, Result, Table};
use std::sync::Arc;

/// The last committed catalog that describes all rows of a snapshot. In its methods, `committed` is the newer one.
pub(super) struct SnapshotCatalog(pub(super) Arc<IndexedCatalog>);

impl SnapshotCatalog {
    /// Checks that the snapshot's rows of a table can be read with its newer definition.
    pub(super) fn check_readable(&self, committed: &Catalog, table: RelationId) -> Result<()> {
        self.check(committed, table, |old, new| keeps_columns(old, new) && keeps_replicas(old, new))
    }

    /// Checks that a table's definition is that of the snapshot.
    pub(super) fn check_unchanged(&self, committed: &Catalog, table: RelationId) -> Result<()> {
        self.check(committed, table, |old, new| old == new)
    }

    /// Returns false if another transaction has built an index since the snapshot.
    pub(super) fn has_entries_of(&self, committed: &Catalog, table: RelationId, index: IndexId) -> bool {
        let is_valid_in = |catalog: &Catalog| {
            catalog.tables().get(&table).and_then(|table| table.index(index)).is_some_and(|index| !index.invalid)
        };
        is_valid_in(&self.0) || !is_valid_in(committed)
    }

    fn check(&self, committed: &Catalog, id: RelationId, is_compatible: fn(&Table, &Table) -> bool) -> Result<()> {
        // The transaction's own tables are in neither catalog.
        let Some(new) = committed.tables().get(&id) else { return Ok(()) };
        let is_kept = self.0.tables().get(&id).is_some_and(|old| Arc::ptr_eq(old, new) || is_compatible(old, new));
        if is_kept && !self.has_altered_type(committed, new) {
            return Ok(());
        }
        let message = format!("the definition of table \"{}\" has changed since the transaction's snapshot", new.name);
        Err(Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction.").table(&new.name))
    }

    fn has_altered_type(&self, committed: &Catalog, table: &Table) -> bool {
        let mut altered = committed.types().changes_since(self.0.types()).filter(|(_, old, _)| old.is_some());
        altered.any(|(id, ..)| {
            let mut declared = table.columns.iter().filter_map(|column| column.declared);
            declared.any(|declared| committed.objects().type_contains(declared.ty, *id))
        })
    }
}

//! Finds the fragment of the row that has unique values through a global index, for constraint checks.
//!
//! Invariant: only a locked entry of a complete index shows that the other fragments lack the values.

use super::placement::{Placement, unique_columns};
use crate::rows::references;
use crate::sites::route;
use atoll_model::{EntryTable, IndexId, Result, Table, Value};
use atoll_ports::site::{LockMode, Replica};
use std::sync::Arc;

/// The place of the entry for some unique values.
struct EntryAddress {
    entries: EntryTable,
    replica: Replica,
    key: Vec<Value>,
}

impl Placement<'_> {
    /// Returns `None` unless a complete global index can locate the row with these values.
    fn entry_address(&self, table: &Arc<Table>, index: Option<IndexId>, values: &[Value]) -> Option<EntryAddress> {
        if table.global_indexes.is_empty() || values.iter().any(Value::is_null) {
            return None;
        }
        let entries = self.catalog.definitions().global_indexes().complete_entry_table(table, index)?;
        let key = references::convert_all(values, table, unique_columns(table, index).ok()?)?;
        let replica = route::first_replica(&entries.stored, entries.fragment_with(&key)?).ok()?;
        Some(EntryAddress { entries, replica, key })
    }

    /// Returns the fragment in which a global index expects the row with unique values. It locks nothing, because a
    /// writer of that row locks the entry last, and would deadlock with a transaction that locks it first.
    pub(super) async fn likely_fragment(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<usize>> {
        let address = self.entry_address(table, index, values).filter(|_| table.is_placed_by_values());
        let Some(EntryAddress { entries, replica, key }) = address else { return Ok(None) };
        let cached = self.parent_cache.lock().get(table.id, index, &values.iter().collect::<Vec<_>>());
        if cached.is_some() {
            return Ok(cached);
        }
        let branch = self.branches.branch_at(replica.site).await?;
        let entry = self.branches.detect_site_failure(replica.site, branch.get(&replica, &key).await)?;
        Ok(entry.and_then(|entry| entries.locate(entry)).map(|(position, _)| position))
    }

    /// Locks unique values in a global index, and returns the fragments that can have their row. No other transaction
    /// can then give the values to a row. Returns `None` if there is no such index.
    pub(super) async fn lock_entry(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<Vec<usize>>> {
        let Some(EntryAddress { entries, replica, key }) = self.entry_address(table, index, values) else {
            return Ok(None);
        };
        let branch = self.branches.branch_at(replica.site).await?;
        let entry = branch.find_unique(&replica, None, &key, LockMode::NoKeyExclusive).await;
        let entry = self.branches.detect_site_failure(replica.site, entry)?;
        self.catalog.check_current(&entries.stored)?;
        if !self.catalog.latest().global_indexes().has_same_state(&entries) {
            return Ok(None);
        }
        Ok(Some(match entry.map(|entry| entries.locate(entry)) {
            None => vec![],
            Some(Some((position, _))) => vec![position],
            Some(None) => (0..table.fragments.len()).collect(),
        }))
    }
}

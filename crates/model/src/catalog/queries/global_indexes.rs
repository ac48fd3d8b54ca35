//! The entry tables of global indexes, and their states.

use crate::{EntryTable, GlobalIndex, IndexId, RelationId, Table};
use std::sync::Arc;

queries! {
    /// Queries about [global indexes](GlobalIndex).
    global_indexes: GlobalIndexes
}

impl GlobalIndexes<'_> {
    /// Returns true if the entries of a global index match its table's rows.
    pub fn is_complete(self, global: &GlobalIndex) -> bool {
        self.catalog.global_index_states.get(&global.entries).is_some_and(|state| state.is_complete)
    }

    /// Returns the entry table of an index, if it has one. `None` stands for the primary key.
    pub fn entry_table(self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable> {
        let id = table.global_index(index)?.entries;
        EntryTable::new(table, index, self.catalog.tables.get(&id)?, *self.catalog.global_index_states.get(&id)?)
    }

    /// Like [`GlobalIndexes::entry_table`], if the entries are complete.
    pub fn complete_entry_table(self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable> {
        self.entry_table(table, index).filter(|entries| entries.state.is_complete)
    }

    /// Looks up an entry table by its ID.
    pub fn by_id(self, id: RelationId) -> Option<EntryTable> {
        let table = self.catalog.tables.get(&self.catalog.global_index_states.get(&id)?.table)?;
        let global = table.global_indexes.iter().find(|global| global.entries == id)?;
        self.entry_table(table, global.index)
    }

    /// Returns all entry tables, in the order of their IDs.
    pub fn all(self) -> Vec<EntryTable> {
        self.catalog.global_index_states.keys().filter_map(|id| self.by_id(*id)).collect()
    }

    /// Returns true if an entry table of another catalog is in the same state in this one.
    pub fn has_same_state(self, entries: &EntryTable) -> bool {
        self.catalog.global_index_states.get(&entries.stored.id) == Some(&entries.state)
    }
}

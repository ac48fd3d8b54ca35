//! The relation between the rows of a table and the entries of its [global indexes](GlobalIndex).
//!
//! An entry has the located values, the row's key and its fragmentation key, under the IDs that these columns have in
//! the indexed table.
//!
//! Invariant: a complete entry table has exactly one entry for each row that has no NULL in the located columns.

use super::global_index::global_parameter;
use crate::{
    ColumnId, Fragmentation, GlobalIndex, GlobalIndexState, HiddenValue, Index, IndexId, Row, RowPlacement, Table,
    Value,
};
use std::sync::Arc;

impl Index {
    /// Returns the value of [`crate::GLOBAL_PARAMETER`], if the index has it.
    pub fn global_parameter(&self) -> Option<bool> {
        global_parameter(&self.definition.as_ref()?.options)
    }
}

impl Table {
    /// Returns true if the table stores the entries of a global index.
    pub fn is_entry_table(&self) -> bool {
        self.name.belongs_to_entry_table()
    }

    /// Returns the global index that supplements an index. `None` stands for the primary key.
    pub fn global_index(&self, index: Option<IndexId>) -> Option<&GlobalIndex> {
        self.global_indexes.iter().find(|global| global.index == index)
    }

    /// Returns true if the values of a row determine its fragment, so that an entry can locate it.
    pub fn is_placed_by_values(&self) -> bool {
        !matches!(self.fragmentation, Fragmentation::Derived { direct: false, .. })
    }

    /// Returns the columns that a global index would locate, or `None` if the index cannot have one.
    pub(crate) fn located_columns(&self, index: Option<IndexId>) -> Option<&[ColumnId]> {
        let Some(id) = index else { return self.primary_key.as_ref().map(|_| self.key.as_slice()) };
        let index = self.index(id).filter(|index| index.is_btree() && !index.invalid)?;
        // Deferrable and exclusion constraints allow equal values.
        if index.hidden_column(HiddenValue::Guard).is_some() {
            return None;
        }
        if index.unique {
            return Some(&index.columns);
        }
        let count = 1 + usize::from(index.hidden_column(HiddenValue::Member).is_some());
        index.columns.get(..count).filter(|_| self.is_placed_by_values())
    }
}

/// An entry table together with its indexed table. It converts between rows and entries.
#[derive(Clone, Debug)]
pub struct EntryTable {
    /// The indexed table.
    pub indexed: Arc<Table>,
    /// The index, or `None` for the primary key.
    pub index: Option<IndexId>,
    /// The table that stores the entries.
    pub stored: Arc<Table>,
    /// The state in the catalog from which the tables are.
    pub state: GlobalIndexState,
    /// For each column of an entry, its position in a row.
    positions: Vec<usize>,
    /// The positions of the located columns in a row.
    located: Vec<usize>,
}

impl EntryTable {
    /// Returns `None` if the indexed table lacks a column of the entries.
    pub(crate) fn new(
        indexed: &Arc<Table>,
        index: Option<IndexId>,
        stored: &Arc<Table>,
        state: GlobalIndexState,
    ) -> Option<Self> {
        let positions = stored.columns.iter().map(|column| indexed.position(column.id)).collect::<Option<_>>()?;
        let located = indexed.key_positions_of(&stored.fragmentation);
        Some(EntryTable { indexed: indexed.clone(), index, stored: stored.clone(), state, positions, located })
    }

    /// Returns the name under which users know the index.
    pub fn name(&self) -> &str {
        self.indexed.declared_index_name(self.index).unwrap_or_default()
    }

    /// Returns the positions of the columns of a row that its entry has, in the entry's order.
    pub fn positions(&self) -> &[usize] {
        &self.positions
    }

    /// Returns the positions of the located columns in a row, in the order of the index.
    pub fn located_positions(&self) -> &[usize] {
        &self.located
    }

    /// Returns true if the located values are the whole key of an entry.
    pub fn is_unique(&self) -> bool {
        self.stored.key.len() == self.located.len()
    }

    /// Returns the entry of a row, if it has one.
    pub fn entry_of(&self, row: &[Value]) -> Option<Row> {
        let has_entry = self.located.iter().all(|position| !row[*position].is_null());
        has_entry.then(|| self.positions.iter().map(|position| row[*position].clone()).collect())
    }

    /// Returns the position of the entry table's fragment that has all entries with the located `values`.
    pub fn fragment_with(&self, values: &[Value]) -> Option<usize> {
        let values: Vec<&Value> = values.iter().collect();
        let key: &[&Value] = if self.is_unique() { &values } else { &[] };
        self.stored.fragments.find(&values, key)
    }

    /// Returns the position of the fragment and the key of an entry's row, unless that is stored with its parent row.
    pub fn locate(&self, entry: Row) -> Option<(usize, Vec<Value>)> {
        let mut row = vec![Value::Null; self.indexed.columns.len()];
        for (value, position) in entry.into_iter().zip(&self.positions) {
            row[*position] = value;
        }
        match self.indexed.place(&row) {
            RowPlacement::Fragment(position) => Some((position, self.indexed.key_of(&row))),
            RowPlacement::WithParent | RowPlacement::Nowhere => None,
        }
    }
}

//! The partitions that list their columns in another order than their table.
//!
//! Invariant: the order affects only what statements and the system catalogs see. All fragments store and exchange rows
//! in the order of [`Table::columns`].

use crate::{Column, ColumnId, ColumnOrder, Table};

impl Table {
    /// Returns the positions of the visible columns, in the order in which a partition, or else the table, lists them.
    pub fn listed_positions(&self, fragment: Option<usize>) -> Vec<usize> {
        let mut positions: Vec<usize> = (0..self.columns.len()).filter(|at| !self.columns[*at].hidden).collect();
        if let Some(order) = self.column_order(fragment) {
            let rank = |at: &usize| order.columns.iter().position(|id| *id == self.columns[*at].id);
            positions.sort_by_cached_key(|at| rank(at).unwrap_or(usize::MAX));
        }
        positions
    }

    /// Returns the columns at the [listed positions](Table::listed_positions).
    pub fn listed_columns(&self, fragment: Option<usize>) -> Vec<&Column> {
        self.listed_positions(fragment).into_iter().map(|position| &self.columns[position]).collect()
    }

    /// Returns true if a partition lists the columns in another order than the table.
    pub fn has_own_order(&self, fragment: usize) -> bool {
        self.column_order(Some(fragment)).is_some() && !self.listed_positions(Some(fragment)).is_sorted()
    }

    fn column_order(&self, fragment: Option<usize>) -> Option<&ColumnOrder> {
        let name = &self.fragments.get(fragment?)?.name;
        self.column_orders.iter().find(|order| order.fragment == *name)
    }

    /// Sets the order of a partition's columns. That of the table is not stored, so it needs no newer catalog format.
    pub(crate) fn set_column_order(&mut self, fragment: &str, columns: Vec<ColumnId>) {
        self.column_orders.retain(|order| order.fragment != fragment);
        if !columns.iter().eq(self.columns.iter().filter(|column| !column.hidden).map(|column| &column.id)) {
            self.column_orders.push(ColumnOrder { fragment: fragment.to_owned(), columns });
        }
    }
}

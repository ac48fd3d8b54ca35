//! Orders the definitions of a table by their columns.
//!
//! Stored rows name their own columns, so a group with the node log need not take part in DDL that adds or drops one.
//! Its leader logs the new definition with the fragment's next write instead.
//!
//! Invariant: a fragment's logged definition has every column in which one of its rows has a value.
//! Test: `columns_are_defined_with_the_next_write`.

use atoll_model::Table;

/// Grows whenever a column is added or dropped. The default precedes the versions of all tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ColumnsVersion {
    next_column: u16,
    dropped: usize,
}

impl ColumnsVersion {
    pub(crate) fn of(table: &Table) -> ColumnsVersion {
        let next_column = table.next_column;
        ColumnsVersion { next_column, dropped: usize::from(next_column).saturating_sub(table.columns.len()) }
    }
}

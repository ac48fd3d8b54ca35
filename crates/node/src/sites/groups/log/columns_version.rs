//! Orders the definitions of a table by their columns.
//!
//! Stored rows name their own columns, so a group with the node log need not take part in DDL that adds or drops one.
//! Its leader logs the new definition with the fragment's next write instead. It logs none for DDL that changes only
//! names, defaults and constraints.
//!
//! Invariant: a fragment's logged definition has every column in which one of its rows has a value.
//! Test: `columns_are_defined_with_the_next_write`.

use atoll_model::{Column, Table};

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

/// Returns true if a logged definition `old` describes the rows and index entries that are written under `new`.
pub(crate) fn can_read_rows_of(old: &Table, new: &Table) -> bool {
    let as_before = |(old, new): (&Column, &Column)| Column {
        name: old.name.clone(),
        default: old.default.clone(),
        // A reader takes NULL in a NOT NULL column for damage.
        not_null: old.not_null && new.not_null,
        not_null_name: old.not_null_name.clone(),
        ..new.clone()
    };
    let stored_form = || Table {
        name: old.name.clone(),
        columns: old.columns.iter().zip(&new.columns).map(as_before).collect(),
        checks: old.checks.clone(),
        foreign_keys: old.foreign_keys.clone(),
        // A request from another node omits the earlier fragments.
        fragments: old.fragments.clone(),
        ..new.clone()
    };
    old.columns.len() == new.columns.len() && old.eq_ignoring_replicas(&stored_form())
}

//! The version of the ICU sort keys that indexes store.
//!
//! Invariant: keys of different versions are never compared. A collated order of another version is neither read nor
//! maintained. Hidden columns of another version serve no query, and a change that needs them fails until REINDEX.
//! Test: `keys_of_another_version_are_never_compared`.

use crate::{ColumnId, Error, ErrorKind, ForeignKey, HiddenValue, Index, KeyEncoding, Result, SORT_KEY_VERSION, Table};

impl Index {
    /// Returns the error for a change that needs the index, although it has sort keys of another version.
    pub fn other_sort_keys_error(&self, table: &Table) -> Error {
        let message = format!("index \"{}\" was built with another version of its collation", self.name);
        let stored = self.sort_key_version;
        Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail(format!(
                "Its sort keys have version {stored}, but this release computes version {SORT_KEY_VERSION}."
            ))
            .hint(format!("Rebuild the indexes of table \"{}\" with REINDEX TABLE.", table.name))
    }

    /// Returns true if a hidden column has the keys of a nondeterministic collation.
    fn has_collation_keys_in(&self, column: ColumnId) -> bool {
        self.hidden.iter().any(|(id, content)| match content {
            HiddenValue::SortKey(nth) if *id == column => {
                self.declared().keys[*nth].encoding == KeyEncoding::CollationKey
            }
            _ => false,
        })
    }
}

impl ForeignKey {
    /// Returns true if the key compares a visible column with the sort key of a `bpchar` column.
    pub(crate) fn compares_string_with_sort_key(&self) -> bool {
        let Some([own, referenced]) = &self.options.compared else { return false };
        let are_own_visible = own.iter().map(|column| self.columns.contains(column));
        let are_referenced_visible = referenced.iter().map(|column| self.parent_columns.contains(column));
        are_own_visible.ne(are_referenced_visible)
    }

    /// Checks that the key compares no sort keys of another version.
    ///
    /// # Errors
    /// 55000 if it does.
    pub fn check_sort_keys(&self, child: &Table, parent: &Table) -> Result<()> {
        let Some([own, referenced]) = &self.options.compared else { return Ok(()) };
        for (table, columns) in [(child, own), (parent, referenced)] {
            for index in table.indexes.iter().filter(|index| index.sort_key_version != SORT_KEY_VERSION) {
                if columns.iter().any(|column| index.has_collation_keys_in(*column)) {
                    return Err(index.other_sort_keys_error(table));
                }
            }
        }
        Ok(())
    }
}

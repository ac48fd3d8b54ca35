//! Turns the `regclass` and similar columns of a table into text, for a restore into another cluster.
//!
//! Invariant: no object ID of one cluster is stored in another. Names are kept, because their objects may not exist yet.

use atoll_model::{Column, Index, Result, Row, Table, Value};
use std::sync::Arc;

/// Converts a stored value of a table's column from object IDs to names.
pub type ObjectNamer = dyn Fn(&Table, &Column, Value) -> Result<Value> + Send + Sync;

pub(super) struct NameConversion {
    /// The definition in the backup.
    pub(super) table: Arc<Table>,
    pub(super) namer: Arc<ObjectNamer>,
}

impl NameConversion {
    fn columns(&self) -> impl Iterator<Item = (usize, &Column)> {
        self.table.columns.iter().enumerate().filter(|(_, column)| column.holds_object_ids())
    }

    /// Returns true if the hidden columns of an index may have been computed from object IDs.
    fn is_outdated(&self, index: &Index) -> bool {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        self.columns().any(|(_, column)| {
            let name = column.name.replace('"', "\"\"");
            let is_named = |text: &String| {
                text.match_indices(name.as_str())
                    .any(|(at, _)| !text[..at].ends_with(is_word) && !text[at + name.len()..].starts_with(is_word))
            };
            let is_key = index.declared().keys.iter().any(|key| key.column() == Some(&column.id));
            !index.hidden.is_empty()
                && ((is_key && !index.columns.contains(&column.id)) || index.expressions().any(is_named))
        })
    }

    pub(super) fn omitted_indexes(&self) -> Vec<String> {
        let outdated = self.table.indexes.iter().filter(|index| !index.invalid && self.is_outdated(index));
        outdated.map(|index| index.name.clone()).collect()
    }

    /// Returns the definition to restore.
    pub(super) fn definition(&self) -> Result<Table> {
        let mut table = Table::clone(&self.table);
        for (position, column) in self.columns() {
            let missing = (self.namer)(&self.table, column, column.missing.clone())?;
            table.columns[position] = Column { ty: column.type_of_names(), declared: None, missing, ..column.clone() };
        }
        remove_indexes(&mut table, &self.omitted_indexes());
        Ok(table)
    }

    /// Converts rows that have the columns of `table`.
    pub(super) fn convert(&self, table: &Table, rows: &mut [Row]) -> Result<()> {
        for row in rows {
            for (position, column) in table.columns.iter().enumerate().filter(|(_, own)| own.holds_object_ids()) {
                row[position] = (self.namer)(&self.table, column, row[position].clone())?;
            }
        }
        Ok(())
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let names = self.columns().map(|(_, column)| &column.name);
        names
            .map(|name| format!("column \"{name}\" is restored as text, because it names objects of another cluster"))
            .collect()
    }
}

/// Removes indexes and their hidden columns from a table that is restored by itself.
pub(super) fn remove_indexes(table: &mut Table, names: &[String]) {
    for name in names {
        table.take_index(name);
        table.partition_members.retain(|member| member.name != *name);
    }
    // The plan drops all global indexes, but it would not find that of a removed index.
    table.global_indexes.clear();
}

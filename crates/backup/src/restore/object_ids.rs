//! Turns the `regclass` and similar columns of a table into text, for a restore into another cluster.
//!
//! Invariant: no object ID of one cluster is stored in another. Names are kept, because their objects may not exist yet.

use atoll_model::{Column, Error, Fragmentation, Index, Result, Row, Table, Value};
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

    /// Returns the definition to restore.
    pub(super) fn definition(&self) -> Result<Table> {
        let mut table = Table::clone(&self.table);
        let has_bounds = matches!(table.fragmentation, Fragmentation::List(_) | Fragmentation::Range(_));
        for (position, column) in self.columns() {
            let is_computed_from = |index: &Index| {
                let is_encoded = index.declared().keys.iter().any(|key| key.column() == Some(&column.id))
                    && !index.columns.contains(&column.id);
                is_encoded || index.expressions().any(|text| text.contains(column.name.as_str()))
            };
            if table.indexes.iter().any(is_computed_from)
                || (has_bounds && table.fragmentation_positions().contains(&position))
            {
                return Err(Error::unsupported(format!(
                    "cannot restore \"{}\" by itself into another cluster",
                    table.name
                ))
                .detail(format!("An index or partition depends on the object IDs in column \"{}\".", column.name))
                .hint("Restore the whole backup into a new cluster, and copy the table from there."));
            }
            let missing = (self.namer)(&self.table, column, column.missing.clone())?;
            table.columns[position] = Column { ty: column.type_of_names(), declared: None, missing, ..column.clone() };
        }
        Ok(table)
    }

    pub(super) fn convert(&self, rows: &mut [Row]) -> Result<()> {
        for row in rows {
            for (position, column) in self.columns() {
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

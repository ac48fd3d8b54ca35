//! Selects the changes of a write that can concern the rows which reference its table.

use crate::transaction::placement::PlacedChange;
use atoll_model::{Catalog, ColumnId, Dependents, Fragmentation, Row, Table, Value};
use atoll_ports::cluster::ParentChange;
use atoll_ports::site::RowChange;

/// Returns the changes that delete or move a row, or that change its key or a referenced value. Their rows have only
/// those values, because a statement may have to keep millions of them.
pub(super) fn parent_changes(
    table: &Table,
    children: &Dependents,
    catalog: &Catalog,
    placed: &[PlacedChange],
) -> Vec<ParentChange> {
    let mut changes = vec![];
    if placed.iter().all(|own| own.from.is_none()) {
        return changes;
    }
    let positions = referenced_positions(table, children, catalog);
    let reduce = |row: &Row| {
        let mut reduced = vec![Value::Null; row.len()];
        positions.iter().for_each(|position| reduced[*position] = row[*position].clone());
        reduced
    };
    for PlacedChange { change, from, to } in placed {
        let (old, new) = match change {
            RowChange::Insert(_) => continue,
            RowChange::Update { old, new } => (old, Some(new)),
            RowChange::Delete(old) => (old, None),
        };
        let keeps_values = |new: &Row| positions.iter().all(|position| old[*position].is_same_as(&new[*position]));
        let is_irrelevant = from == to && new.is_some_and(keeps_values);
        if let Some(from) = from.filter(|_| !is_irrelevant) {
            changes.push(ParentChange { old: reduce(old), new: new.map(reduce), from, to: *to });
        }
    }
    changes
}

fn referenced_positions(table: &Table, children: &Dependents, catalog: &Catalog) -> Vec<usize> {
    let mut columns: Vec<ColumnId> = table.key.clone();
    for (child, key_index) in &children.references {
        if let Some(key) = catalog.tables().get(child).and_then(|child| child.foreign_keys.get(*key_index)) {
            columns.extend(key.parent_columns.iter().chain(key.compared_parent_columns()));
        }
    }
    for child in children.derived.iter().filter_map(|child| catalog.tables().get(child)) {
        if let Fragmentation::Derived { parent_column, .. } = child.fragmentation {
            columns.push(parent_column);
        }
    }
    let mut positions: Vec<usize> = columns.into_iter().filter_map(|column| table.position(column)).collect();
    positions.sort_unstable();
    positions.dedup();
    positions
}

//! Divides the changes of a write by fragment.

use crate::transaction::placement::PlacedChange;
use atoll_model::{ColumnId, Error, Result, Row, Table};
use atoll_ports::site::RowChange;

/// The changes for each fragment of a table.
pub(super) type Batches = Vec<Vec<RowChange>>;

/// Returns the deletions and the other changes. A row that moves has one of each.
pub(super) fn by_fragment(table: &Table, placed: Vec<PlacedChange>) -> Result<(Batches, Batches)> {
    let mut removed: Batches = vec![vec![]; table.fragments.len()];
    let mut added: Batches = vec![vec![]; table.fragments.len()];
    for PlacedChange { change, from, to } in placed {
        match (change, from, to) {
            (RowChange::Update { old, new }, Some(from), Some(to)) if from != to => {
                removed[from].push(RowChange::Delete(old));
                added[to].push(RowChange::Insert(new));
            }
            (change @ RowChange::Delete(_), Some(fragment_index), _) => removed[fragment_index].push(change),
            (change, _, Some(fragment_index)) => added[fragment_index].push(change),
            _ => return Err(Error::internal("row change has no fragment")),
        }
    }
    Ok((removed, added))
}

/// Returns the non-empty batches with their fragment positions.
pub(super) fn non_empty_batches(batches: Batches) -> impl Iterator<Item = (usize, Vec<RowChange>)> {
    batches.into_iter().enumerate().filter(|(_, changes)| !changes.is_empty())
}

/// Returns true if a change adds a key or a unique value. The other changes only need the locks of their old rows.
pub(super) fn takes_new_locks(table: &Table, placed: &[PlacedChange]) -> bool {
    let keeps = |old: &Row, new: &Row, columns: &[ColumnId]| {
        columns.iter().filter_map(|column| table.position(*column)).all(|position| old[position] == new[position])
    };
    placed.iter().any(|own| match &own.change {
        RowChange::Insert(_) => true,
        RowChange::Update { old, new } => {
            let mut unique = table.indexes.iter().filter(|index| index.unique);
            own.from != own.to || !keeps(old, new, &table.key) || unique.any(|index| !keeps(old, new, &index.columns))
        }
        RowChange::Delete(_) => false,
    })
}

/// Returns the positions of the fragments that changes write to.
pub(super) fn written_positions(placed: &[PlacedChange]) -> impl Iterator<Item = usize> {
    placed.iter().flat_map(|own| own.from.into_iter().chain(own.to))
}

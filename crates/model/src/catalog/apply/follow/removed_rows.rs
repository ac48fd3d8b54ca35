//! The rows that a transaction of the primary has removed without logging each of them.
//!
//! Invariant: a stored row of a logged table either is among them, or outlasts a [`Follow`](crate::Follow) of its table.

use crate::{Catalog, ColumnId, FragmentId, PartitionBounds, RelationId, Table, Value};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The rows that a standby must lose when it follows a catalog.
#[derive(Clone, Debug, Default)]
pub struct RemovedRows {
    /// The tables that lose all rows.
    pub tables: BTreeSet<RelationId>,
    /// The tables that lose the rows within some bounds.
    pub partitions: Vec<(RelationId, PartitionBounds)>,
}

/// How many rows of a fragment are removed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Extent {
    Nothing,
    Unknown,
    Everything,
}

impl RemovedRows {
    fn bounds_in(&self, table: RelationId) -> impl Iterator<Item = &PartitionBounds> {
        self.partitions.iter().filter(move |(own, _)| *own == table).map(|(_, bounds)| bounds)
    }

    /// Returns the extent for each fragment of a table.
    fn extents(&self, table: &Table) -> Vec<Extent> {
        let count = table.fragments.len();
        if self.tables.contains(&table.id) || self.bounds_in(table.id).any(|own| *own == PartitionBounds::default()) {
            return vec![Extent::Everything; count];
        }
        let mut extents = vec![Extent::Nothing; count];
        for bounds in self.bounds_in(table.id) {
            // There is no such partition if the same transaction has created it, or changed its siblings.
            let partition = (0..count).find(|position| table.partition_bounds(Some(*position)) == *bounds);
            let extent = if partition.is_some() { Extent::Everything } else { Extent::Unknown };
            for position in table.positions_within(partition) {
                extents[position] = extents[position].max(extent);
            }
        }
        extents
    }

    /// Returns the fragments that may have one of the rows.
    pub(super) fn affected_fragments(&self, own: &Catalog) -> BTreeSet<FragmentId> {
        let tables: BTreeSet<_> = self.tables.iter().chain(self.partitions.iter().map(|(table, _)| table)).collect();
        let mut affected = BTreeSet::new();
        for table in tables.into_iter().filter_map(|id| own.tables.get(id)) {
            let fragments = table.fragments.iter().zip(self.extents(table));
            affected.extend(fragments.filter(|(_, extent)| *extent != Extent::Nothing).map(|(own, _)| own.id));
        }
        affected
    }

    /// Returns true if a stored row of `table` is removed.
    pub fn contains(&self, table: &Table, row: &[Value]) -> bool {
        let is_within = |bounds: &PartitionBounds| {
            let missing = |id: ColumnId| bounds.columns().find(|(own, _)| *own == id).map(|(_, value)| value);
            bounds.contains(|id| table.position(id).map(|at| &row[at]).or_else(|| missing(id)).unwrap_or(&Value::Null))
        };
        self.tables.contains(&table.id) || self.bounds_in(table.id).any(is_within)
    }

    /// Returns the fragments of `own` that `next` lacks, although their table may keep some of their rows. Each table
    /// comes with their positions, and after the table with which it is co-located in `next`.
    pub fn displaced(&self, own: &Catalog, next: &Catalog) -> Vec<(Arc<Table>, Vec<usize>)> {
        let mut displaced = vec![];
        for (id, old, new) in next.tables.changes_since(&own.tables) {
            let Some((old, new)) = old.zip(new) else { continue };
            if !own.logging().is_logged(old) || !next.logging().is_logged(new) {
                continue;
            }
            let kept: BTreeSet<FragmentId> = new.fragments.iter().map(|fragment| fragment.id).collect();
            let extents = self.extents(old);
            let is_displaced =
                |at: &usize| extents[*at] != Extent::Everything && !kept.contains(&old.fragments[*at].id);
            let positions: Vec<usize> = (0..old.fragments.len()).filter(is_displaced).collect();
            if !positions.is_empty() {
                let rank = next.placement().co_located(*id).iter().position(|other| other == id);
                displaced.push((rank, old.clone(), positions));
            }
        }
        displaced.sort_by_key(|(rank, ..)| *rank);
        displaced.into_iter().map(|(_, table, positions)| (table, positions)).collect()
    }
}

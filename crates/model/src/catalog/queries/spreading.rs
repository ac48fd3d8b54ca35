//! Decides which partitions can spread to [shards](crate::fragmentation::NestedRole), and which co-located tables can
//! follow a repartition while they are written.
//!
//! A row that is stored with its parent row normally gets its target from that row, which its writer has not locked.
//! The lookup is needless if the targets only divide a region or a partition by the hash of a value that both rows have.

use super::placement::Placement;
use crate::{ColumnId, Fragmentation, Table};
use std::sync::Arc;

/// The number of fragments from which no further partition spreads, so that most of the limit remains for partitions.
const MAX_FRAGMENTS_TO_SPREAD: usize = 2048;

impl<'a> Placement<'a> {
    /// Returns the positions of the partitions in regions that have yet to spread, and can do so while they are written.
    pub fn unspread_partitions(self, table: &Table) -> Vec<usize> {
        let may_spread = self.catalog.sites.regional_groups().next().is_some()
            && self.has_declared_fragments(table)
            && table.fragments.len() < MAX_FRAGMENTS_TO_SPREAD
            && self.check_may_have_shards(table).is_ok();
        if !may_spread {
            return vec![];
        }
        let is_unspread = |position: &usize| {
            let fragment = &table.fragments[*position];
            self.region_of(fragment).is_some() && fragment.bounds.is_leaf_partition() && {
                let key = self.key_within_partition(table, *position);
                !key.is_empty() && self.can_hash_online(table, &key)
            }
        };
        (0..table.fragments.len()).filter(is_unspread).collect()
    }

    /// Returns the columns by whose hash a partition spreads: the table's key, if possible without the partition keys.
    pub fn key_within_partition(self, table: &Table, position: usize) -> Vec<ColumnId> {
        let above = table.fragments.ancestors(position).map(|own| table.partition_key(table.fragments.parent(own)));
        let above: Vec<&Fragmentation> = above.collect();
        let partitioning: Vec<ColumnId> = above.iter().flat_map(|key| key.columns()).copied().collect();
        let rest = self.hashable_key(table, &partitioning);
        // The rows of a hash partition would all get the same few shards.
        if rest.is_empty() && !above.iter().any(|key| matches!(key, Fragmentation::Hash(_))) {
            return self.hashable_key(table, &[]);
        }
        rest
    }

    /// Returns the columns of a table's key, apart from `excluded`, in which equal values have equal hashes.
    pub(super) fn hashable_key(self, table: &Table, excluded: &[ColumnId]) -> Vec<ColumnId> {
        let is_hashable = |position: &usize| {
            let column = &table.columns[*position];
            !excluded.contains(&column.id)
                && column.has_stored_equality()
                && self.catalog.collations.is_deterministic(column.collation.as_ref())
        };
        table.key_positions().into_iter().filter(is_hashable).map(|position| table.columns[position].id).collect()
    }

    /// Returns true if a split of one of the fragments lets the writers of all co-located tables continue.
    pub fn can_split_online(self, root: &Table, position: usize) -> bool {
        match root.hash_key_of(position) {
            Some(key) => self.can_hash_online(root, key),
            None => !self.co_located_tables(root.id).iter().any(|table| self.fills_targets_under_lock(table)),
        }
    }

    /// Returns true if all co-located tables can be written while a region or a partition is divided by a hash of `key`.
    pub(super) fn can_hash_online(self, root: &Table, key: &[ColumnId]) -> bool {
        let follows = |table: &Arc<Table>| self.column_of_root(table).is_some_and(|column| *key == [column]);
        root.leaderless().is_none() && self.co_located_tables(root.id).iter().skip(1).all(follows)
    }

    /// Returns true if writers cannot keep a table's targets up to date. The switching transaction then fills the
    /// targets while writes are blocked.
    pub fn fills_targets_under_lock(self, table: &Table) -> bool {
        // The replicas of a leaderless table receive rows from each other rather than from writers.
        table.leaderless().is_some() || (table.has_targets_of_parent() && self.hashing_root(table).is_none())
    }

    /// Returns the root of a derived table, if [`Table::target_by_hash`] finds the targets of its rows there.
    pub fn hashing_root(self, table: &Table) -> Option<&'a Arc<Table>> {
        let root = self.catalog.tables.root_of(self.catalog.tables.get(&table.id)?);
        (*root.target_hash_key()? == [self.column_of_root(table)?]).then_some(root)
    }

    /// Returns the column of the root whose value each row of a derived table has in its co-location column.
    fn column_of_root(self, table: &Table) -> Option<ColumnId> {
        let Fragmentation::Derived { parent, parent_column, .. } = table.fragmentation else { return None };
        let parent = self.catalog.tables.get(&parent)?;
        match parent.fragmentation {
            Fragmentation::Derived { column, .. } if column == parent_column => self.column_of_root(parent),
            Fragmentation::Derived { .. } => None,
            _ => Some(parent_column),
        }
    }
}

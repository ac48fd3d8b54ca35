//! Subpartitions: fragments that are partitioned again.
//!
//! Invariants:
//! - A table has [`Fragmentation::Nested`] exactly while one of its fragments is partitioned. All its fragments then
//!   have [`FragmentBounds::Nested`].
//! - The fragments are listed in preorder, so the descendants of each one directly follow it.
//! - A partitioned fragment stores no rows.

use crate::fragmentation::{NestedBounds, NestedRole};
use crate::{ColumnId, Fragment, FragmentBounds, Fragmentation, Table};
use std::collections::BTreeSet;

impl Table {
    /// Returns true if one of the fragments is partitioned.
    pub fn has_subpartitions(&self) -> bool {
        matches!(self.fragmentation, Fragmentation::Nested { .. })
    }

    /// Returns the key by which a fragment, or else the table, is directly partitioned.
    pub fn partition_key(&self, fragment: Option<usize>) -> &Fragmentation {
        match fragment {
            Some(position) => self.fragments[position].bounds.partition_key().unwrap_or(&Fragmentation::None),
            None => self.fragmentation.root(),
        }
    }

    /// Like [`Table::partition_key`], but not for a key that only selects a [shard](NestedRole).
    pub fn declared_key(&self, fragment: Option<usize>) -> &Fragmentation {
        match fragment {
            Some(position) => self.fragments[position].bounds.declared_key().unwrap_or(&Fragmentation::None),
            None => self.fragmentation.root(),
        }
    }

    /// Returns the positions of the fragments that have the rows of a partition, or else of the table.
    pub fn positions_within(&self, partition: Option<usize>) -> Vec<usize> {
        partition.map_or_else(|| (0..self.fragments.len()).collect(), |position| self.fragments.with_buckets(position))
    }

    /// Returns true if one of the partitions has [shards](NestedRole).
    pub fn has_shards(&self) -> bool {
        self.has_subpartitions() && self.fragments.iter().any(|fragment| fragment.bounds.is_shard())
    }

    /// Returns the definition with one fragment for each partition, for a command that replaces all fragments.
    pub fn without_shards(&self) -> Table {
        let mut table = self.clone();
        for position in (0..self.fragments.len()).rev() {
            table.remove_shards(position);
        }
        table
    }

    /// Returns names for new shards. No partition can get a name with their prefix.
    pub(crate) fn unused_shard_names(&self) -> impl Iterator<Item = String> + use<> {
        let taken: BTreeSet<String> = self.fragments.iter().map(|fragment| fragment.name.clone()).collect();
        (0..u32::MAX).map(|number| format!("atoll.shard_{number}")).filter(move |name| !taken.contains(name))
    }

    /// Returns the keys of the table and of its partitioned fragments.
    pub fn partition_keys(&self) -> impl Iterator<Item = &Fragmentation> {
        let nested = self.fragments.iter().filter_map(|fragment| fragment.bounds.partition_key());
        std::iter::once(self.fragmentation.root()).chain(nested)
    }

    /// Describes a fragment, or else the table, as a table that has only its direct partitions.
    pub fn level(&self, fragment: Option<usize>) -> Table {
        let flat = |position: usize| {
            let child = &self.fragments[position];
            Fragment { bounds: child.bounds.own().clone(), ..child.clone() }
        };
        Table {
            name: fragment.map_or_else(|| self.name.clone(), |at| self.name.sibling(&self.fragments[at].name)),
            fragmentation: self.declared_key(fragment).clone(),
            fragments: self.fragments.children(fragment).map(flat).collect(),
            ..self.clone()
        }
    }

    /// Adds a partition of the fragment `parent`, or else of the table. With a `key`, it is partitioned itself.
    pub(crate) fn insert_partition(&mut self, parent: Option<usize>, fragment: Fragment, key: Option<Fragmentation>) {
        let position = self.fragments.descendants(parent).end;
        let depth = parent.map_or(0, |parent| self.fragments[parent].bounds.depth() + 1);
        let bounds = nested(depth, fragment.bounds.clone(), key, NestedRole::Declared);
        self.fragments.insert(position, Fragment { bounds, ..fragment });
        self.normalize_nesting();
    }

    /// Makes hash fragments the shards of a partition that has no rows.
    pub(crate) fn insert_shards(&mut self, position: usize, key: Vec<ColumnId>, shards: Vec<Fragment>) {
        let partition = &mut self.fragments[position];
        let depth = partition.bounds.depth();
        partition.bounds = partition.bounds.with_shard_key(key);
        let shards = shards.into_iter().zip(self.unused_shard_names()).map(|(shard, name)| Fragment {
            name,
            bounds: shard.bounds.as_shard(depth + 1),
            ..shard
        });
        self.fragments.splice(position + 1..position + 1, shards);
        self.normalize_nesting();
    }

    /// Removes and returns the shards of a fragment, if it has any.
    pub(crate) fn remove_shards(&mut self, position: usize) -> Vec<Fragment> {
        let bounds = &self.fragments[position].bounds;
        if bounds.nested().is_none_or(|own| own.role != NestedRole::Sharded) {
            return vec![];
        }
        let bounds = nested(bounds.depth(), bounds.own().clone(), None, NestedRole::Declared);
        let below = self.fragments.descendants(Some(position));
        let shards: Vec<Fragment> = self.fragments.drain(below).collect();
        self.fragments[position].bounds = bounds;
        self.normalize_nesting();
        shards
    }

    /// Removes and returns a fragment and its descendants.
    pub(crate) fn remove_partition(&mut self, position: usize) -> Vec<Fragment> {
        let subtree = self.fragments.subtree(position);
        let removed: Vec<Fragment> = self.fragments.drain(subtree).collect();
        self.column_orders.retain(|order| removed.iter().all(|fragment| fragment.name != order.fragment));
        self.normalize_nesting();
        let key = self.fragmentation.columns();
        self.columns.retain(|column| column.key_expression().is_none() || key.contains(&column.id));
        removed
    }

    /// Restores the first invariant of this module.
    pub(crate) fn normalize_nesting(&mut self) {
        let root = self.fragmentation.root().clone();
        let is_nested = self.partition_keys().count() > 1;
        let columns: BTreeSet<ColumnId> = self.partition_keys().flat_map(Fragmentation::columns).copied().collect();
        for fragment in self.fragments.iter_mut().filter(|own| own.bounds.nested().is_some() != is_nested) {
            let bounds = fragment.bounds.own().clone();
            fragment.bounds = if is_nested { nested(0, bounds, None, NestedRole::Declared) } else { bounds };
        }
        self.fragmentation = if is_nested {
            Fragmentation::Nested { columns: columns.into_iter().collect(), root: Box::new(root) }
        } else {
            root
        };
    }
}

impl FragmentBounds {
    /// Returns the bounds that a partition has once `key` selects among its shards.
    pub(crate) fn with_shard_key(&self, key: Vec<ColumnId>) -> FragmentBounds {
        nested(self.depth(), self.own().clone(), Some(Fragmentation::Hash(key)), NestedRole::Sharded)
    }

    /// Returns the bounds that a hash fragment has as a shard with `depth` fragments above it.
    pub(crate) fn as_shard(&self, depth: usize) -> FragmentBounds {
        nested(depth, self.clone(), None, NestedRole::Shard)
    }
}

fn nested(depth: usize, bounds: FragmentBounds, key: Option<Fragmentation>, role: NestedRole) -> FragmentBounds {
    FragmentBounds::Nested(Box::new(NestedBounds { depth, bounds, key, role }))
}

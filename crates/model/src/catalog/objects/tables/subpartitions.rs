//! Subpartitions: fragments that are partitioned again.
//!
//! Invariants:
//! - A table has [`Fragmentation::Nested`] exactly while one of its fragments is partitioned. All its fragments then
//!   have [`FragmentBounds::Nested`].
//! - The fragments are listed in preorder, so the descendants of each one directly follow it.
//! - A partitioned fragment stores no rows.

use crate::fragmentation::NestedBounds;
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
            fragmentation: self.partition_key(fragment).clone(),
            fragments: self.fragments.children(fragment).map(flat).collect(),
            ..self.clone()
        }
    }

    /// Adds a partition of the fragment `parent`, or else of the table. With a `key`, it is partitioned itself.
    pub(crate) fn insert_partition(&mut self, parent: Option<usize>, fragment: Fragment, key: Option<Fragmentation>) {
        let position = self.fragments.descendants(parent).end;
        let depth = parent.map_or(0, |parent| self.fragments[parent].bounds.depth() + 1);
        let bounds = FragmentBounds::Nested(Box::new(NestedBounds { depth, bounds: fragment.bounds.clone(), key }));
        self.fragments.insert(position, Fragment { bounds, ..fragment });
        self.normalize_nesting();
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
    fn normalize_nesting(&mut self) {
        let root = self.fragmentation.root().clone();
        let is_nested = self.partition_keys().count() > 1;
        let columns: BTreeSet<ColumnId> = self.partition_keys().flat_map(Fragmentation::columns).copied().collect();
        for fragment in self.fragments.iter_mut().filter(|own| own.bounds.nested().is_some() != is_nested) {
            let bounds = fragment.bounds.own().clone();
            fragment.bounds = if is_nested {
                FragmentBounds::Nested(Box::new(NestedBounds { depth: 0, bounds, key: None }))
            } else {
                bounds
            };
        }
        self.fragmentation = if is_nested {
            Fragmentation::Nested { columns: columns.into_iter().collect(), root: Box::new(root) }
        } else {
            root
        };
    }
}

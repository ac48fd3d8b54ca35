//! A catalog with precomputed lookups that the write path needs for every row.

use atoll_model::{Catalog, Fragmentation, RelationId, Table};
use std::collections::{HashMap, HashSet};
use std::ops::Deref;
use std::sync::Arc;

/// A catalog with indexes of the relationships between its tables.
pub(crate) struct Definitions {
    pub(crate) catalog: Arc<Catalog>,
    /// For each parent table, the tables to check when one of its rows is deleted or updated.
    children: HashMap<RelationId, Children>,
    /// Foreign keys whose referencing rows are co-located with the referenced rows, as a table and a position in its
    /// `foreign_keys`.
    together: HashSet<(RelationId, usize)>,
}

/// The tables that depend on the rows of a parent table.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Children {
    /// Referencing foreign keys, as a table and a position in its `foreign_keys`.
    pub(crate) references: Vec<(RelationId, usize)>,
    /// Tables whose rows are stored with the parent's rows and move with them.
    pub(crate) followers: Vec<RelationId>,
}

impl Children {
    /// Returns the dependent tables, possibly with duplicates.
    pub(crate) fn tables(&self) -> impl Iterator<Item = RelationId> {
        self.references.iter().map(|(child, _)| *child).chain(self.followers.iter().copied())
    }
}

impl Definitions {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Arc<Self> {
        let mut children: HashMap<RelationId, Children> = HashMap::new();
        let mut together = HashSet::new();
        for table in catalog.tables.values() {
            for (at, key) in table.foreign_keys.iter().enumerate() {
                children.entry(key.parent).or_default().references.push((table.id, at));
                if catalog.tables.get(&key.parent).is_some_and(|parent| catalog.lie_together(table, parent, key)) {
                    together.insert((table.id, at));
                }
            }
            if let Fragmentation::Derived { parent, direct: false, .. } = &table.fragmentation {
                children.entry(*parent).or_default().followers.push(table.id);
            }
        }
        Arc::new(Definitions { catalog, children, together })
    }

    /// Indexes a newer catalog received from another node. Unchanged tables keep their `Arc` from `before`, because
    /// callers detect changes by pointer comparison.
    pub(crate) fn following(before: &Definitions, mut catalog: Catalog) -> Arc<Self> {
        for (id, table) in &mut catalog.tables {
            if let Some(known) = before.tables.get(id).filter(|known| *known == table) {
                *table = known.clone();
            }
        }
        Definitions::new(Arc::new(catalog))
    }

    /// Returns true if the foreign key at the given position references only rows in the corresponding fragment of the
    /// parent.
    pub(crate) fn lie_together(&self, child: &Table, foreign_key: usize) -> bool {
        self.together.contains(&(child.id, foreign_key))
    }

    pub(crate) fn children(&self, parent: &Table) -> Option<&Children> {
        self.children.get(&parent.id)
    }
}

impl Deref for Definitions {
    type Target = Catalog;

    fn deref(&self) -> &Catalog {
        &self.catalog
    }
}

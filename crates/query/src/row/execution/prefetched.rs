//! The results of the lookups that ON CONFLICT has made ahead of its rows.
//!
//! Invariant: each entry has the locks that its use needs, so only a write of this transaction can outdate it. The
//! statement's own writes replace the whole cache, and a nested write empties it.

use atoll_model::{IndexId, RelationId, Value, hash_values};
use atoll_ports::cluster::{FoundRow, UniqueLookup};
use std::collections::HashMap;

/// The number of entries at which the cache is emptied.
const MAX_ENTRIES: usize = 4096;

/// A table, a unique index and a hash of the values.
type Slot = (RelationId, Option<IndexId>, u64);

#[derive(Default)]
pub(crate) struct Prefetched {
    entries: HashMap<Slot, (Vec<Value>, FoundRow)>,
    /// The number of nested writes before the lookups.
    nested_writes: u64,
}

impl Prefetched {
    /// Empties the cache if a nested statement has written.
    pub(crate) fn revalidate(&mut self, nested_writes: u64) {
        if std::mem::replace(&mut self.nested_writes, nested_writes) != nested_writes {
            self.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }

    pub(crate) fn get(&self, table: RelationId, index: Option<IndexId>, values: &[Value]) -> Option<&FoundRow> {
        if self.entries.is_empty() {
            return None;
        }
        self.entries.get(&slot(table, index, values)).filter(|(own, _)| own == values).map(|(_, found)| found)
    }

    pub(crate) fn insert(&mut self, table: RelationId, (index, values): UniqueLookup, found: FoundRow) {
        if self.entries.len() >= MAX_ENTRIES {
            self.clear();
        }
        self.entries.insert(slot(table, index, &values), (values, found));
    }
}

fn slot(table: RelationId, index: Option<IndexId>, values: &[Value]) -> Slot {
    (table, index, hash_values(&values.iter().collect::<Vec<_>>()))
}

//! Transactional restarts of sequences.
//!
//! A sequence's counter is stored under its ID, outside of any transaction. A restart therefore moves the sequence to a
//! new ID: a commit makes the new counter current, and a rollback leaves the old one untouched.
//!
//! Invariant: after a restart, nothing in the catalog refers to the old ID.

use super::names::no_relation;
use crate::catalog::{Catalog, Generated, NamedObject, Sequence};
use crate::{PersistentMap, RelationId, RelationName, Result, Tag};
use std::sync::Arc;

impl Catalog {
    /// ALTER SEQUENCE … RESTART
    pub(super) fn restart_sequence(&mut self, name: &RelationName) -> Result<()> {
        let sequence = self.sequence(name).cloned().ok_or_else(|| no_relation(name))?;
        self.renumber_sequence(&sequence)
    }

    /// TRUNCATE … RESTART IDENTITY
    pub(super) fn restart_owned_sequences(&mut self, table: RelationId) -> Result<()> {
        let owned: Vec<Arc<Sequence>> = self.owned_sequences(table).cloned().collect();
        owned.iter().try_for_each(|sequence| self.renumber_sequence(sequence))
    }

    fn renumber_sequence(&mut self, sequence: &Sequence) -> Result<()> {
        let (old, new) = (sequence.id, RelationId(self.fresh_id()?));
        self.sequences.remove(&old);
        self.sequences.insert(new, Arc::new(Sequence { id: new, ..sequence.clone() }));
        self.names.insert(sequence.name.clone(), NamedObject::Sequence(new));
        move_entry(&mut self.access.owners, old, new);
        move_entry(&mut self.access.lists, old, new);
        move_entry(&mut self.comments, old, new);

        // Copy only the objects that refer to the sequence. A copied table counts as changed, so it stays locked until
        // the commit.
        for user in self.tagged(Tag::UsesSequence(old)) {
            let Some(table) = self.tables.get_mut(&user) else { continue };
            for column in &mut Arc::make_mut(table).columns {
                if let Some(Generated::ByDefault(id) | Generated::Always(id)) = &mut column.generated
                    && *id == old
                {
                    *id = new;
                }
            }
        }
        for reader in self.tagged(Tag::Reads(old)) {
            if let Some(view) = self.views.get_mut(&reader) {
                replace_id(&mut Arc::make_mut(view).depends_on, old, new);
            }
            if let Some(view) = self.materialized.get_mut(&reader) {
                replace_id(&mut Arc::make_mut(view).depends_on, old, new);
            }
            if let Some(endpoint) = self.endpoints.get_mut(&reader) {
                replace_id(&mut Arc::make_mut(endpoint).depends_on, old, new);
            }
            if let Some(consumer) = self.consumers.get_mut(&reader) {
                replace_id(&mut Arc::make_mut(consumer).depends_on, old, new);
            }
        }
        Ok(())
    }
}

fn move_entry<T: Clone>(map: &mut PersistentMap<RelationId, T>, old: RelationId, new: RelationId) {
    if let Some(value) = map.remove(&old) {
        map.insert(new, value);
    }
}

fn replace_id(ids: &mut [RelationId], old: RelationId, new: RelationId) {
    for id in ids.iter_mut().filter(|id| **id == old) {
        *id = new;
    }
}

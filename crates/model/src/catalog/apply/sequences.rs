//! Creates sequences, and restarts them transactionally.
//!
//! A sequence's counter is stored under its ID, outside of any transaction. A restart therefore moves the sequence to a
//! new ID: a commit makes the new counter current, and a rollback leaves the old one untouched.
//!
//! Invariant: after a restart, nothing in the catalog refers to the old ID.

use super::errors::invalid;
use crate::catalog::objects::names::no_relation;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, ColumnId, Generated, NamedObject, NewSequence, PersistentMap, RelationId, RelationName, Result, Sequence,
    Tag,
};
use std::sync::Arc;

/// ALTER SEQUENCE … RESTART
pub(super) fn restart_sequence(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    let sequence = catalog.sequence(name).cloned().ok_or_else(|| no_relation(name))?;
    renumber_sequence(catalog, &sequence)
}

/// TRUNCATE … RESTART IDENTITY
pub(super) fn restart_owned_sequences(catalog: &mut Catalog, table: RelationId) -> Result<()> {
    let owned: Vec<Arc<Sequence>> = catalog.tags().owned_sequences(table).cloned().collect();
    owned.iter().try_for_each(|sequence| renumber_sequence(catalog, sequence))
}

fn renumber_sequence(catalog: &mut Catalog, sequence: &Sequence) -> Result<()> {
    let old = sequence.id;
    let new = RelationId(catalog.fresh_id()?);
    catalog.sequences.remove(&old);
    catalog.sequences.insert(new, Arc::new(Sequence { id: new, ..sequence.clone() }));
    catalog.names.insert(sequence.name.clone(), NamedObject::Sequence(new));
    move_entry(&mut catalog.access.owners, old, new);
    move_entry(&mut catalog.access.lists, old, new);
    move_entry(&mut catalog.comments, old, new);
    move_entry(&mut catalog.extension_members, old, new);

    // Copy only the objects that refer to the sequence. A copied table counts as changed, so it stays locked until
    // the commit.
    for user in catalog.tags().ids(Tag::UsesSequence(old)) {
        let Some(table) = catalog.tables.get_mut(&user) else { continue };
        for column in &mut Arc::make_mut(table).columns {
            if let Some(Generated::ByDefault(id) | Generated::Always(id)) = &mut column.generated
                && *id == old
            {
                *id = new;
            }
        }
    }
    for reader in catalog.tags().ids(Tag::Reads(old)) {
        if let Some(view) = catalog.views.get_mut(&reader) {
            replace_id(&mut Arc::make_mut(view).depends_on, old, new);
        }
        if let Some(view) = catalog.materialized.get_mut(&reader) {
            replace_id(&mut Arc::make_mut(view).depends_on, old, new);
        }
        if let Some(endpoint) = catalog.endpoints.get_mut(&reader) {
            replace_id(&mut Arc::make_mut(endpoint).depends_on, old, new);
        }
        if let Some(consumer) = catalog.consumers.get_mut(&reader) {
            replace_id(&mut Arc::make_mut(consumer).depends_on, old, new);
        }
    }
    Ok(())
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

pub(super) fn create_sequence(
    catalog: &mut Catalog,
    new: &NewSequence,
    owned_by: Option<(RelationId, ColumnId)>,
) -> Result<RelationId> {
    names::check(&new.name)?;
    catalog.names.check_unused(&new.name)?;
    limits::check("sequences", catalog.sequences.len(), limits::MAX_RELATIONS)?;
    if new.increment == 0 {
        return Err(invalid("INCREMENT must not be zero"));
    }
    if new.min >= new.max {
        return Err(invalid(format!("MINVALUE ({}) must be less than MAXVALUE ({})", new.min, new.max)));
    }
    if new.start < new.min {
        return Err(invalid(format!("START value ({}) cannot be less than MINVALUE ({})", new.start, new.min)));
    }
    if new.start > new.max {
        return Err(invalid(format!("START value ({}) cannot be greater than MAXVALUE ({})", new.start, new.max)));
    }
    let id = RelationId(catalog.fresh_id()?);
    let sequence = Sequence {
        id,
        name: new.name.clone(),
        start: new.start,
        increment: new.increment,
        min: new.min,
        max: new.max,
        cycle: new.cycle,
        traits: new.traits.clone(),
        owned_by,
    };
    catalog.names.insert(new.name.clone(), NamedObject::Sequence(id));
    catalog.sequences.insert(id, Arc::new(sequence));
    Ok(id)
}

pub(super) fn sequence_mut<'a>(catalog: &'a mut Catalog, name: &RelationName) -> Result<&'a mut Sequence> {
    let id = catalog.sequence(name).map(|sequence| sequence.id);
    id.and_then(|id| catalog.sequences.get_mut(&id)).map(Arc::make_mut).ok_or_else(|| no_relation(name))
}

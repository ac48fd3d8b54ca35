//! Creates, replaces and renames auxiliary objects.
//!
//! Invariant: no object outlives its database, and no statistics object outlives one of its columns.

use super::errors::unexpected_object;
use crate::catalog::objects::namespace::dropped_schema;
use crate::catalog::objects::{limits, names};
use crate::{Auxiliary, Catalog, Error, ErrorKind, ObjectId, RelationId, Result, SchemaId, StatisticsObject};
use std::sync::Arc;

/// Maximum number of auxiliary objects. Each command looks at all of them.
pub(super) const MAX_AUXILIARIES: usize = 16_384;

/// Replaces the object that has the same ID, or else adds one with a new ID.
pub(super) fn define(catalog: &mut Catalog, mut object: Auxiliary) -> Result<()> {
    names::check(&object.name)?;
    if !catalog.auxiliaries.contains_key(&object.id) {
        limits::check(
            "statistics objects, event triggers and text search objects",
            catalog.auxiliaries.len(),
            MAX_AUXILIARIES,
        )?;
        object.id = RelationId(catalog.fresh_id()?);
    }
    let noun = object.kind().noun();
    if object.schema.is_some_and(|schema| catalog.schemas.is_temporary(schema)) {
        return Err(Error::unsupported(format!("a {noun} cannot be in a temporary schema")));
    }
    let namesake = match object.qualified_name() {
        Some(name) => catalog.auxiliaries.named(object.kind(), &name),
        None => catalog.auxiliaries.event_trigger(object.database, &object.name),
    };
    if namesake.is_some_and(|other| other.id != object.id) {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("{noun} \"{}\" already exists", object.name)));
    }
    catalog.auxiliaries.insert(object.id, Arc::new(object));
    Ok(())
}

pub(super) fn rename(catalog: &mut Catalog, id: RelationId, to: &str) -> Result<()> {
    let renamed = Auxiliary { name: to.to_owned(), ..existing(catalog, id)? };
    define(catalog, renamed)
}

pub(super) fn set_schema(catalog: &mut Catalog, id: RelationId, schema: SchemaId) -> Result<()> {
    let moved = Auxiliary { schema: Some(schema), ..existing(catalog, id)? };
    define(catalog, moved)
}

fn existing(catalog: &Catalog, id: RelationId) -> Result<Auxiliary> {
    let object = catalog.auxiliaries.get(&id).ok_or_else(|| unexpected_object(&ObjectId::Auxiliary(id)))?;
    Ok(Auxiliary::clone(object))
}

/// Restores the invariant after any command.
pub(super) fn normalize(catalog: &mut Catalog) -> Result<()> {
    let has_columns = |own: &StatisticsObject| {
        let table = catalog.tables.get(&own.table);
        table.is_some_and(|table| own.columns.iter().all(|column| table.position(*column).is_some()))
    };
    let mut orphans = vec![];
    for object in catalog.auxiliaries.values() {
        if !catalog.databases.contains_key(&object.database) || !object.statistics().is_none_or(has_columns) {
            orphans.push(object.id);
        } else if object.schema.is_some_and(|schema| !catalog.schemas.contains_key(&schema)) {
            return Err(dropped_schema());
        }
    }
    for id in orphans {
        catalog.auxiliaries.remove(&id);
    }
    Ok(())
}

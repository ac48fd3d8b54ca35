//! DROP of tables, views, sequences, indexes and schemas.
//!
//! Invariant: no remaining object uses or is owned by a dropped one.

use super::catalog::{Definition, Object, SYSTEM_SCHEMA, TEMPORARY_SCHEMA};
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::session::Output;
use super::{index, names};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::{DropObjects, ObjectKind, ObjectName, Phrase, QualifiedName};
use std::collections::BTreeSet;

pub(super) fn objects(scope: &mut Scope<'_>, statement: &DropObjects) -> Result<Output> {
    use ObjectKind::{Index, Schema, Sequence, Table, View};
    reject(&[
        (!matches!(statement.kind, Table | View | Sequence | Index | Schema), "DROP of this kind of object"),
        (statement.concurrently, "CONCURRENTLY"),
    ])?;
    let mut dropped = BTreeSet::new();
    for name in &statement.names {
        let ObjectName::Plain(name) = name else { return Err(unsupported("this object name")) };
        if statement.kind == Schema {
            dropped.extend(remove_schema(scope, &name.name, statement)?);
        } else if let Some(object) = find(scope, name, statement)? {
            if let (Definition::Index { .. }, Some(table)) = (&object.definition, object.owner) {
                index::remove_key(scope, table, &object.name)?;
            }
            dropped.insert(object.oid);
        }
    }
    add_dependents(scope, &mut dropped, statement.cascade)?;
    scope.catalog.remove(&dropped);
    Ok(Output::command(format!("DROP {}", statement.kind.keywords())))
}

/// Returns the object to drop, or `None` if IF EXISTS applies.
fn find(scope: &Scope<'_>, name: &QualifiedName, statement: &DropObjects) -> Result<Option<Object>> {
    let noun = statement.kind.keywords().to_ascii_lowercase();
    let is_index = statement.kind == ObjectKind::Index;
    match names::find(scope, name) {
        Ok(Some(object)) if object.kind() != statement.kind => {
            Err(object.wrong_kind(&format!("{} {noun}", if is_index { "an" } else { "a" })))
        }
        Ok(Some(object)) if matches!(object.definition, Definition::Index { constraint: true }) => {
            let message = format!("cannot drop index {} because a constraint requires it", object.name);
            Err(Error::new(ErrorKind::DependentObjects, message))
        }
        Ok(Some(object)) => Ok(Some(object.clone())),
        Ok(None) if statement.if_exists => Ok(None),
        Ok(None) => {
            let kind = if is_index { ErrorKind::UndefinedObject } else { ErrorKind::UndefinedTable };
            Err(Error::new(kind, format!("{noun} \"{}\" does not exist", name.name)))
        }
        Err(error) if statement.if_exists && error.kind() == ErrorKind::InvalidSchema => Ok(None),
        Err(error) => Err(error),
    }
}

/// Removes a schema, and returns the objects in it.
fn remove_schema(scope: &mut Scope<'_>, name: &str, statement: &DropObjects) -> Result<Vec<u32>> {
    reject(&[(name == SYSTEM_SCHEMA || name == TEMPORARY_SCHEMA, "dropping a system schema")])?;
    if !scope.catalog.schemas.remove(name) && !statement.if_exists {
        return Err(names::missing_schema(name));
    }
    let members = scope.catalog.objects().filter(|object| object.schema.as_str() == name);
    let members: Vec<u32> = members.map(|object| object.oid).collect();
    if !members.is_empty() && !statement.cascade {
        return Err(has_dependents(&format!("schema {name}")));
    }
    Ok(members)
}

/// Extends `dropped` by the objects that are owned by or use those in it.
fn add_dependents(scope: &Scope<'_>, dropped: &mut BTreeSet<u32>, cascade: bool) -> Result<()> {
    loop {
        let remaining: Vec<&Object> = scope.catalog.objects().filter(|other| !dropped.contains(&other.oid)).collect();
        let owned = remaining.iter().find(|other| other.owner.is_some_and(|owner| dropped.contains(&owner)));
        let user = remaining.iter().find_map(|other| Some((*other, *other.uses.intersection(dropped).next()?)));
        let oid = match (owned, user) {
            (Some(owned), _) => owned.oid,
            (None, Some((_, used))) if !cascade => return Err(has_dependents(&scope.catalog.get(used)?.name)),
            (None, Some((user, _))) if user.kind() == ObjectKind::View => user.oid,
            (None, Some(_)) => return Err(unsupported("CASCADE to a column default")),
            (None, None) => return Ok(()),
        };
        dropped.insert(oid);
    }
}

fn has_dependents(object: &str) -> Error {
    Error::new(ErrorKind::DependentObjects, format!("cannot drop {object} because other objects depend on it"))
        .hint("Use DROP ... CASCADE to drop the dependent objects too.")
}

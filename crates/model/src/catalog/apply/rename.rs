//! RENAME and SET SCHEMA.
//!
//! Invariant: a table is in the same schema as its indexes, declared fragments and sequences. An object keeps its
//! comment and its dependencies on extensions.

use super::errors::{duplicate_constraint_error, unexpected_object};
use super::{auxiliaries, comments, extensions, publications};
use crate::catalog::objects::names;
use crate::{
    Catalog, ColumnId, Error, ErrorKind, NamedObject, ObjectId, ROW_ID_COLUMN, RelationId, RelationName, Result,
    Routine, SchemaId, Table, Tables,
};
use std::sync::Arc;

pub(super) fn rename_object(catalog: &mut Catalog, object: &ObjectId, to: &str) -> Result<()> {
    names::check(to)?;
    match object {
        ObjectId::Column(id, column) => rename_column(catalog, *id, *column, to),
        ObjectId::Fragment(id, from) => rename_fragment(catalog, *id, from, to),
        ObjectId::Index(id, from) => rename_index(catalog, *id, from, to),
        ObjectId::Constraint(id, from) => rename_constraint(catalog, *id, from, to),
        ObjectId::Auxiliary(id) => auxiliaries::rename(catalog, *id, to),
        ObjectId::Publication(id) => publications::rename(catalog, *id, to),
        ObjectId::Trigger(id, from) => {
            let trigger = catalog.triggers.get_or_default(*id).iter_mut().find(|own| own.name == *from);
            if let Some(partition) = trigger.and_then(|own| Arc::make_mut(own).partition.as_mut()) {
                partition.name = to.into();
                return Ok(());
            }
            claim_part_name(
                catalog,
                object,
                &ObjectId::Trigger(*id, to.into()),
                &format!("trigger \"{to}\" for relation"),
            )?;
            let triggers = catalog.triggers.get_or_default(*id);
            triggers.iter_mut().filter(|t| t.name == *from).for_each(|t| Arc::make_mut(t).name = to.into());
            triggers.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(())
        }
        ObjectId::Policy(id, from) => {
            claim_part_name(catalog, object, &ObjectId::Policy(*id, to.into()), &format!("policy \"{to}\" for table"))?;
            let policies = catalog.row_security.get_mut(id).into_iter().flat_map(|security| &mut security.policies);
            policies.filter(|p| p.name == *from).for_each(|p| Arc::make_mut(p).name = to.into());
            Ok(())
        }
        _ => {
            let name = name_mut(catalog, object)?.sibling(to);
            set_name(catalog, object, name)
        }
    }
}

pub(super) fn move_object(catalog: &mut Catalog, object: &ObjectId, schema: SchemaId) -> Result<()> {
    if let ObjectId::Auxiliary(id) = object {
        return auxiliaries::set_schema(catalog, *id, schema);
    }
    let name = name_mut(catalog, object)?.clone();
    if name.schema() == schema {
        return Ok(());
    }
    set_name(catalog, object, RelationName::new(schema, &name))?;
    let ObjectId::Relation(id) = *object else { return Ok(()) };
    let parts =
        catalog.names.iter().filter(|(_, part)| [NamedObject::Index(id), NamedObject::Fragment(id)].contains(part));
    for part in parts.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        move_name(catalog, &part, RelationName::new(schema, &part))?;
    }
    let owned: Vec<_> = catalog.tags().owned_sequences(id).map(|sequence| ObjectId::Relation(sequence.id)).collect();
    owned.iter().try_for_each(|sequence| move_object(catalog, sequence, schema))
}

/// Returns the name of a relation, routine, collation or extension.
fn name_mut<'a>(catalog: &'a mut Catalog, object: &ObjectId) -> Result<&'a mut RelationName> {
    let Catalog { tables, views, sequences, routines, collations, extensions, .. } = catalog;
    let name = match object {
        ObjectId::Relation(id) => (tables.get_mut(id).map(|table| &mut Arc::make_mut(table).name))
            .or(views.get_mut(id).map(|view| &mut Arc::make_mut(view).name))
            .or(sequences.get_mut(id).map(|sequence| &mut Arc::make_mut(sequence).name)),
        ObjectId::Routine(id) => routines.get_mut(id).map(|routine| &mut Arc::make_mut(routine).name),
        ObjectId::Collation(id) => collations.get_mut(id).map(|collation| &mut Arc::make_mut(collation).name),
        ObjectId::Extension(id) => extensions.get_mut(id).map(|extension| &mut Arc::make_mut(extension).name),
        _ => None,
    };
    name.ok_or_else(|| unexpected_object(object))
}

fn set_name(catalog: &mut Catalog, object: &ObjectId, name: RelationName) -> Result<()> {
    let schema = catalog.schemas.name_of(name.schema());
    let duplicate =
        |kind, noun| Err(Error::new(kind, format!("{noun} \"{name}\" already exists in schema \"{schema}\"")));
    match object {
        ObjectId::Collation(_) if catalog.collations.named(&name).is_some() => {
            return duplicate(ErrorKind::DuplicateObject, "collation");
        }
        ObjectId::Routine(id) => {
            let renamed = catalog.routines.get(id).map(|routine| Routine { name: name.clone(), ..(**routine).clone() });
            if renamed.is_some_and(|renamed| catalog.routines.values().any(|other| other.has_signature_of(&renamed))) {
                return duplicate(ErrorKind::DuplicateFunction, "function");
            }
        }
        _ => {}
    }
    let old = std::mem::replace(name_mut(catalog, object)?, name.clone());
    if matches!(object, ObjectId::Relation(_)) { move_name(catalog, &old, name) } else { Ok(()) }
}

/// Moves an entry of [`Catalog::names`].
fn move_name(catalog: &mut Catalog, from: &RelationName, to: RelationName) -> Result<()> {
    if from.schema() != to.schema() && catalog.names.contains_key(&to) {
        let message =
            format!("relation \"{to}\" already exists in schema \"{}\"", catalog.schemas.name_of(to.schema()));
        return Err(Error::new(ErrorKind::DuplicateTable, message));
    }
    catalog.names.check_unused(&to)?;
    let object = catalog.names.remove(from).ok_or_else(|| names::no_relation(from))?;
    catalog.names.insert(to, object);
    Ok(())
}

/// Checks that the new name of a trigger or policy is free, and moves the comment and the dependencies to it.
fn claim_part_name(catalog: &mut Catalog, old: &ObjectId, new: &ObjectId, description: &str) -> Result<()> {
    if let Some(parent) =
        new.parent().and_then(|id| catalog.relation_name(id)).filter(|_| catalog.objects().contains(new))
    {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("{description} \"{parent}\" already exists")));
    }
    comments::copy_comment(catalog, old, new);
    extensions::rename_dependent(catalog, old, new);
    Ok(())
}

fn renamed_table(tables: &mut Tables, id: RelationId) -> Result<&mut Table> {
    tables.get_mut(&id).map(Arc::make_mut).ok_or_else(|| unexpected_object(&ObjectId::Relation(id)))
}

fn rename_column(catalog: &mut Catalog, id: RelationId, column: ColumnId, to: &str) -> Result<()> {
    let is_taken = match catalog.tables.get(&id) {
        Some(table) => table.position_of(to).is_some() || to == ROW_ID_COLUMN,
        None => catalog.objects().columns_of(id).iter().any(|(_, name)| *name == to),
    };
    if let Some(relation) = catalog.relation_name(id).filter(|_| is_taken) {
        let message = format!("column \"{to}\" of relation \"{relation}\" already exists");
        return Err(Error::new(ErrorKind::DuplicateColumn, message));
    }
    let name = match catalog.views.get_mut(&id) {
        Some(view) => Arc::make_mut(view).columns.get_mut(usize::from(column.0).wrapping_sub(1)),
        None => {
            renamed_table(&mut catalog.tables, id)?.columns.iter_mut().find(|c| c.id == column).map(|c| &mut c.name)
        }
    };
    let name = name.ok_or_else(|| unexpected_object(&ObjectId::Column(id, column)))?;
    let from = std::mem::replace(name, to.into());
    if let Some(properties) = catalog.annotations.properties.get_mut(&id) {
        replace(properties.key_include.iter_mut(), &from, to);
    }
    Ok(())
}

fn rename_fragment(catalog: &mut Catalog, id: RelationId, from: &str, to: &str) -> Result<()> {
    let table = renamed_table(&mut catalog.tables, id)?;
    if table.fragments.iter().any(|fragment| fragment.name == to) {
        return Err(names::duplicate_relation(to));
    }
    replace(table.fragments.iter_mut().map(|fragment| &mut fragment.name), from, to);
    replace(table.partition_members.iter_mut().map(|member| &mut member.fragment), from, to);
    replace(table.column_orders.iter_mut().map(|order| &mut order.fragment), from, to);
    let name = table.name.sibling(from);
    let triggers = catalog.triggers.get_mut(&id).into_iter().flatten().filter(|own| own.fragment() == Some(from));
    replace(triggers.filter_map(|own| Some(&mut Arc::make_mut(own).partition.as_mut()?.fragment)), from, to);
    publications::rename_partition(catalog, id, from, to);
    comments::copy_comment(catalog, &ObjectId::Fragment(id, from.into()), &ObjectId::Fragment(id, to.into()));
    move_name(catalog, &name, name.sibling(to))
}

/// Renames an index, and the constraint that it implements.
fn rename_index(catalog: &mut Catalog, id: RelationId, from: &str, to: &str) -> Result<()> {
    let name = renamed_table(&mut catalog.tables, id)?.name.sibling(from);
    move_name(catalog, &name, name.sibling(to))?;
    let table = renamed_table(&mut catalog.tables, id)?;
    let is_constraint = is_key(table, from);
    if is_constraint && table.has_constraint(to) {
        return Err(duplicate_constraint_error(table, to));
    }
    replace(table.primary_key.iter_mut().chain(table.indexes.iter_mut().map(|index| &mut index.name)), from, to);
    replace(table.partition_members.iter_mut().map(|member| &mut member.name), from, to);
    if is_constraint {
        comments::copy_comment(catalog, &ObjectId::Constraint(id, from.into()), &ObjectId::Constraint(id, to.into()));
    }
    if let Some(properties) = catalog.annotations.properties.get_mut(&id) {
        replace(properties.clustered_index.iter_mut(), from, to);
    }
    publications::rename_index(catalog, id, from, to);
    comments::copy_comment(catalog, &ObjectId::Index(id, from.into()), &ObjectId::Index(id, to.into()));
    extensions::rename_dependent(catalog, &ObjectId::Index(id, from.into()), &ObjectId::Index(id, to.into()));
    Ok(())
}

fn rename_constraint(catalog: &mut Catalog, id: RelationId, from: &str, to: &str) -> Result<()> {
    let table = renamed_table(&mut catalog.tables, id)?;
    if is_key(table, from) {
        return rename_index(catalog, id, from, to);
    }
    if table.has_constraint(to) {
        return Err(duplicate_constraint_error(table, to));
    }
    replace(table.checks.iter_mut().map(|check| &mut check.name), from, to);
    replace(table.foreign_keys.iter_mut().map(|key| &mut key.name), from, to);
    replace(table.partition_members.iter_mut().map(|member| &mut member.name), from, to);
    if let Some(properties) = catalog.annotations.properties.get_mut(&id) {
        replace(properties.no_inherit.iter_mut(), from, to);
    }
    comments::copy_comment(catalog, &ObjectId::Constraint(id, from.into()), &ObjectId::Constraint(id, to.into()));
    Ok(())
}

/// Returns true if the name is that of both a constraint and its index.
fn is_key(table: &Table, name: &str) -> bool {
    table.primary_key.as_deref() == Some(name)
        || table.indexes.iter().any(|index| index.constraint && index.name == name)
}

fn replace<'a>(names: impl Iterator<Item = &'a mut String>, from: &str, to: &str) {
    names.filter(|name| *name == from).for_each(|name| *name = to.into());
}

//! Dispatches the commands on existing objects.

use super::errors::unexpected_object;
use super::tables::rebuild;
use super::{comments, extensions, rename, sequences, views};
use crate::{Catalog, NewSequence, ObjectCommand, ObjectId, RelationName, Result, Sequence};

pub(super) fn apply_object_command(catalog: &mut Catalog, command: &ObjectCommand) -> Result<()> {
    match command {
        ObjectCommand::Remove(object) => remove_object(catalog, object),
        ObjectCommand::Rename { object, name } => rename::rename_object(catalog, object, name),
        ObjectCommand::SetSchema { object, schema } => rename::move_object(catalog, object, *schema),
        ObjectCommand::Comment { object, text } => {
            comments::set_comment(catalog, object, text.clone().filter(|text| !text.is_empty()));
            Ok(())
        }
        ObjectCommand::CommentByName { table, object, text } => {
            let object = in_table(catalog, table, object)?;
            comments::set_comment(catalog, &object, Some(text.clone()));
            Ok(())
        }
        ObjectCommand::CopyComments { from, to } => comments::copy_comments(catalog, from, to),
        ObjectCommand::AlterSequence(new) => {
            let NewSequence { name, start, increment, min, max, cycle, traits } = new.clone();
            let sequence = sequences::sequence_mut(catalog, &name)?;
            *sequence = Sequence { start, increment, min, max, cycle, traits, ..sequence.clone() };
            Ok(())
        }
        ObjectCommand::DisownSequence(name) => {
            let sequence = sequences::sequence_mut(catalog, name)?;
            let id = sequence.id;
            let owned_by = sequence.owned_by.take();
            if let Some((table, _)) = owned_by {
                match catalog.access.owners.get(&table).cloned() {
                    Some(owner) => catalog.access.owners.insert(id, owner),
                    None => catalog.access.owners.remove(&id),
                };
            }
            Ok(())
        }
        ObjectCommand::BeginRebuild { table, staging, layout } => {
            rebuild::begin_rebuild(catalog, table, staging, layout)
        }
        ObjectCommand::SetExtensionVersion(id, version) => extensions::set_version(catalog, *id, version),
        ObjectCommand::SetExtensionMembers(members) => extensions::set_members(catalog, members),
        ObjectCommand::SetExtensionDependency { object, extension, depends } => {
            extensions::set_dependency(catalog, object, *extension, *depends);
            Ok(())
        }
        ObjectCommand::AddExtensionDependencyByName { table, object, extension } => {
            let object = in_table(catalog, table, object)?;
            extensions::set_dependency(catalog, &object, *extension, true);
            Ok(())
        }
        ObjectCommand::ReplaceDependency { view, old, new } => views::replace_dependency(catalog, *view, *old, new),
        ObjectCommand::FinishRebuild { table, staging } => rebuild::finish_rebuild(catalog, table, staging),
    }
}

/// Replaces the ID in a reference to a table or its part with that of `table`.
fn in_table(catalog: &Catalog, table: &RelationName, object: &ObjectId) -> Result<ObjectId> {
    let mut object = object.clone();
    match &mut object {
        ObjectId::Relation(id)
        | ObjectId::Fragment(id, _)
        | ObjectId::Index(id, _)
        | ObjectId::Constraint(id, _)
        | ObjectId::Trigger(id, _) => *id = catalog.table_named(table)?.id,
        other => return Err(unexpected_object(other)),
    }
    Ok(object)
}

fn remove_object(catalog: &mut Catalog, object: &ObjectId) -> Result<()> {
    let missing = || unexpected_object(object);
    match object {
        ObjectId::Routine(id) => drop(catalog.routines.remove(id)),
        ObjectId::Collation(id) => drop(catalog.collations.remove(id)),
        ObjectId::Extension(id) => drop(catalog.extensions.remove(id)),
        ObjectId::Publication(id) => drop(catalog.publications.remove(id)),
        ObjectId::Auxiliary(id) => drop(catalog.auxiliaries.remove(id)),
        ObjectId::PublicationMember(table, id) => {
            catalog.table_publishing.get_mut(table).ok_or_else(missing)?.members.retain(|member| member.id != *id);
        }
        ObjectId::Trigger(id, name) => {
            catalog.triggers.get_mut(id).ok_or_else(missing)?.retain(|trigger| trigger.name != *name);
        }
        ObjectId::Policy(id, name) => {
            catalog.row_security.get_mut(id).ok_or_else(missing)?.policies.retain(|policy| policy.name != *name);
        }
        ObjectId::Default(id, column) => {
            let defaults = &mut catalog.view_options.get_mut(id).ok_or_else(missing)?.defaults;
            defaults.retain(|position, _| position + 1 != usize::from(column.0));
        }
        _ => return Err(missing()),
    }
    Ok(())
}

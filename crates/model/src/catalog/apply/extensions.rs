//! Creates extensions and collations, and checks where collations are used.
//!
//! Invariants:
//! - No membership or dependency outlives its object or its extension.
//! - Fragmentation keys compare bytewise, so their collations must agree with that.

use super::errors::unexpected_object;
use crate::{
    Catalog, Collation, CollationRef, ColumnId, Error, ErrorKind, Extension, ExtensionMember, ExtensionVersion,
    Fragmentation, ObjectId, RelationId, RelationName, Result, SqlType, Table, Tag,
};
use std::sync::Arc;

pub(super) fn create_extension(catalog: &mut Catalog, name: &RelationName) -> Result<()> {
    if catalog.extension(catalog.schemas.database_of(name.schema()), name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("extension \"{name}\" already exists")));
    }
    let id = RelationId(catalog.fresh_id()?);
    catalog.extensions.insert(id, Arc::new(Extension { id, name: name.clone(), version: None }));
    Ok(())
}

pub(super) fn set_version(catalog: &mut Catalog, id: RelationId, version: &ExtensionVersion) -> Result<()> {
    let extension = catalog.extensions.get_mut(&id).ok_or_else(|| unexpected_object(&ObjectId::Extension(id)))?;
    Arc::make_mut(extension).version = Some(version.clone());
    Ok(())
}

pub(super) fn set_members(catalog: &mut Catalog, members: &[(RelationId, Option<ExtensionMember>)]) -> Result<()> {
    for (id, member) in members {
        let Some(member) = member else {
            catalog.extension_members.remove(id);
            continue;
        };
        if !catalog.extensions.contains_key(&member.extension) || catalog.objects().member(*id).is_none() {
            return Err(Error::new(ErrorKind::UndefinedObject, "the extension or its member has been dropped"));
        }
        catalog.extension_members.insert(*id, Arc::new(member.clone()));
    }
    Ok(())
}

/// Removes the memberships of dropped objects, and those in dropped extensions.
pub(super) fn remove_orphaned_members(catalog: &mut Catalog, checked: &Catalog) {
    if catalog.extension_members.is_empty() {
        return;
    }
    let mut changed: Vec<RelationId> = catalog.relations_changed_since(checked).into_iter().collect();
    changed.extend(checked.schemas.added_since(&catalog.schemas).map(|(id, _)| RelationId(id.0)));
    for (_, table) in checked.tables.updated_since(&catalog.tables) {
        changed.extend(table.fragments.iter().map(|fragment| RelationId(fragment.oid())));
    }
    changed.retain(|id| catalog.extension_members.contains_key(id) && catalog.objects().member(*id).is_none());
    if checked.extensions.added_since(&catalog.extensions).next().is_some() {
        let members = catalog.extension_members.iter();
        changed.extend(members.filter(|(_, own)| !catalog.extensions.contains_key(&own.extension)).map(|(id, _)| *id));
    }
    for id in &changed {
        catalog.extension_members.remove(id);
    }
}

pub(super) fn set_dependency(catalog: &mut Catalog, object: &ObjectId, extension: RelationId, depends: bool) {
    let dependency = (object.clone(), extension);
    let dependencies = &mut catalog.annotations.extension_dependencies;
    if !depends {
        dependencies.retain(|other| *other != dependency);
    } else if !dependencies.contains(&dependency) {
        dependencies.push(dependency);
    }
}

/// Moves the dependencies of an index or trigger to its new name.
pub(super) fn rename_dependent(catalog: &mut Catalog, from: &ObjectId, to: &ObjectId) {
    for (object, _) in &mut catalog.annotations.extension_dependencies {
        if *object == *from {
            object.clone_from(to);
        }
    }
}

/// Removes the dependencies of dropped objects, and those on dropped extensions.
pub(super) fn remove_orphaned_dependencies(catalog: &mut Catalog) {
    let mut dependencies = std::mem::take(&mut catalog.annotations.extension_dependencies);
    dependencies.retain(|(object, id)| catalog.extensions.contains_key(id) && catalog.objects().contains(object));
    catalog.annotations.extension_dependencies = dependencies;
}

pub(super) fn create_collation(catalog: &mut Catalog, new: &Collation) -> Result<()> {
    if catalog.collations.named(&new.name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("collation \"{}\" already exists", new.name)));
    }
    let id = RelationId(catalog.fresh_id()?);
    catalog.collations.insert(id, Arc::new(Collation { id, ..new.clone() }));
    Ok(())
}

pub(super) fn check_collations(catalog: &Catalog, checked: &Catalog) -> Result<()> {
    let mut affected: Vec<_> = catalog.tables.updated_since(&checked.tables).map(|(_, table)| table).collect();
    if catalog.collations != checked.collations {
        affected.extend(catalog.tags().tables(Tag::Collated));
    }
    for table in affected {
        let has_icu_default =
            catalog.databases.default_order(catalog.schemas.database_of(table.name.schema())).is_some();
        for column in &table.columns {
            let collation = column.collation.as_ref();
            if matches!(collation, Some(CollationRef::Defined(id)) if !catalog.collations.contains_key(id)) {
                let message = format!("collation of column \"{}\" does not exist", column.name);
                return Err(Error::new(ErrorKind::UndefinedObject, message));
            }
            let follows_default = has_icu_default && collation.is_none() && has_strings(&column.ty);
            if (follows_default || !catalog.collations.is_bytewise(collation))
                && let Some(key) = conflicting_key(table, column.id, catalog.collations.is_deterministic(collation))
            {
                return Err(Error::unsupported(format!("column \"{}\" cannot be used in {key}", column.name))
                    .detail("Sites compare strings bytewise, but the column's collation does not.")
                    .hint("Declare the column with COLLATE \"C\"."));
            }
        }
    }
    Ok(())
}

fn has_strings(ty: &SqlType) -> bool {
    match ty.base() {
        SqlType::Array(element) => has_strings(&element),
        other => matches!(other, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)),
    }
}

/// Describes a key that would ignore the ICU collation of a column.
fn conflicting_key(table: &Table, column: ColumnId, deterministic: bool) -> Option<&'static str> {
    let places_rows = table.partition_keys().any(|key| match key {
        Fragmentation::None | Fragmentation::Nested { .. } => false,
        Fragmentation::Range(ids) => ids.contains(&column),
        Fragmentation::Regional(ids) => !deterministic && ids.contains(&column),
        // An index keeps such a primary key unique across all fragments.
        Fragmentation::Hash(ids) => !deterministic && *ids != table.key && ids.contains(&column),
        Fragmentation::List(id) | Fragmentation::Derived { column: id, .. } => !deterministic && *id == column,
    });
    places_rows.then_some("this fragmentation key")
}

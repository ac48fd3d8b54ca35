//! Sets and copies comments, and removes those of dropped objects.
//!
//! Invariant: no comment or storage parameter outlives its object.

use crate::catalog::objects::object::comment_keys;
use crate::{Catalog, ObjectId, RelationName, Result, TableProperties};

pub(super) fn set_comment(catalog: &mut Catalog, object: &ObjectId, text: Option<String>) {
    if let Some((id, column)) = comment_keys(object) {
        let comments = catalog.comments.get_or_default(id);
        comments.remove(&column);
        comments.extend(text.map(|text| (column, text)));
    } else {
        catalog.annotations.comments.retain(|(other, _)| other != object);
        catalog.annotations.comments.extend(text.map(|text| (object.clone(), text)));
    }
}

pub(super) fn copy_comment(catalog: &mut Catalog, from: &ObjectId, to: &ObjectId) {
    set_comment(catalog, to, catalog.objects().comment_on(from).map(str::to_owned));
}

pub(super) fn copy_comments(catalog: &mut Catalog, from: &RelationName, to: &RelationName) -> Result<()> {
    let from = catalog.table_named(from)?;
    let to = catalog.table_named(to)?;
    for column in &from.columns {
        if let Some(copy) = to.columns.iter().find(|copy| copy.name == column.name) {
            copy_comment(catalog, &ObjectId::Column(from.id, column.id), &ObjectId::Column(to.id, copy.id));
        }
    }
    for check in &from.checks {
        let constraint = |table| ObjectId::Constraint(table, check.name.clone());
        copy_comment(catalog, &constraint(from.id), &constraint(to.id));
    }
    Ok(())
}

/// Removes the comments, storage parameters and properties of dropped objects.
pub(super) fn remove_orphaned_comments(catalog: &mut Catalog, checked: &Catalog) {
    let mut changed = catalog.relations_changed_since(checked);
    changed.extend(catalog.comments.keys_changed_since(&checked.comments));
    let mut comments = std::mem::take(&mut catalog.comments);
    let mut annotations = std::mem::take(&mut catalog.annotations);
    for id in &changed {
        comments.retain_entry(id, |comments| {
            let columns = catalog.objects().columns_of(*id);
            comments.retain(|number, _| match number {
                0 => catalog.objects().has_relation(*id),
                _ => columns.iter().any(|(column, _)| u32::from(column.0) == *number),
            });
            !comments.is_empty()
        });
    }
    annotations.comments.retain(|(object, _)| catalog.objects().contains(object));
    annotations.parameters.retain(|id, parameters| catalog.tables.contains_key(id) && !parameters.is_empty());
    annotations.properties.retain(|id, own| {
        let Some(table) = catalog.tables.get(id) else { return false };
        own.clustered_index = own.clustered_index.take().filter(|name| table.index_names().any(|other| other == name));
        own.no_inherit.retain(|name| table.has_constraint(name));
        own.key_include.retain(|name| table.primary_key.is_some() && table.position_of(name).is_some());
        own.of_type = own.of_type.filter(|ty| catalog.types.contains_key(ty));
        *own != TableProperties::default()
    });
    (catalog.comments, catalog.annotations) = (comments, annotations);
}

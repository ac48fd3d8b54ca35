//! Lets a relation keep its OIDs, orders of columns, comments, dependencies on extensions and privileges when ATTACH or
//! DETACH replaces its definition, and warns of what a partition cannot keep.
//!
//! Invariant: no role gains a privilege that it lacked before the statement.

use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Column, DefaultKind, Grant, GrantObject, ObjectCommand, ObjectId, RelationName, Securable,
    Table, TableChange, TableProperties,
};

/// Gives a partition of `target` the OID and the order of columns of the relation that it has replaced: the partition
/// of `source` at `position`, or else `source` itself.
pub(super) fn partition(source: &Table, position: Option<usize>, target: &RelationName, bound: &mut BoundDdl) {
    let (fragment, oid) = match position.map(|position| &source.fragments[position]) {
        Some(own) if !own.bounds.is_partition() => return,
        Some(own) => (own.name.clone(), own.oid()),
        None => (source.name.to_string(), source.id.0),
    };
    let columns = source.listed_columns(position).into_iter().map(|column| column.name.clone()).collect();
    for change in [
        TableChange::SetPartitionOid { fragment: fragment.clone(), oid },
        TableChange::SetColumnOrder { fragment, columns },
    ] {
        bound.cascade(CatalogCommand::AlterTable { table: target.clone(), change });
    }
}

/// Gives a partition that was detached from `table` the INCLUDE columns of that table's primary key.
pub(super) fn key_include(catalog: &Catalog, table: &Table, name: &RelationName, bound: &mut BoundDdl) {
    let key_include = catalog.annotations().properties_of(table.id).key_include;
    if !key_include.is_empty() {
        let change = TableChange::SetProperties(TableProperties { key_include, ..TableProperties::default() });
        bound.cascade(CatalogCommand::AlterTable { table: name.clone(), change });
    }
}

/// Restores the comments and the dependencies on extensions that `source` and its parts have lost by moving to
/// `target`. `name` is the attached or detached relation, and `after` is the catalog that has `target`.
pub(super) fn annotations(
    before: &Catalog,
    after: &Catalog,
    source: &Table,
    target: &Table,
    name: &str,
    bound: &mut BoundDdl,
) {
    let whole = ObjectId::Relation(source.id);
    let parts = before.annotations().comments.iter().map(|(object, _)| object);
    for object in parts.filter(|object| object.parent() == Some(source.id)).chain([&whole]) {
        if !after.objects().contains(object)
            && let Some(text) = before.objects().comment_on(object)
            && let Some(object) = successor(before, after, object, target, name)
        {
            bound.object(ObjectCommand::CommentByName { table: target.name.clone(), object, text: text.to_owned() });
        }
    }
    for (object, extension) in &before.annotations().extension_dependencies {
        if object.parent() == Some(source.id)
            && !after.objects().contains(object)
            && let Some(object) = successor(before, after, object, target, name)
        {
            let table = target.name.clone();
            bound.object(ObjectCommand::AddExtensionDependencyByName { table, object, extension: *extension });
        }
    }
}

/// Returns the part of `target` that has taken the place of an object.
fn successor(before: &Catalog, after: &Catalog, object: &ObjectId, target: &Table, name: &str) -> Option<ObjectId> {
    let is_own = |member: &str| target.name.as_str() == name || target.partition_member(member).is_some();
    let found = match object {
        ObjectId::Relation(_) => ObjectId::Fragment(target.id, name.to_owned()),
        ObjectId::Fragment(_, own) if own == name => ObjectId::Relation(target.id),
        ObjectId::Fragment(_, own) => ObjectId::Fragment(target.id, own.clone()),
        ObjectId::Index(_, own) if is_own(own) => ObjectId::Index(target.id, own.clone()),
        ObjectId::Constraint(_, own) if is_own(own) => ObjectId::Constraint(target.id, own.clone()),
        ObjectId::Trigger(id, own) => {
            let old = before.triggers().of(*id).iter().find(|trigger| trigger.name == *own)?;
            let relation = old.fragment().unwrap_or(name);
            let new = after.triggers().of(target.id).iter().find(|trigger| {
                trigger.declared_name() == old.declared_name()
                    && trigger.fragment().unwrap_or(target.name.as_str()) == relation
            })?;
            ObjectId::Trigger(target.id, new.name.clone())
        }
        _ => return None,
    };
    after.objects().contains(&found).then_some(found)
}

/// Gives a partition that was detached from `table` that table's owner. In PostgreSQL it would have got the default
/// privileges when it was created, so it gets those that their grantees also have on `table`.
pub(super) fn access(binder: &Binder<'_>, table: &Table, name: &RelationName, bound: &mut BoundDdl) {
    let catalog = binder.catalog;
    let owner = catalog.security().owner_of(table.id);
    bound.cascade(CatalogCommand::SetOwner { relation: name.clone(), owner: owner.to_owned() });
    // The partition loses the policies, so a privilege on it would cover rows that they hid.
    if catalog.row_security().get(&table.id).is_some_and(|security| security.enabled) {
        return;
    }
    let defaults = catalog.access().defaults.iter().filter(|own| {
        (own.role == owner || own.role == *binder.identity.current_user)
            && own.kind == DefaultKind::Tables
            && own.database == catalog.schemas().database_of(name.schema())
            && own.schema.is_none_or(|schema| schema == name.schema())
    });
    for entry in defaults.flat_map(|own| &own.entries).filter(|entry| entry.grantee.as_ref() != Some(&entry.grantor)) {
        let grantee = entry.grantee.as_deref().unwrap_or("public");
        let privileges =
            entry.privileges.intersection(catalog.security().privileges_of(grantee, Securable::Relation(table.id)));
        if !privileges.is_empty() {
            bound.cascade(CatalogCommand::Grant(Grant {
                object: GrantObject::Named(name.clone()),
                privileges,
                grantees: vec![entry.grantee.clone()],
                grantor: owner.to_owned(),
                grantable: false,
            }));
        }
    }
}

/// Warns of the properties that `child` loses by becoming a partition of `table`.
pub(super) fn warn_of_losses(catalog: &Catalog, table: &Table, child: &Table, bound: &mut BoundDdl) {
    let is_same_default = |own: &Column, other: &Column| {
        let mut sequences = catalog.tags().owned_sequences(table.id);
        // A dump repeats the default of a serial column for each partition, and sets that of the table last.
        let is_serial = sequences.any(|sequence| sequence.owned_by == Some((table.id, other.id)));
        own.generated.is_none() && (own.default.is_none() || own.default == other.default || is_serial)
    };
    for own in column::visible(child) {
        if column::find(table, &own.name).is_ok_and(|other| !is_same_default(own, other)) {
            let message = format!(
                "column \"{}\" of \"{}\" now has the default of table \"{}\"",
                own.name, child.name, table.name
            );
            bound.warning("01000", message);
        }
    }
    for own in catalog.auxiliaries().values().filter(|own| own.statistics().is_some_and(|it| it.table == child.id)) {
        let message = format!("dropped statistics object \"{}\", because a partition cannot have one", own.name);
        bound.warning("01000", message);
    }
    let has_row_security = |own: &Table| catalog.row_security().get(&own.id).is_some_and(|security| security.enabled);
    if has_row_security(child) && !has_row_security(table) {
        let message = format!("\"{}\" loses its row-level security, which table \"{}\" lacks", child.name, table.name);
        bound.warning("01000", message);
    }
    let security = catalog.security();
    let loses_privileges = |old: Securable, new: Securable| {
        security.effective_acl(old).iter().any(|entry| {
            let grantee = entry.grantee.as_deref().unwrap_or("public");
            !security.privileges_of(grantee, new).contains(entry.privileges)
        })
    };
    let loses_column_privileges = column::visible(child).any(|own| {
        let old = Securable::Column(child.id, own.id);
        column::find(table, &own.name).is_ok_and(|other| loses_privileges(old, Securable::Column(table.id, other.id)))
    });
    if loses_column_privileges || loses_privileges(Securable::Relation(child.id), Securable::Relation(table.id)) {
        let message = format!("\"{}\" now has the owner and the privileges of table \"{}\"", child.name, table.name);
        bound.warning("01000", message);
    }
}

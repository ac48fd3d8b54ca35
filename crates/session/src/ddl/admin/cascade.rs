//! Drops objects together with those that depend on them.
//!
//! Invariant: no remaining object refers to a dropped one. As in PostgreSQL, dependents are dropped whatever their
//! owner, so the caller checks privileges only on the objects that the statement names.

use super::dependents;
use super::extension_members::extension_of;
use crate::ddl::object::{self, describe};
use crate::ddl::ownership;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::rebuild;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, NamespaceCommand, ObjectCommand, ObjectId,
    PublicationCommand, RelationId, ReplicaIdentity, Result, Table, TableChange, TypeChange, TypeCommand,
};
use atoll_ports::session::Notice;
use atoll_sql::syntax::tree::ObjectKind;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The maximum number of dependents that a message lists.
const MAX_LISTED: usize = 100;

/// The objects that a statement drops.
struct Closure {
    /// All objects, except for the parts of others.
    objects: Vec<ObjectId>,
    /// The objects that need CASCADE, each with an object on which it depends.
    cascaded: Vec<(ObjectId, ObjectId)>,
}

impl Closure {
    fn of(binder: &Binder<'_>, targets: &[ObjectId]) -> Closure {
        Closure::without(binder, targets, &[])
    }

    /// Leaves out the dependents that are `kept`, and what depends only on them.
    fn without(binder: &Binder<'_>, targets: &[ObjectId], kept: &[ObjectId]) -> Closure {
        let catalog = binder.catalog;
        let mut automatic: BTreeSet<ObjectId> = targets.iter().cloned().collect();
        let mut pending: Vec<_> = targets.iter().rev().map(|target| (target.clone(), target.clone())).collect();
        let mut seen = BTreeSet::new();
        let mut found = vec![];
        while let Some((object, cause)) = pending.pop() {
            if kept.contains(&object) || !seen.insert(object.clone()) {
                continue;
            }
            for dependent in dependents::of(binder, &object).into_iter().rev() {
                if dependents::is_automatic(catalog, &object, &dependent) {
                    automatic.insert(dependent.clone());
                }
                pending.push((dependent, object.clone()));
            }
            // A member goes only with its whole extension, and messages name the extension instead.
            if let Some(extension) = protecting_extension(binder, &object) {
                automatic.insert(object.clone());
                pending.push((ObjectId::Extension(extension), cause.clone()));
            }
            found.push((object, cause));
        }
        found.retain(|(object, _)| match object {
            ObjectId::Default(id, column) if seen.contains(&ObjectId::Column(*id, *column)) => false,
            _ => object.parent().is_none_or(|parent| !seen.contains(&object::whole(catalog, parent))),
        });
        let objects = found.iter().map(|(object, _)| object.clone()).collect();
        found.retain(|(object, _)| !automatic.contains(object));
        Closure { objects, cascaded: found }
    }

    /// Formats one line for each object that needs CASCADE.
    fn list(&self, line: impl Fn(&ObjectId, &ObjectId) -> String) -> String {
        let lines = self.cascaded.iter().take(MAX_LISTED).map(|(object, cause)| line(object, cause));
        let rest = self.cascaded.len().saturating_sub(MAX_LISTED);
        lines.chain((rest > 0).then(|| format!("and {rest} other objects"))).collect::<Vec<_>>().join("\n")
    }

    /// Rejects dropping what an expression in a partition key refers to. That expression is a hidden column.
    fn check_keeps_partition_keys(&self, catalog: &Catalog) -> Result<()> {
        for object in &self.objects {
            if let ObjectId::Column(id, column) = object
                && let Some(table) = catalog.tables().get(id)
                && table.columns.iter().any(|own| own.id == *column && own.key_expression().is_some())
            {
                let message = format!("cannot drop a part of the partition key of relation \"{}\"", table.name);
                return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
            }
        }
        Ok(())
    }

    fn append_steps(mut self, binder: &Binder<'_>, bound: &mut BoundDdl) -> Result<()> {
        self.check_keeps_partition_keys(binder.catalog)?;
        let catalog = binder.catalog;
        self.objects.sort_by_cached_key(|object| (phase(catalog, object), Reverse(recency(catalog, object))));
        let mut preview = CatalogPreview::new(binder, bound);
        for object in &self.objects {
            let binder = preview.after(bound)?;
            if binder.catalog.objects().contains(object) {
                drop_one(&binder, object, bound)?;
            }
        }
        Ok(())
    }
}

/// Returns the extension that an object belongs to, unless the statement is part of that extension's script.
fn protecting_extension(binder: &Binder<'_>, object: &ObjectId) -> Option<RelationId> {
    extension_of(binder.catalog, object).filter(|extension| binder.script_of != Some(*extension))
}

/// Rejects a statement that names a member but not its extension.
fn check_no_members(binder: &Binder<'_>, objects: &[ObjectId]) -> Result<()> {
    for object in objects {
        let extension = protecting_extension(binder, object).map(ObjectId::Extension);
        let Some(extension) = extension.filter(|extension| !objects.contains(extension)) else { continue };
        let extension = describe(binder, &extension);
        let message = format!("cannot drop {} because {extension} requires it", describe(binder, object));
        return Err(Error::new(ErrorKind::DependentObjects, message).hint(format!("You can drop {extension} instead.")));
    }
    Ok(())
}

/// Drops objects and all their dependents, without a notice.
pub(crate) fn drop_cascade(binder: &Binder<'_>, objects: &[ObjectId], bound: &mut BoundDdl) -> Result<()> {
    Closure::of(binder, objects).append_steps(binder, bound)
}

/// Drops objects. With `cascade`, a notice lists their dependents. Without it, dependents are an error.
pub(crate) fn drop_with_dependents(
    binder: &Binder<'_>,
    objects: &[ObjectId],
    cascade: bool,
    bound: &mut BoundDdl,
) -> Result<()> {
    check_no_members(binder, objects)?;
    let closure = Closure::of(binder, objects);
    closure.check_keeps_partition_keys(binder.catalog)?;
    let cascades = || closure.list(|object, _| format!("drop cascades to {}", describe(binder, object)));
    match closure.cascaded.len() {
        0 => {}
        _ if !cascade => return Err(has_dependents(binder, objects, &closure)),
        1 => bound.notice("00000", cascades()),
        count => {
            let notice = Notice::new("NOTICE", "00000", format!("drop cascades to {count} other objects"));
            bound.notices.push(notice.detail(cascades()));
        }
    }
    closure.append_steps(binder, bound)
}

/// Drops the indexes and constraints that would go with a column, apart from the primary key.
pub(crate) fn drop_column_members(
    binder: &Binder<'_>,
    column: &ObjectId,
    cascade: bool,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let mut members = dependents::of(binder, column);
    members.retain(|member| {
        let (ObjectId::Index(id, name) | ObjectId::Constraint(id, name)) = member else { return false };
        let is_key = catalog.tables().get(id).is_some_and(|table| table.primary_key.as_ref() == Some(name));
        !is_key && dependents::is_automatic(catalog, column, member)
    });
    drop_with_dependents(binder, &members, cascade, bound)
}

/// Drops a table that becomes a partition. Of a partition that becomes a table, drops what belongs to it and to its
/// subpartitions, but not the fragments. Other dependents than those that are `kept` are an error.
pub(crate) fn drop_replaced(
    binder: &Binder<'_>,
    relation: ObjectId,
    kept: &[ObjectId],
    bound: &mut BoundDdl,
) -> Result<()> {
    // The relation continues to exist, and stays in its extension.
    let binder = &Binder { script_of: extension_of(binder.catalog, &relation).or(binder.script_of), ..*binder };
    let targets = [relation];
    let mut closure = Closure::without(binder, &targets, kept);
    if !closure.cascaded.is_empty() {
        return Err(has_dependents(binder, &targets, &closure));
    }
    closure.objects.retain(|object| !matches!(object, ObjectId::Fragment(..)));
    closure.append_steps(binder, bound)
}

fn has_dependents(binder: &Binder<'_>, objects: &[ObjectId], closure: &Closure) -> Error {
    let message = match objects {
        [object] => format!("cannot drop {} because other objects depend on it", describe(binder, object)),
        _ => "cannot drop desired object(s) because other objects depend on them".to_owned(),
    };
    let detail = closure.list(|object, cause| {
        // A foreign key depends on the index of the constraint that it references.
        let cause = match cause {
            ObjectId::Constraint(id, name) => describe(binder, &ObjectId::Index(*id, name.clone())),
            _ => describe(binder, cause),
        };
        format!("{} depends on {cause}", describe(binder, object))
    });
    Error::new(ErrorKind::DependentObjects, message)
        .detail(detail)
        .hint("Use DROP ... CASCADE to drop the dependent objects too.")
}

/// Orders the kinds of objects so that each step leaves a consistent catalog.
fn phase(catalog: &Catalog, object: &ObjectId) -> u8 {
    match object {
        ObjectId::Constraint(id, name) => match catalog.tables().get(id) {
            Some(table) if table.primary_key.as_ref() == Some(name) => 3,
            Some(table) if table.index_names().any(|index| index == name) => 2,
            _ => 0,
        },
        ObjectId::Default(..) | ObjectId::Trigger(..) | ObjectId::Policy(..) | ObjectId::Consumer(_) => 0,
        ObjectId::PublicationMember(..) => 0,
        ObjectId::Auxiliary(id) if catalog.auxiliaries().get(id).is_some_and(|own| own.statistics().is_some()) => 0,
        ObjectId::Relation(id) if !catalog.sequences().contains_key(id) => 1,
        ObjectId::Index(..) => 2,
        ObjectId::Column(..) | ObjectId::Fragment(..) => 4,
        ObjectId::Schema(_) => 6,
        _ => 5,
    }
}

/// Orders objects from the oldest to the newest. A derived table follows its parent, even if it was created before it.
fn recency(catalog: &Catalog, object: &ObjectId) -> (ObjectId, usize) {
    if let ObjectId::Relation(id) = object
        && let Some(table) = catalog.tables().get(id)
        && let Fragmentation::Derived { parent, .. } = &table.fragmentation
    {
        let (newest, depth) = recency(catalog, &ObjectId::Relation(*parent));
        return (newest.max(object.clone()), depth + 1);
    }
    (object.clone(), 0)
}

fn drop_one(binder: &Binder<'_>, object: &ObjectId, bound: &mut BoundDdl) -> Result<()> {
    let catalog = binder.catalog;
    if let ObjectId::Schema(id) = object {
        bound.cascade(CatalogCommand::Namespace(NamespaceCommand::DropSchema(*id)));
    }
    let Some(id) = object.root() else { return Ok(()) };
    let name = ownership::name_of(catalog, id);
    let column_name = |column| catalog.objects().column_name(id, column).unwrap_or_default().to_owned();
    let alter_table = |change| CatalogCommand::AlterTable { table: name.clone(), change };
    let alter_type = |change| CatalogCommand::Type(TypeCommand::Alter { id, change });
    let command = match (object.clone(), catalog.tables().get(&id)) {
        (ObjectId::Relation(_), _) => match object::kind_of(catalog, object) {
            ObjectKind::View => CatalogCommand::DropView { name, cascade: true },
            ObjectKind::Sequence => CatalogCommand::DropSequence { name },
            ObjectKind::Endpoint => CatalogCommand::DropEndpoint { name: name.to_string() },
            _ => CatalogCommand::DropTable { name, cascade: true },
        },
        (ObjectId::Consumer(_), _) => CatalogCommand::DropConsumer { name: name.to_string() },
        (ObjectId::Fragment(_, fragment), _) => CatalogCommand::DropFragment { name: name.sibling(&fragment) },
        (ObjectId::Index(_, index), table) => {
            if let Some(table) = table {
                end_replica_identities(catalog, table, &index, bound);
            }
            CatalogCommand::DropIndex { name: name.sibling(&index) }
        }
        (ObjectId::Constraint(_, key), Some(table)) if table.primary_key.as_ref() == Some(&key) => {
            return rebuild::set_primary_key(binder, table, None, bound);
        }
        (ObjectId::Constraint(_, name), Some(table)) => {
            if table.indexes.iter().any(|index| index.constraint && index.name == name) {
                end_replica_identities(catalog, table, &name, bound);
            }
            alter_table(TableChange::DropConstraint { name })
        }
        (ObjectId::Constraint(_, name), None) => alter_type(TypeChange::DropCheck(name)),
        (ObjectId::Column(_, column), Some(table)) => {
            if rebuild::is_in_chosen_key(binder, table, column) {
                rebuild::reset_shard_key(binder, table, bound);
            }
            alter_table(TableChange::DropColumn { name: column_name(column), cascade: true })
        }
        (ObjectId::Column(_, column), None) => alter_type(TypeChange::DropAttribute(column_name(column))),
        (ObjectId::Default(_, column), Some(_)) => {
            alter_table(TableChange::SetDefault { column: column_name(column), default: None })
        }
        (ObjectId::Type(_), _) => CatalogCommand::Type(TypeCommand::Drop(id)),
        (other, _) => CatalogCommand::Object(ObjectCommand::Remove(other)),
    };
    bound.cascade(command);
    Ok(())
}

/// Keeps a later index with the name of a dropped one from becoming a replica identity. Its columns may have NULLs.
fn end_replica_identities(catalog: &Catalog, table: &Table, index: &str, bound: &mut BoundDdl) {
    for (relation, _) in catalog.publishing().identified_by_index(table).into_iter().filter(|(_, own)| *own == index) {
        let name = relation.map_or_else(|| table.name.clone(), |own| table.name.sibling(&table.fragments[own].name));
        let identity = ReplicaIdentity::Index(String::new());
        bound.cascade(CatalogCommand::Publication(PublicationCommand::SetIdentity(name, identity)));
    }
}

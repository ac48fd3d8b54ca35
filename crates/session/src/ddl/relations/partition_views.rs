//! Keeps the views and materialized views of a relation that ATTACH or DETACH replaces. Their queries stay as they are,
//! because the relation keeps its name. Only their recorded dependencies change.
//!
//! Invariant: each kept view has the same columns afterwards, and depends on the new relation.

use crate::ddl::{Binder, BoundDdl, object, ownership};
use atoll_model::{
    CatalogCommand, Error, ObjectCommand, ObjectId, Privileges, RelationId, RelationName, Result, Securable, Table,
};
use atoll_query::references;
use atoll_sql::types::Type;

const RECREATE_HINT: &str = "Drop the view first, and create it again afterwards.";

/// Returns the views that refer to the partition of `table` at `position` or to a subpartition, or else to `table`.
pub(super) fn of(binder: &Binder<'_>, table: &Table, position: Option<usize>) -> Vec<ObjectId> {
    let catalog = binder.catalog;
    let relations = position.map_or_else(|| vec![ObjectId::Relation(table.id)], |position| partitions(table, position));
    let is_view = |id: &RelationId| catalog.views().contains_key(id) || catalog.materialized().contains_key(id);
    let mut views = vec![];
    for relation in &relations {
        views.extend(references::dependents(binder.definitions, relation));
    }
    views.retain(|dependent| matches!(dependent, ObjectId::Relation(id) if is_view(id)));
    views.sort();
    views.dedup();
    views
}

/// Checks that the views keep their rows. A partition has the policies of its table, so they would gain or lose those
/// of any of the `tables`.
pub(super) fn check_row_security(binder: &Binder<'_>, views: &[ObjectId], tables: &[&Table]) -> Result<()> {
    let is_enabled = |table: &&&Table| binder.catalog.row_security().get(&table.id).is_some_and(|own| own.enabled);
    let Some((view, table)) = views.first().zip(tables.iter().find(is_enabled)) else { return Ok(()) };
    let message = format!("cannot attach or detach a relation on which {} depends", object::describe(binder, view));
    let detail = format!("The row-level security of table \"{}\" would change the rows of the view.", table.name);
    Err(Error::unsupported(message).detail(detail).hint(RECREATE_HINT))
}

/// Warns of each view whose owner cannot read the table `detached`, which lacks the privileges of its former parent.
pub(super) fn warn_of_lost_access(after: &Binder<'_>, views: &[ObjectId], detached: &Table, bound: &mut BoundDdl) {
    let security = after.catalog.security();
    for view in views {
        let Some(owner) = view.root().map(|id| security.owner_of(id)) else { continue };
        if !security.privileges_of(owner, Securable::Relation(detached.id)).contains(Privileges::SELECT) {
            let view = object::describe(after, view);
            bound.warning("01000", format!("the owner of {view} cannot read table \"{}\"", detached.name));
        }
    }
}

/// Returns the partition at `position` and its subpartitions.
fn partitions(table: &Table, position: usize) -> Vec<ObjectId> {
    let subtree = table.fragments[table.fragments.subtree(position)].iter();
    subtree.filter(|own| own.bounds.is_partition()).map(|own| ObjectId::Fragment(table.id, own.name.clone())).collect()
}

/// Appends the steps that make the views of `child` depend on `parent`. They must precede the drop of `child`.
pub(super) fn attach(views: &[ObjectId], child: &Table, parent: &Table, bound: &mut BoundDdl) {
    for view in views.iter().filter_map(ObjectId::root) {
        let command = ObjectCommand::ReplaceDependency { view, old: Some(child.id), new: parent.name.clone() };
        bound.replace(CatalogCommand::Object(command));
    }
}

/// Appends the steps that make the views of a former partition of `parent` depend on the table `detached`.
pub(super) fn detach(after: &Binder<'_>, views: &[ObjectId], parent: &Table, detached: &Table, bound: &mut BoundDdl) {
    for view in views.iter().filter_map(ObjectId::root) {
        // A view may also read the parent, or another of its partitions.
        let used = references::dependencies(after.definitions, &ObjectId::Relation(view));
        let old = (!used.contains(&ObjectId::Relation(parent.id))).then_some(parent.id);
        let command = ObjectCommand::ReplaceDependency { view, old, new: detached.name.clone() };
        bound.replace(CatalogCommand::Object(command));
    }
}

/// Checks that the views work with the new relation `name`. One may have relied on its row type or its primary key.
/// For DETACH, `after` must still have the old recorded dependencies, which stand in for a query that does not bind.
pub(super) fn check(before: &Binder<'_>, after: &Binder<'_>, views: &[ObjectId], name: &RelationName) -> Result<()> {
    let relations = match after.catalog.relation(name) {
        Some((table, Some(position))) => partitions(table, position),
        Some((table, None)) => vec![ObjectId::Relation(table.id)],
        None => vec![],
    };
    for view in views {
        let used = references::dependencies(after.definitions, view);
        let follows = relations.iter().any(|relation| used.contains(relation));
        if !follows || column_types(before, view) != column_types(after, view) {
            let message =
                format!("cannot attach or detach \"{name}\" because {} would change", object::describe(before, view));
            return Err(Error::unsupported(message).hint(RECREATE_HINT));
        }
    }
    Ok(())
}

/// Returns `None` if the view's query does not bind.
fn column_types(binder: &Binder<'_>, view: &ObjectId) -> Option<Vec<Type>> {
    let name = ownership::name_of(binder.catalog, view.root()?);
    let relation = binder.definitions.relation(&name).ok()??;
    Some(relation.columns.iter().map(|column| column.ty.clone()).collect())
}

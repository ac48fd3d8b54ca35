//! CREATE and DROP VIEW.
//!
//! Invariant: no view reads itself, directly or through other views.

use super::remove;
use crate::catalog::objects::{limits, names};
use crate::{Catalog, Error, ErrorKind, NamedObject, RelationId, RelationName, Result, View};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) fn create_view(
    catalog: &mut Catalog,
    name: &RelationName,
    columns: &[String],
    query: &str,
    depends_on: &[RelationName],
    replace: bool,
) -> Result<()> {
    names::check(name)?;
    let reads =
        depends_on.iter().map(|name| catalog.names.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
    let id = match catalog.names.get(name) {
        Some(NamedObject::View(id)) if replace => *id,
        Some(NamedObject::View(_)) | None => {
            catalog.names.check_unused(name)?;
            limits::check("views", catalog.views.len(), limits::MAX_RELATIONS)?;
            RelationId(catalog.fresh_id()?)
        }
        Some(_) if replace => {
            return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a view")));
        }
        Some(_) => return Err(names::duplicate_relation(name)),
    };
    if reads.iter().any(|read| *read == id || catalog.views.reads(*read, id)) {
        return Err(Error::new(
            ErrorKind::InvalidObjectDefinition,
            format!("infinite recursion detected in rules for relation \"{name}\""),
        ));
    }
    let view = View {
        id,
        name: name.into(),
        columns: columns.to_vec(),
        query: query.into(),
        depends_on: reads.into_iter().collect(),
    };
    catalog.names.insert(name.into(), NamedObject::View(id));
    catalog.views.insert(id, Arc::new(view));
    Ok(())
}

/// See [`ObjectCommand::ReplaceDependency`](crate::ObjectCommand::ReplaceDependency).
pub(super) fn replace_dependency(
    catalog: &mut Catalog,
    view: RelationId,
    old: Option<RelationId>,
    new: &RelationName,
) -> Result<()> {
    let new = catalog.table_named(new)?.id;
    let depends_on = if let Some(plain) = catalog.views.get_mut(&view) {
        &mut Arc::make_mut(plain).depends_on
    } else if let Some(materialized) = catalog.materialized.get_mut(&view) {
        &mut Arc::make_mut(materialized).depends_on
    } else {
        return Err(Error::internal(format!("relation {} is not a view", view.0)));
    };
    depends_on.retain(|id| Some(*id) != old && *id != new);
    depends_on.push(new);
    depends_on.sort_unstable();
    Ok(())
}

/// DROP VIEW
pub(super) fn drop_view(catalog: &mut Catalog, name: &RelationName, cascade: bool) -> Result<()> {
    let view = match catalog.names.get(name) {
        Some(NamedObject::View(id)) => catalog.views.get(id).cloned(),
        Some(_) => return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a view"))),
        None => None,
    }
    .ok_or_else(|| Error::new(ErrorKind::UndefinedTable, format!("view \"{name}\" does not exist")))?;
    remove::drop_dependents(catalog, &format!("view {name}"), view.id, cascade)?;
    remove::remove_view(catalog, &view);
    Ok(())
}

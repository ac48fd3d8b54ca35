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

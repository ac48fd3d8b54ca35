//! CREATE and REFRESH MATERIALIZED VIEW.

use super::create;
use crate::catalog::apply::remove;
use crate::{Catalog, Error, ErrorKind, MaterializedView, NewTable, RefreshSettings, RelationId, RelationName, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(crate) fn create_materialized(
    catalog: &mut Catalog,
    new: &NewTable,
    query: &str,
    depends_on: &[RelationName],
    refresh: Option<u64>,
    as_of: Option<i64>,
    settings: Option<RefreshSettings>,
) -> Result<()> {
    let dependencies =
        depends_on.iter().map(|name| catalog.names.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
    create::create_table(catalog, new)?;
    let id = catalog.table_named(&new.name)?.id;
    let depends_on = dependencies.into_iter().collect();
    let view = MaterializedView { query: query.to_owned(), depends_on, refresh, as_of, settings };
    catalog.materialized.insert(id, Arc::new(view));
    Ok(())
}

/// Truncates a materialized view. The caller must insert the current query result in the same transaction.
pub(crate) fn refresh(catalog: &mut Catalog, name: &RelationName, as_of: Option<i64>) -> Result<()> {
    let id = materialized_named(catalog, name)?;
    let last = catalog.materialized.get(&id).and_then(|view| view.as_of);
    if as_of.is_some() && as_of < last {
        return Err(Error::new(
            ErrorKind::SerializationFailure,
            format!("materialized view \"{name}\" was refreshed concurrently"),
        ));
    }
    remove::truncate(catalog, std::slice::from_ref(name), false)?;
    if let Some(view) = catalog.materialized.get_mut(&id) {
        Arc::make_mut(view).as_of = as_of;
    }
    Ok(())
}

pub(crate) fn set_refresh(catalog: &mut Catalog, name: &RelationName, refresh: Option<u64>) -> Result<()> {
    let id = materialized_named(catalog, name)?;
    if let Some(view) = catalog.materialized.get_mut(&id) {
        Arc::make_mut(view).refresh = refresh;
    }
    Ok(())
}

fn materialized_named(catalog: &Catalog, name: &RelationName) -> Result<RelationId> {
    let id = catalog.table_named(name)?.id;
    if catalog.materialized.contains_key(&id) {
        return Ok(id);
    }
    Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a materialized view")))
}

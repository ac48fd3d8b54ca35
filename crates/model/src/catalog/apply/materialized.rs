//! CREATE and REFRESH MATERIALIZED VIEW.

use crate::catalog::{Catalog, MaterializedView, NewTable, RefreshSettings};
use crate::{Error, ErrorKind, RelationId, RelationName, Result};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Catalog {
    pub(super) fn create_materialized(
        &mut self,
        new: &NewTable,
        query: &str,
        depends_on: &[RelationName],
        refresh: Option<u64>,
        as_of: Option<i64>,
        settings: Option<RefreshSettings>,
    ) -> Result<()> {
        let dependencies =
            depends_on.iter().map(|name| self.resolve_dependency(name)).collect::<Result<BTreeSet<_>>>()?;
        self.create_table(new)?;
        let id = self.table_named(&new.name)?.id;
        let depends_on = dependencies.into_iter().collect();
        let view = MaterializedView { query: query.to_owned(), depends_on, refresh, as_of, settings };
        self.materialized.insert(id, Arc::new(view));
        Ok(())
    }

    /// Truncates a materialized view. The caller must insert the current query result in the same transaction.
    pub(super) fn refresh(&mut self, name: &RelationName, as_of: Option<i64>) -> Result<()> {
        let id = self.materialized_named(name)?;
        let last = self.materialized.get(&id).and_then(|view| view.as_of);
        if as_of.is_some() && as_of < last {
            return Err(Error::new(
                ErrorKind::SerializationFailure,
                format!("materialized view \"{name}\" was refreshed concurrently"),
            ));
        }
        self.truncate(&[name.to_owned()], false)?;
        if let Some(view) = self.materialized.get_mut(&id) {
            Arc::make_mut(view).as_of = as_of;
        }
        Ok(())
    }

    pub(super) fn set_refresh(&mut self, name: &RelationName, refresh: Option<u64>) -> Result<()> {
        let id = self.materialized_named(name)?;
        if let Some(view) = self.materialized.get_mut(&id) {
            Arc::make_mut(view).refresh = refresh;
        }
        Ok(())
    }

    fn materialized_named(&self, name: &RelationName) -> Result<RelationId> {
        let id = self.table_named(name)?.id;
        if self.materialized.contains_key(&id) {
            return Ok(id);
        }
        Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a materialized view")))
    }
}

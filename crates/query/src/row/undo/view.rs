//! Shows the logged changes of a table, as far as a role may read them.
//!
//! Invariant: today's privileges and policies apply. A change is hidden if the role could not have noticed it.

use super::caller::Caller;
use super::chunks::{into_versions, versions};
use super::definitions::{check_compatible, convert};
use super::policies::RowPolicy;
use crate::{datums, user_types};
use atoll_model::{Catalog, Column, PolicyCommand, Privileges, Result, Row, Securable, Table};
use atoll_ports::site::RowChange;
use atoll_sql::functions::to_jsonb;
use atoll_sql::types::{Datum, Field, Record, RowType, Settings, Type};
use std::sync::Arc;

/// What a role may see of a table's logged rows.
pub struct TableView {
    /// The definition that the rows have.
    pub logged: Arc<Table>,
    /// The positions and types of the readable columns.
    columns: Vec<(usize, Type)>,
    /// The current definition and its policies, if those restrict the role.
    policy: Option<(Arc<Table>, RowPolicy)>,
    settings: Settings,
}

impl TableView {
    /// Returns the view of a table of the logged `catalog`, or `None` if the caller may see nothing. Only a superuser
    /// sees the tables and columns that have been dropped.
    ///
    /// # Errors
    /// Those of binding the policies.
    pub fn new(caller: Caller<'_>, catalog: &Catalog, logged: &Arc<Table>) -> Result<Option<TableView>> {
        let authorization = caller.role.authorization();
        let latest = authorization.current();
        let role = caller.role.role();
        let has = |object, privilege| latest.security().privileges_of(role, object).contains(privilege);
        let is_superuser = latest.roles().is_superuser(role);
        let mut policy = None;
        if !is_superuser {
            let Some(current) = latest.tables().get(&logged.id) else { return Ok(None) };
            let Some(own) = caller.definitions.catalog().tables().get(&logged.id) else { return Ok(None) };
            let may_select = |column: &Column| has(Securable::Column(logged.id, column.id), Privileges::SELECT);
            if !has(Securable::Schema(current.name.schema()), Privileges::USAGE)
                || !current.columns.iter().any(may_select)
            {
                return Ok(None);
            }
            let bound = RowPolicy::bind(caller, own, PolicyCommand::Select, false)?;
            if bound.is_active() && check_compatible(logged, own).is_err() {
                return Ok(None);
            }
            policy = bound.is_active().then(|| (own.clone(), bound));
        }
        let is_readable = |column: &Column| {
            let exists = latest.tables().get(&logged.id).is_some_and(|table| table.position(column.id).is_some());
            is_superuser || (exists && has(Securable::Column(logged.id, column.id), Privileges::SELECT))
        };
        let mut columns = Vec::new();
        for (position, column) in logged.columns.iter().enumerate() {
            if !column.hidden && is_readable(column) {
                columns.push((position, user_types::column_type(catalog, column)?));
            }
        }
        let settings = Settings::with_zone(&caller.identity.zone);
        Ok(Some(TableView { logged: logged.clone(), columns, policy, settings }))
    }

    /// Returns the readable columns.
    pub fn columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().map(|(position, _)| &self.logged.columns[*position])
    }

    /// Returns a change as the caller would have observed it, if at all. An update that moves a row into or out of
    /// its sight becomes an insertion or a deletion.
    ///
    /// # Errors
    /// Those of the policies.
    pub async fn observe(&self, caller: Caller<'_>, change: RowChange) -> Result<Option<RowChange>> {
        let mut is_visible = [true; 2];
        if let Some((current, policy)) = &self.policy {
            for converted in convert(vec![change.clone()], &self.logged, current) {
                let (old, new) = versions(&converted);
                for (is_visible, row) in is_visible.iter_mut().zip([old, new]) {
                    if let Some(row) = row {
                        *is_visible = policy.allows(caller, row).await?;
                    }
                }
            }
        }
        let (old, new) = into_versions(change);
        Ok(match (old.filter(|_| is_visible[0]), new.filter(|_| is_visible[1])) {
            (None, None) => None,
            (None, Some(new)) => Some(RowChange::Insert(new)),
            (Some(old), None) => Some(RowChange::Delete(old)),
            (Some(old), Some(new)) => {
                let has_changed = self.columns.iter().any(|(at, _)| !old[*at].is_same_as(&new[*at]));
                has_changed.then_some(RowChange::Update { old, new })
            }
        })
    }

    /// Returns the old and the new row of an [observed](Self::observe) change as `jsonb`, or NULL for an absent one.
    ///
    /// # Errors
    /// Those of the conversion.
    pub fn to_json(&self, change: RowChange) -> Result<[Datum; 2]> {
        let (old, new) = into_versions(change);
        Ok([self.row_to_json(old)?, self.row_to_json(new)?])
    }

    fn row_to_json(&self, row: Option<Row>) -> Result<Datum> {
        let Some(row) = row else { return Ok(Datum::Null) };
        let mut fields = Vec::new();
        let mut values = Vec::new();
        for (position, ty) in self.columns.iter().filter(|(position, _)| !row[*position].is_unread()) {
            let column = &self.logged.columns[*position];
            fields.push(Field { name: column.name.as_str().into(), ty: ty.clone() });
            values.push(datums::from_column(row[*position].clone(), column, ty)?);
        }
        let record = Datum::Record(Record::new(Arc::new(RowType::new(fields)), values));
        to_jsonb(&record, &self.settings).map(Datum::from)
    }
}

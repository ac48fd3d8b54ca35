//! Binds the NOT NULL constraints of a single partition, which are stored as CHECK constraints.

use super::partition_member;
use crate::ddl::clauses::validation;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{Check, Error, ErrorKind, Result, Table, TableChange, choose_name};
use atoll_query::system::partition_not_null as stored;

/// The start of the name of a constraint that was declared without one. No catalog shows that name, so it must not be
/// one that a user would choose.
const UNNAMED: &str = "atoll.partition";

/// Returns the name that the user has given to a constraint.
pub(super) fn declared_name(check: &Check) -> Option<String> {
    (!check.name.starts_with(UNNAMED)).then(|| check.name.clone())
}

/// Returns true if a column is NOT NULL in the partition at `position`, or else in the table.
pub(super) fn is_required(table: &Table, position: Option<usize>, name: &str) -> bool {
    column::visible(table).any(|own| own.not_null && own.name == name)
        || stored::columns(table, position).iter().any(|own| own == name)
}

/// Makes a column NOT NULL in a fragment. Without a `name` for the constraint, an existing one suffices.
pub(super) fn set(
    binder: &Binder<'_>,
    table: &Table,
    fragment: &str,
    column: &str,
    name: Option<String>,
    bound: &mut BoundDdl,
) -> Result<()> {
    column::find(table, column)?;
    let name = match name {
        Some(name) => partition_member::stored_name(table, Some(fragment), name),
        None if is_required(table, table.fragments.position_of(fragment), column) => return Ok(()),
        None => choose_name(UNNAMED, "", "not_null", |name| table.has_constraint(name)),
    };
    let mut preview = CatalogPreview::new(binder, bound);
    let condition = stored::condition(column).to_string();
    let expression = partition_member::guard_check(binder.catalog, table, Some(fragment), stored::GUARDS, condition)?;
    bound.alter(table, TableChange::AddCheck { name: name.clone(), expression });
    partition_member::assign(table, fragment, &name, stored::GUARDS, bound);
    let (binder, table) = preview.table_after(bound, &table.name)?;
    let owner = binder.catalog.security().owner_of(table.id);
    bound.steps.extend(validation::constraint(binder.catalog, table, &name, owner)?);
    Ok(())
}

/// Binds DROP NOT NULL for a fragment.
pub(super) fn remove(table: &Table, fragment: &str, column: &str, bound: &mut BoundDdl) -> Result<()> {
    column::find(table, column)?;
    let parent = table.fragments.position_of(fragment).and_then(|own| table.fragments.parent(own));
    if is_required(table, parent, column) {
        let message = format!("column \"{column}\" is marked NOT NULL in parent table");
        return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    }
    for check in &table.checks {
        if table.partition_member(&check.name).is_some_and(|member| member.fragment == fragment)
            && !table.is_hidden_constraint(&check.name)
            && stored::column_of(table, check).as_deref() == Some(column)
        {
            check_not_in_key(table, fragment, column)?;
            bound.alter(table, TableChange::DropConstraint { name: check.name.clone() });
        }
    }
    Ok(())
}

/// Returns the column, if the constraint with this stored name is the NOT NULL of a partition.
pub(super) fn column_of(table: &Table, constraint: &str) -> Option<String> {
    stored::column_of(table, table.checks.iter().find(|check| check.name == constraint)?)
}

/// Rejects a column in the primary key of a fragment or of a partition under it.
fn check_not_in_key(table: &Table, fragment: &str, column: &str) -> Result<()> {
    for member in table.partition_members.iter().filter(|member| member.is_primary) {
        if table.is_within(table.fragments.position_of(&member.fragment), fragment)
            && partition_member::definition_of(table, &member.name)
                .keys
                .iter()
                .any(|key| key.column().is_some_and(|own| own == column))
        {
            let message = format!("column \"{column}\" is in a primary key");
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
    }
    Ok(())
}

//! Binds the NOT NULL constraints of a single partition, which are stored as CHECK constraints.

use super::partition_member;
use crate::ddl::clauses::validation;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::column;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{Check, Error, ErrorKind, Result, Table, TableChange, choose_name};
use atoll_query::system::partition_not_null::{self as stored, UNNAMED};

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
    for (name, own) in stored::own_constraints(table, fragment) {
        if own == column {
            check_not_in_key(table, fragment, column)?;
            bound.alter(table, TableChange::DropConstraint { name: name.to_owned() });
        }
    }
    Ok(())
}

/// Returns the stored name of an unnamed NOT NULL of a fragment, if release 0.5 could have called it `name`. That
/// release made it a CHECK constraint, which only DROP CONSTRAINT could remove.
pub(super) fn find_by_former_name(table: &Table, fragment: &str, name: &str) -> Option<String> {
    let unnumbered = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let number = &name[unnumbered.len()..];
    let is_generated = |relation: &str, column: &str, label: &str| {
        name == choose_name(relation, column, &format!("{label}{number}"), |_| false)
    };
    let (found, _) = stored::own_constraints(table, fragment).into_iter().find(|(own, column)| {
        own.starts_with(UNNAMED)
            && (is_generated(table.name.as_str(), column, "not_null") || is_generated(fragment, column, "check"))
    })?;
    Some(found.to_owned())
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

//! NOT NULL as a table constraint, and the names of NOT NULL constraints.
//!
//! Invariant: only a name that was written is recorded, and any other constraint with that name hides it. Migrations
//! for PostgreSQL 15 drop CHECK constraints that have the names that PostgreSQL 18 would generate.

use crate::ddl::names::undefined_column;
use atoll_model::{NewTable, Result, Table, TableChange};
use atoll_sql::syntax::tree::{Constraint, ConstraintKind};

/// Returns the column whose NOT NULL constraint has this name.
pub(crate) fn column_of<'t>(table: &'t Table, name: &str) -> Option<&'t str> {
    let column = table.columns.iter().find(|column| column.not_null_name.as_deref() == Some(name))?;
    (!table.has_constraint(name)).then_some(column.name.as_str())
}

/// Returns the change that records the name of a NOT NULL constraint.
pub(crate) fn naming(syntax: &Constraint, column: Option<&str>) -> Option<TableChange> {
    let name = syntax.name.as_ref()?;
    let column = match &syntax.kind {
        ConstraintKind::NotNull => column?,
        ConstraintKind::NotNullColumn(column) => column.as_str(),
        _ => return None,
    };
    Some(TableChange::NameNotNull { column: column.to_owned(), name: name.to_string() })
}

/// Applies `NOT NULL name` to a new table.
pub(crate) fn declare(table: &mut NewTable, name: &str) -> Result<()> {
    let Some(column) = table.columns.iter_mut().find(|column| column.name == name) else {
        return Err(undefined_column(name, &table.name));
    };
    column.not_null = true;
    Ok(())
}

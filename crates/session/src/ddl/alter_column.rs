//! Binds ADD COLUMN and ALTER COLUMN.
//!
//! Invariant: no row is rewritten. Existing rows read a new column as one constant, which the catalog stores.

use super::constraint::{self, TableConstraint};
use super::steps::CatalogPreview;
use super::{Binder, BoundDdl, alter_constraint, column, expression, sequence, validation};
use atoll_model::{Error, ErrorKind, Generated, Result, Table, TableChange, Value};
use atoll_sql::syntax::tree::{ColumnAction, ColumnDefinition, ConstraintKind, Identity};

pub(super) fn add_column(
    binder: &Binder<'_>,
    table: &Table,
    definition: &ColumnDefinition,
    preview: &mut CatalogPreview,
    bound: &mut BoundDdl,
) -> Result<()> {
    let mut column = column::define(binder, &table.name, definition)?;
    let name = definition.name.name.as_str();
    if table.position_of(name).is_some() {
        let message = format!("column \"{name}\" of relation \"{}\" already exists", table.name);
        return Err(Error::new(ErrorKind::DuplicateColumn, message));
    }
    let require_empty = |error: Error| validation::no_rows(binder.catalog, &table.name, None, error.table(&table.name));
    for constraint in &definition.constraints {
        let ConstraintKind::Default(default) = &constraint.kind else { continue };
        if expression::is_volatile(binder, default, &column.ty)? {
            let error = Error::unsupported("cannot add a column with a volatile default to a non-empty table")
                .hint("Add the column without a default, UPDATE the rows, then SET DEFAULT.");
            bound.steps.push(require_empty(error));
        } else {
            column.missing = binder.constant(default, &column.ty)?;
        }
    }
    if column.identity.is_some() {
        let error = Error::unsupported("cannot add a serial or identity column to a non-empty table");
        bound.steps.push(require_empty(error));
    } else if column.not_null && column.missing == Value::Null {
        bound.steps.push(require_empty(validation::contains_nulls(&table.name, name)));
    }
    bound.alter(table, TableChange::AddColumn(column));
    for constraint in &definition.constraints {
        match constraint::resolve(binder, &table.name, constraint, Some(name))? {
            Some(TableConstraint::PrimaryKey { .. }) => {
                return Err(Error::unsupported("ADD COLUMN … PRIMARY KEY is not supported")
                    .hint("Add the column first, then add the primary key."));
            }
            Some(constraint) => alter_constraint::add_constraint(binder, table, constraint, preview, bound)?,
            None => {}
        }
    }
    Ok(())
}

pub(super) fn alter_column(
    binder: &Binder<'_>,
    table: &Table,
    name: &str,
    action: &ColumnAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    let stored = column::find(table, name)?;
    let column = name.to_owned();
    let unsupported = |action: &str| Err(Error::unsupported(format!("ALTER COLUMN … {action} is not supported")));
    let change = match action {
        ColumnAction::SetNotNull => {
            bound.steps.push(validation::not_null(binder.catalog, &table.name, name));
            TableChange::SetNotNull { column, not_null: true }
        }
        ColumnAction::DropNotNull => TableChange::SetNotNull { column, not_null: false },
        ColumnAction::SetDefault(_) if matches!(stored.generated, Some(Generated::Always(_))) => {
            let message = format!("column \"{name}\" of relation \"{}\" is an identity column", table.name);
            return Err(Error::new(ErrorKind::Syntax, message));
        }
        ColumnAction::SetDefault(expr) => {
            TableChange::SetDefault { column, default: expression::bind_default(binder, name, &stored.ty, expr)? }
        }
        ColumnAction::DropDefault => TableChange::SetDefault { column, default: None },
        ColumnAction::AddIdentity(Identity { always, options }) => {
            let sequence = sequence::define_owned(binder, &table.name, name, &stored.ty, options)?;
            TableChange::AddIdentity { column, always: *always, sequence }
        }
        ColumnAction::SetType { .. } => {
            return Err(Error::unsupported("changing a column's type is not supported").hint(
                "Add a column of the new type, fill it with UPDATE, drop the old column, and rename the new one.",
            ));
        }
        ColumnAction::AlterIdentity(_) => {
            return Err(Error::unsupported("changing the options of an identity column is not supported"));
        }
        ColumnAction::DropExpression { .. } => return unsupported("DROP EXPRESSION"),
        ColumnAction::DropIdentity { .. } => return unsupported("DROP IDENTITY"),
        ColumnAction::SetStatistics(_) => return unsupported("SET STATISTICS"),
        ColumnAction::SetOptions(_) => return unsupported("SET (…)"),
        ColumnAction::ResetOptions(_) => return unsupported("RESET (…)"),
        ColumnAction::SetStorage(_) => return unsupported("SET STORAGE"),
        ColumnAction::SetCompression(_) => return unsupported("SET COMPRESSION"),
        ColumnAction::ForeignOptions(_) => return unsupported("OPTIONS"),
    };
    bound.alter(table, change);
    Ok(())
}

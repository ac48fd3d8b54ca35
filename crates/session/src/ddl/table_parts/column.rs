//! Binds column definitions, except for the constraints that need the whole table.
//!
//! Invariant: a column has a default or a sequence, never both.

use super::sequence;
use crate::ddl::Binder;
use crate::ddl::clauses::{collation, expression, leaderless, types};
use crate::ddl::names::{duplicate_column, undefined_column};
use atoll_model::{
    Column, DeclaredType, Error, ErrorKind, NewColumn, ROW_ID_COLUMN, RelationName, Result, SqlType, Table,
};
use atoll_query::user_types::ColumnType;
use atoll_sql::algebra::OutputColumn;
use atoll_sql::syntax::tree::{ColumnDefinition, ConstraintKind, Identity, Name};
use std::collections::HashSet;

/// Maximum number of columns in a table, as in PostgreSQL.
const MAX_COLUMNS: usize = 1600;

/// Derives the columns of `CREATE TABLE … AS` from the query's result. `names` overrides the first names.
pub(crate) fn columns_from_query(
    binder: &Binder<'_>,
    output: &[OutputColumn],
    names: &[Name],
) -> Result<Vec<NewColumn>> {
    if names.len() > output.len() {
        return Err(Error::new(ErrorKind::Syntax, "too many column names were specified"));
    }
    let mut columns = Vec::with_capacity(output.len());
    for (position, column) in output.iter().enumerate() {
        let name = names.get(position).unwrap_or(&column.name);
        let ty = types::result_type(binder, &column.ty).ok_or_else(|| {
            Error::unsupported(format!("cannot store column \"{name}\" of type {} in a table", column.ty))
        })?;
        let collation = column.collation.as_ref().map(|collation| collation.reference.clone());
        let mut new = NewColumn { collation, ..ty.column(name) };
        // An earlier release stores such a result as text, and accepts no `bpchar` column in most keys.
        if !binder.is_upgraded {
            types::store_as_text(binder, &mut new, DeclaredType::holds_bpchar)?;
        }
        append(&mut columns, new)?;
    }
    Ok(columns)
}

/// Returns a name that several columns of a result have.
pub(crate) fn repeated_name(columns: &[OutputColumn]) -> Option<&Name> {
    let mut seen = HashSet::new();
    columns.iter().map(|column| &column.name).find(|name| !seen.insert(*name))
}

/// Returns a nullable column without a default.
pub(crate) fn plain(name: &str, ty: SqlType) -> NewColumn {
    let name = name.to_owned();
    NewColumn::new(name, ty)
}

/// Adds a column to those of a new table.
pub(crate) fn append(columns: &mut Vec<NewColumn>, column: NewColumn) -> Result<()> {
    if columns.iter().any(|other| other.name == column.name) {
        return Err(duplicate_column(&column.name));
    }
    check_count(columns.len())?;
    columns.push(column);
    Ok(())
}

/// Checks that a row with `count` columns can have another one.
pub(crate) fn check_count(count: usize) -> Result<()> {
    if count >= MAX_COLUMNS {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("tables can have at most {MAX_COLUMNS} columns")));
    }
    Ok(())
}

/// Returns the columns that statements can name.
pub(crate) fn visible(table: &Table) -> impl Iterator<Item = &Column> {
    table.columns.iter().filter(|column| !column.hidden)
}

/// Looks up a visible column.
pub(crate) fn find<'t>(table: &'t Table, name: &str) -> Result<&'t Column> {
    visible(table).find(|column| column.name == name).ok_or_else(|| undefined_column(name, &table.name))
}

/// Binds the definition of a column of `table`.
pub(crate) fn define(binder: &Binder<'_>, table: &RelationName, definition: &ColumnDefinition) -> Result<NewColumn> {
    with_constraints(binder, table, definition, without_constraints(binder, table, definition)?)
}

/// Applies the constraints of a definition to a column that already has its type.
pub(crate) fn with_constraints(
    binder: &Binder<'_>,
    table: &RelationName,
    definition: &ColumnDefinition,
    mut column: NewColumn,
) -> Result<NewColumn> {
    let name = definition.name.name.as_str();
    let conflict =
        |problem: &str| Error::new(ErrorKind::Syntax, format!("{problem} for column \"{name}\" of table \"{table}\""));
    let mut is_nullable = false;
    for constraint in &definition.constraints {
        let has_default = column.identity.is_some() || column.default.is_some();
        match &constraint.kind {
            ConstraintKind::Null => is_nullable = true,
            ConstraintKind::NotNull => column.not_null = true,
            ConstraintKind::Default(_) if has_default => return Err(conflict("multiple default values specified")),
            ConstraintKind::Default(expr) => {
                let ty = ColumnType::of(binder.catalog, &column.ty, column.declared)?;
                column.default = expression::bind_default(binder, name, &ty, expr)?;
            }
            ConstraintKind::Identity(_) if has_default => return Err(conflict("both default and identity specified")),
            ConstraintKind::Identity(Identity { always, options }) => {
                let sequence = sequence::define_owned(binder, table, name, &column.ty, options)?;
                column.identity = Some((*always, sequence));
            }
            ConstraintKind::Generated(_) if column.expression.is_some() => {
                return Err(conflict("multiple generation clauses specified"));
            }
            ConstraintKind::Generated(expr) => column.expression = Some(expr.to_string()),
            ConstraintKind::Check(_)
            | ConstraintKind::NotNullColumn(_)
            | ConstraintKind::Unique(_)
            | ConstraintKind::PrimaryKey(_)
            | ConstraintKind::Exclude(_)
            | ConstraintKind::ForeignKey(_) => {}
        }
    }
    if column.expression.is_some() && (column.default.is_some() || column.identity.is_some()) {
        let other = if column.default.is_some() { "default" } else { "identity" };
        return Err(conflict(&format!("both {other} and generation expression specified")));
    }
    column.not_null |= column.identity.is_some();
    leaderless::apply_merge_defaults(&mut column);
    if is_nullable && column.not_null {
        return Err(conflict("conflicting NULL/NOT NULL declarations"));
    }
    Ok(column)
}

fn without_constraints(binder: &Binder<'_>, table: &RelationName, definition: &ColumnDefinition) -> Result<NewColumn> {
    let ColumnDefinition { name, ty, compression, foreign_options, collation, constraints: _ } = definition;
    let name = name.name.as_str();
    if name == ROW_ID_COLUMN {
        let message = format!("column name \"{name}\" conflicts with a system column name");
        return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    }
    if compression.is_some() {
        return Err(Error::unsupported("column option COMPRESSION is not supported"));
    }
    if !foreign_options.is_empty() {
        return Err(Error::unsupported("OPTIONS is not supported for columns"));
    }
    let declared = ty.as_ref().ok_or_else(|| Error::internal("column definition has no type"))?;
    if let Some(ty) = types::serial_base_type(declared) {
        let sequence = sequence::define_serial(binder, table, name, &ty)?;
        return Ok(NewColumn { identity: Some((false, sequence)), ..plain(name, ty) });
    }
    Ok(match types::bare_name(declared).and_then(leaderless::crdt_column_type) {
        Some((merge, ty)) => NewColumn { merge: Some(merge), ..plain(name, ty) },
        None => {
            let ty = types::column_type(binder, declared)?;
            NewColumn { collation: collation::resolve(binder, collation.as_ref(), ty.ty.id)?, ..ty.column(name) }
        }
    })
}

//! ALTER TABLE … ADD COLUMN.

use super::alter_column::describe;
use super::{alter_constraint, object_names};
use crate::ddl::clauses::{expression, generated, leaderless, types, validation};
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, rebuild};
use crate::ddl::{Binder, BoundDdl, CopyRole};
use atoll_model::{Error, ErrorKind, NewColumn, NewLayout, Result, SqlType, Table, TableChange, Value};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{ColumnDefinition, ExprKind, Literal};

pub(super) fn add_column(
    binder: &Binder<'_>,
    table: &Table,
    definition: &ColumnDefinition,
    bound: &mut BoundDdl,
) -> Result<()> {
    let catalog = binder.catalog;
    let name = definition.name.name.as_str();
    let mut column = column::define(binder, &table.name, definition)?;
    if table.position_of(name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateColumn, describe(table, name, "already exists")));
    }
    let mut referenced = definition
        .constraints
        .iter()
        .flat_map(|syntax| object_names::referenced_columns(binder, &table.name, syntax, Some(name)));
    if (!table.can_hold_object_ids(catalog, name) || referenced.any(|(_, (_, parent))| parent.ty == SqlType::Text))
        && let Some(message) = types::store_names(binder, &mut column)?
    {
        bound.warning("01000", message);
    }
    generated::bind(binder, table, &mut column)?;
    let mut preview = CatalogPreview::new(binder, bound);
    let require_empty = |error: Error| validation::no_rows(catalog, &table.name, None, error);
    // The default is stored text, but is evaluated in the session's time zone.
    let stored = Binder { identity: &validation::stored_path(binder.identity), text: "", ..*binder };
    match (
        constant_value(&stored, &column).map_err(Error::without_position)?,
        atoll_model::check_can_rebuild(catalog, table),
    ) {
        (Some(missing), _) => {
            let missing = leaderless::existing_value(&column, missing)?;
            if column.not_null && missing.is_null() {
                bound.steps.push(require_empty(validation::contains_nulls(&table.name, name)));
            }
            bound.alter(table, TableChange::AddColumn(NewColumn { missing, ..column }));
        }
        (None, Ok(())) => {
            let role = if column.default.is_some() { CopyRole::Caller } else { CopyRole::Owner };
            rebuild::rebuild(
                binder,
                table,
                NewLayout { columns: vec![column], ..rebuild::layout_of(table) },
                &[],
                role,
                bound,
            );
        }
        (None, Err(error)) => {
            bound.steps.push(require_empty(error));
            bound.alter(table, TableChange::AddColumn(column));
        }
    }
    if !(catalog.views().is_empty() && catalog.materialized().is_empty()) {
        let (after, _) = preview.table_after(bound, &table.name)?;
        atoll_query::references::check_new_column(binder.definitions, after.definitions, table.id)?;
    }
    for constraint in &definition.constraints {
        let (binder, table) = preview.table_after(bound, &table.name)?;
        alter_constraint::add(&binder, table, None, constraint, Some(name), bound)?;
    }
    Ok(())
}

/// Returns the value of a new column in the existing rows, or `None` if it must be computed for each row.
fn constant_value(binder: &Binder<'_>, column: &NewColumn) -> Result<Option<Value>> {
    let ty = ColumnType::of(binder.catalog, &column.ty, column.declared)?;
    let default = match (&column.default, ty.ty.domain()) {
        _ if column.identity.is_some() || column.expression.is_some() => return Ok(None),
        (Some(default), _) => parse_expression(default)?,
        (None, Some(domain)) => domain.default.clone().unwrap_or_else(|| ExprKind::Literal(Literal::Null).into()),
        (None, None) => return Ok(Some(Value::Null)),
    };
    if expression::is_volatile(binder, &default, &ty.ty)? {
        return Ok(None);
    }
    // A default that fails is an error only if the table has rows.
    Ok(binder.column_constant(&default, &ty).ok())
}

//! Binds ADD COLUMN, and ALTER COLUMN except for type changes.
//!
//! Invariant: a new column rewrites the table only if its value differs between rows. Otherwise the existing rows read
//! one constant, which the catalog stores.

use super::alter_constraint;
use super::column_type::{self, TypeChange};
use crate::ddl::admin::cascade;
use crate::ddl::clauses::{expression, generated, types, validation};
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, rebuild, sequence};
use crate::ddl::{Binder, BoundDdl, CopyRole};
use atoll_model::{
    Column, Error, ErrorKind, Generated, NewColumn, NewLayout, ObjectId, Result, Table, TableChange, Value,
};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{ColumnAction, ColumnDefinition, ExprKind, Identity, IdentityChange, Literal};

pub(super) fn add_column(
    binder: &Binder<'_>,
    table: &Table,
    definition: &ColumnDefinition,
    bound: &mut BoundDdl,
) -> Result<()> {
    let (catalog, name) = (binder.catalog, definition.name.name.as_str());
    let mut column = column::define(binder, &table.name, definition)?;
    if table.position_of(name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateColumn, describe(table, name, "already exists")));
    }
    if !table.can_hold_object_ids(catalog, name)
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

fn describe(table: &Table, column: &str, state: &str) -> String {
    format!("column \"{column}\" of relation \"{}\" {state}", table.name)
}

pub(super) fn alter_column(
    binder: &Binder<'_>,
    table: &Table,
    name: &str,
    action: &ColumnAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    use ColumnAction::{
        AddIdentity, AlterIdentity, DropDefault, DropExpression, DropIdentity, DropNotNull, SetDefault, SetNotNull,
    };
    let (stored, column) = (column::find(table, name)?, name.to_owned());
    let (is_identity, is_generated) = (binder.catalog.sequences().is_identity(stored), stored.expression.is_some());
    let mut not_applicable = |if_exists: bool, state: &str| {
        let message = describe(table, name, state);
        bound.notice("00000", format!("{message}, skipping"));
        if if_exists { Ok(()) } else { Err(Error::new(ErrorKind::NotInPrerequisiteState, message)) }
    };
    let change = match action {
        SetDefault(_) | DropDefault | DropNotNull if matches!(stored.generated, Some(Generated::Always(_))) => {
            return Err(Error::new(ErrorKind::Syntax, describe(table, name, "is an identity column")));
        }
        SetDefault(_) | DropDefault if is_generated => {
            return Err(Error::new(ErrorKind::Syntax, describe(table, name, "is a generated column")));
        }
        DropExpression { if_exists } if !is_generated => {
            return not_applicable(*if_exists, "is not a stored generated column");
        }
        ColumnAction::SetExpression(_) if !is_generated => return not_applicable(false, "is not a generated column"),
        ColumnAction::SetExpression(value) => {
            let mut new = NewColumn { expression: Some(value.to_string()), ..rebuild::same_type(stored) };
            generated::bind_in(binder, &atoll_query::schema::row_of(binder.catalog, table)?, &mut new)?;
            column_type::apply(binder, table, &[TypeChange::of_values(binder, stored, value)?], bound)?;
            TableChange::SetExpression { column, expression: new.expression.unwrap_or_default() }
        }
        DropIdentity { if_exists } if !is_identity => return not_applicable(*if_exists, "is not an identity column"),
        AlterIdentity(_) if !is_identity => return not_applicable(false, "is not an identity column"),
        AlterIdentity(_) | DropIdentity { .. } => return alter_identity(binder, table, stored, action, bound),
        SetNotNull => {
            bound.steps.extend((!stored.not_null).then(|| validation::not_null(binder.catalog, &table.name, name)));
            TableChange::SetNotNull { column, not_null: true }
        }
        DropNotNull => TableChange::SetNotNull { column, not_null: false },
        SetDefault(expr) => {
            let ty = ColumnType::of(binder.catalog, &stored.ty, stored.declared)?;
            TableChange::SetDefault { column, default: expression::bind_default(binder, name, &ty, expr)? }
        }
        DropDefault => TableChange::SetDefault { column, default: None },
        DropExpression { .. } => TableChange::DropExpression(column),
        AddIdentity(Identity { always, options }) => {
            let sequence = sequence::define_owned(binder, &table.name, name, &stored.ty, options)?;
            TableChange::AddIdentity { column, always: *always, sequence }
        }
        _ => return Err(Error::unsupported("ALTER COLUMN … OPTIONS is not supported")),
    };
    if let Some(own) = binder.catalog.sequences().of_column(stored).filter(|_| is_identity)
        && matches!(action, SetDefault(_) | DropDefault | DropNotNull)
    {
        bound.warning("01000", describe(table, name, "is no longer an identity column"));
        sequence::clear_identity(own, bound)?;
    }
    bound.alter(table, change);
    Ok(())
}

/// Changes or drops the identity of a column.
fn alter_identity(
    binder: &Binder<'_>,
    table: &Table,
    column: &Column,
    action: &ColumnAction,
    bound: &mut BoundDdl,
) -> Result<()> {
    let own = binder
        .catalog
        .sequences()
        .of_column(column)
        .ok_or_else(|| Error::internal("identity column has no sequence"))?;
    let ColumnAction::AlterIdentity(changes) = action else {
        let objects = [ObjectId::Default(table.id, column.id), ObjectId::Relation(own.id)];
        return cascade::drop_with_dependents(binder, &objects, false, bound);
    };
    let mut options = vec![];
    for change in changes {
        match change {
            IdentityChange::Generated { always } => {
                bound.alter(table, TableChange::SetIdentity { column: column.name.clone(), always: *always });
            }
            IdentityChange::Sequence(option) => options.push(option.clone()),
        }
    }
    sequence::alter(binder, own, &options, bound)
}

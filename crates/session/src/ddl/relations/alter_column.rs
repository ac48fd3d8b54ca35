//! Binds ADD COLUMN, and ALTER COLUMN except for type changes.
//!
//! Invariant: a new column rewrites the table only if its value differs between rows. Otherwise the existing rows read
//! one constant, which the catalog stores.

use super::column_type::{self, TypeChange};
use crate::ddl::admin::cascade;
use crate::ddl::clauses::{expression, generated, validation};
use crate::ddl::table_parts::{column, rebuild, sequence};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{Column, Error, ErrorKind, Generated, NewColumn, ObjectId, Result, Table, TableChange};
use atoll_query::user_types::ColumnType;
use atoll_sql::syntax::tree::{ColumnAction, Identity, IdentityChange};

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
    let stored = column::find(table, name)?;
    let column = name.to_owned();
    let is_identity = binder.catalog.sequences().is_identity(stored);
    let is_generated = stored.expression.is_some();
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
            let is_known = stored.not_null || validation::is_proven_not_null(binder.catalog, table, name);
            bound.steps.extend((!is_known).then(|| validation::not_null(binder.catalog, &table.name, name)));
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
        // As in PostgreSQL, event triggers see a change of the column, not a drop of its sequence.
        return bound.replacing(|bound| cascade::drop_with_dependents(binder, &objects, false, bound));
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

pub(super) fn describe(table: &Table, column: &str, state: &str) -> String {
    format!("column \"{column}\" of relation \"{}\" {state}", table.name)
}

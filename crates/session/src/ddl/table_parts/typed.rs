//! Binds typed tables: CREATE TABLE … OF and ALTER TABLE … OF.
//!
//! Invariant: the columns of a typed table are the attributes of its type. Only ALTER TYPE … CASCADE changes them.

use super::column;
use crate::ddl::clauses::{type_definition, types};
use crate::ddl::names::{duplicate_column, wrong_kind};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, Column, Error, ErrorKind, NewColumn, NewTable, Privileges, RelationId, Result, Securable, Table,
    TableChange, TableProperties, TypeKind,
};
use atoll_query::user_types;
use atoll_sql::syntax::tree::{ConstraintKind, QualifiedName, TableElement};
use std::collections::HashSet;

/// Looks up a composite type, and returns a column for each of its attributes.
fn resolve(binder: &Binder<'_>, name: &QualifiedName) -> Result<(RelationId, Vec<NewColumn>)> {
    let not_composite = || wrong_kind(&name.name, "composite type");
    let Some(ty) = type_definition::find(binder, name)? else {
        let missing = Error::new(ErrorKind::UndefinedObject, format!("type \"{}\" does not exist", name.name));
        return Err(if binder.find_relation(name)?.is_some() { not_composite() } else { missing });
    };
    let TypeKind::Composite(attributes) = &ty.kind else { return Err(not_composite()) };
    let role = &*binder.identity.current_user;
    binder.catalog.security().check_privileges(role, Securable::Relation(ty.id), Privileges::USAGE)?;
    let mut columns = vec![];
    for own in attributes {
        columns.push(types::declared_type(binder, &user_types::resolve(binder.catalog, own.ty)?)?.column(&own.name));
    }
    Ok((ty.id, columns))
}

/// Gives a new table the columns of a type, with the options in `elements`. Returns the type.
pub(crate) fn add_columns(
    binder: &Binder<'_>,
    table: &mut NewTable,
    name: &QualifiedName,
    elements: &[TableElement],
) -> Result<RelationId> {
    let (ty, mut columns) = resolve(binder, name)?;
    let mut seen = HashSet::new();
    for element in elements {
        let TableElement::Column(definition) = element else { continue };
        let name = definition.name.name.as_str();
        let missing = || Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" does not exist"));
        let own = columns.iter_mut().find(|own| own.name == name).ok_or_else(missing)?;
        if !seen.insert(name) {
            return Err(duplicate_column(name));
        }
        let mut kinds = definition.constraints.iter().map(|constraint| &constraint.kind);
        if kinds.any(|kind| matches!(kind, ConstraintKind::Identity(_) | ConstraintKind::Generated(_))) {
            return Err(Error::unsupported("identity and generated columns are not supported on typed tables"));
        }
        *own = column::with_constraints(binder, &table.name, definition, own.clone())?;
    }
    table.columns = columns;
    Ok(ty)
}

/// Binds ALTER TABLE … OF, or NOT OF if there is no `name`.
pub(crate) fn set_type(
    binder: &Binder<'_>,
    table: &Table,
    name: Option<&QualifiedName>,
    bound: &mut BoundDdl,
) -> Result<()> {
    let properties = binder.catalog.annotations().properties_of(table.id);
    let (of_type, columns) = name.map(|name| resolve(binder, name)).transpose()?.unzip();
    if of_type.or(properties.of_type).is_none() {
        return Err(wrong_kind(&table.name, "typed table"));
    }
    let is_same = |(own, required): (&Column, &NewColumn)| {
        (&own.name, own.ty.exact(), &own.collation) == (&required.name, required.ty.exact(), &required.collation)
            && own.declared.map(|declared| declared.ty) == required.declared.map(|declared| declared.ty)
    };
    if let Some(columns) = columns
        && (column::visible(table).count() != columns.len() || !column::visible(table).zip(&columns).all(is_same))
    {
        let message = format!("columns of table \"{}\" do not match the attributes of the type", table.name);
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    bound.alter(table, TableChange::SetProperties(TableProperties { of_type, ..properties }));
    Ok(())
}

/// Rejects an action, such as "add column to", on a typed table.
pub(crate) fn check_untyped(catalog: &Catalog, table: RelationId, action: &str) -> Result<()> {
    if catalog.annotations().properties_of(table).of_type.is_some() {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("cannot {action} typed table")));
    }
    Ok(())
}

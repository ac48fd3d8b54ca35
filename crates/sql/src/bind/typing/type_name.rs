//! Resolves the names of types and tables, which do not depend on the query's scope.

use super::coerce;
use crate::algebra::Table;
use crate::bind::binder::{error_at, located};
use crate::bind::{Schema, installed, lenient};
use crate::catalog;
use crate::syntax::tree::{self, Literal, Name, Position, QualifiedName};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};
use std::sync::Arc;

const SYSTEM_SCHEMA: &str = "pg_catalog";

/// Joins the parts of a name with dots.
pub(crate) fn dotted(qualifiers: &[Name], name: &str) -> String {
    qualifiers.iter().map(Name::as_str).chain([name]).collect::<Vec<_>>().join(".")
}

/// Returns the schema among the qualifiers of `name`, after checking the database before it.
pub(crate) fn schema_of<'a>(
    schema: &dyn Schema,
    qualifiers: &'a [Name],
    name: &str,
    position: Position,
) -> Result<Option<&'a str>> {
    match qualifiers {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        [database, last] if database == schema.database() => Ok(Some(last)),
        [_, _] => {
            let message = format!("cross-database references are not implemented: {}", dotted(qualifiers, name));
            Err(error_at(position, ErrorKind::NotSupported, message))
        }
        _ => {
            let message = format!("improper qualified name (too many dotted names): {}", dotted(qualifiers, name));
            Err(error_at(position, ErrorKind::Syntax, message))
        }
    }
}

/// Returns true if `name` can refer to a built-in object. Its schema must exist.
pub(crate) fn is_built_in(schema: &dyn Schema, name: &QualifiedName) -> Result<bool> {
    match schema_of(schema, &name.qualifiers, &name.name, name.position)? {
        None | Some(SYSTEM_SCHEMA) => Ok(true),
        Some(other) if schema.has_schema(other) => Ok(false),
        Some(other) => {
            Err(error_at(name.position, ErrorKind::InvalidSchema, format!("schema \"{other}\" does not exist")))
        }
    }
}

pub(crate) fn find_table(schema: &dyn Schema, name: &QualifiedName) -> Result<Option<Arc<Table>>> {
    match schema_of(schema, &name.qualifiers, &name.name, name.position)? {
        Some(qualifier) => schema.table(qualifier, &name.name),
        None => {
            let path = schema.search_path();
            let implicit = path.iter().all(|entry| entry != SYSTEM_SCHEMA).then_some(SYSTEM_SCHEMA);
            let mut entries = implicit.into_iter().chain(path.iter().map(Name::as_str));
            entries.find_map(|entry| schema.table(entry, &name.name).transpose()).transpose()
        }
    }
}

/// System views of PostgreSQL 16 to 18.
const UNSUPPORTED_VIEWS: [&str; 4] = ["pg_aios", "pg_stat_checkpointer", "pg_stat_io", "pg_wait_events"];

pub(crate) fn table(schema: &dyn Schema, name: &QualifiedName) -> Result<Arc<Table>> {
    find_table(schema, name)?.ok_or_else(|| {
        if UNSUPPORTED_VIEWS.contains(&name.name.as_str())
            && name.qualifiers.last().is_none_or(|qualifier| qualifier.as_str() == SYSTEM_SCHEMA)
        {
            return error_at(name.position, ErrorKind::NotSupported, format!("view {} is not supported", name.name));
        }
        let message = format!("relation \"{}\" does not exist", dotted(&name.qualifiers, &name.name));
        error_at(name.position, ErrorKind::UndefinedTable, message)
    })
}

/// Finds a user-defined type. The name of a table stands for the type of its rows.
pub(crate) fn find_user_type(schema: &dyn Schema, name: &QualifiedName) -> Result<Option<Type>> {
    let exact = |entry: &str, name: &str| match schema.user_type(entry, name)? {
        None => schema.table(entry, name).map(|table| table.map(|table| table.row_type())),
        found => Ok(found),
    };
    let find = |entry: &str| match (exact(entry, &name.name)?, name.name.strip_prefix('_')) {
        (None, Some(element)) => exact(entry, element).map(|element| element?.array()),
        (found, _) => Ok(found),
    };
    if let Some(qualifier) = schema_of(schema, &name.qualifiers, &name.name, name.position)? {
        return find(qualifier);
    }
    let mut entries = schema.search_path().iter().map(Name::as_str).chain([SYSTEM_SCHEMA]);
    entries.find_map(|entry| find(entry).transpose()).transpose()
}

/// Resolves a type.
pub(crate) fn resolve(schema: &dyn Schema, name: &tree::TypeName) -> Result<Type> {
    let position = name.name.position;
    let missing = || {
        let brackets = if name.array_bounds.is_empty() { "" } else { "[]" };
        let written = dotted(&name.name.qualifiers, &name.name.name);
        error_at(position, ErrorKind::UndefinedObject, format!("type \"{written}{brackets}\" does not exist"))
    };
    let built_in = if is_built_in(schema, &name.name)? { catalog::type_named(&name.name.name) } else { None };
    let mut ty = match built_in {
        Some(id) => Type::from(id),
        None => match find_user_type(schema, &name.name)? {
            Some(ty) => ty,
            None if let Some(id) = installed::type_named(schema, &name.name) => id.into(),
            None => lenient::type_named(schema, &name.name).ok_or_else(missing)?.into(),
        },
    };
    if !name.array_bounds.is_empty() {
        ty = if ty.domain().is_some() { coerce::array_type(&ty, position)? } else { ty.array().ok_or_else(missing)? };
    }
    if !name.modifiers.is_empty() {
        if ty.user.is_some() {
            return Err(error_at(
                position,
                ErrorKind::Syntax,
                format!("type modifier is not allowed for type \"{ty}\""),
            ));
        }
        let arguments = name.modifiers.iter().map(modifier_argument).collect::<Result<Vec<_>>>();
        ty = arguments.and_then(|arguments| Type::from_arguments(ty.id, &arguments)).map_err(located(position))?;
    }
    check_supported(&ty).map_err(located(position))?;
    Ok(ty)
}

fn modifier_argument(argument: &tree::Expr) -> Result<i32> {
    match &argument.kind {
        tree::ExprKind::Literal(Literal::Integer(value)) => Ok(*value),
        tree::ExprKind::Literal(Literal::Number(text) | Literal::String(text)) => atoll_model::text::parse_i32(text),
        tree::ExprKind::Column(names) if names.len() == 1 => atoll_model::text::parse_i32(&names[0]),
        _ => Err(atoll_model::Error::new(ErrorKind::Syntax, "type modifiers must be simple constants or identifiers")),
    }
}

/// Rejects a type that has no representation.
pub(super) fn check_supported(ty: &Type) -> Result<()> {
    if ty.is_supported() {
        return Ok(());
    }
    Err(atoll_model::Error::unsupported(format!("type {} is not supported", ty.id)))
}

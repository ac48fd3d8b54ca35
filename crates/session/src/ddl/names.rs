//! Converts between the names in statements and the names in the catalog.
//!
//! Invariant: DDL can name only the relations of schema `public`. The catalog stores those without their schema.

use atoll_model::{ColumnId, Error, ErrorKind, Result, SYSTEM_SCHEMA, Table};
use atoll_query::names::{DATABASE, PUBLIC};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Name, ObjectName, QualifiedName};

/// Returns true if the schema exists. The set of schemas is fixed.
pub(super) fn is_schema(name: &str) -> bool {
    matches!(name, PUBLIC | "pg_catalog" | "information_schema" | "atoll")
}

/// Returns the schema that a relation's name refers to. The quoted name `"atoll.t"` counts as a table of `atoll`.
fn schema_of(name: &QualifiedName) -> Result<&str> {
    let schema = match name.qualifiers.as_slice() {
        [] => PUBLIC,
        [schema] => schema.as_str(),
        [database, schema] if database == DATABASE => schema.as_str(),
        [_, _] => return Err(Error::unsupported(format!("cross-database references are not implemented: {name}"))),
        _ => {
            let message = format!("improper relation name (too many dotted names): {name}");
            return Err(Error::new(ErrorKind::Syntax, message));
        }
    };
    Ok(if name.name.starts_with(SYSTEM_SCHEMA) { "atoll" } else { schema })
}

/// Resolves the name of a relation in schema `public`. Fails with 42501 for a system schema, and with 3F000 for an
/// unknown one.
pub(crate) fn relation_name(name: &QualifiedName) -> Result<String> {
    match schema_of(name)? {
        PUBLIC => Ok(name.name.to_string()),
        schema if is_schema(schema) => {
            Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for schema {schema}")))
        }
        schema => Err(Error::new(ErrorKind::InvalidSchema, format!("schema \"{schema}\" does not exist"))),
    }
}

/// Like [`relation_name`], but fails with 0A000 for any other schema. CREATE TABLE and Atoll's own statements use it.
pub(crate) fn own_name(name: &QualifiedName) -> Result<String> {
    match schema_of(name)? {
        PUBLIC => Ok(name.name.to_string()),
        "pg_temp" => Err(Error::unsupported("temporary tables are not supported")),
        schema => Err(Error::unsupported(format!("schema \"{schema}\" is not supported in this statement"))
            .detail("All tables are in schema \"public\".")),
    }
}

/// Returns the name of an object whose kind has plain names.
pub(crate) fn plain_name(name: &ObjectName) -> Result<&QualifiedName> {
    match name {
        ObjectName::Plain(name) => Ok(name),
        _ => Err(Error::internal("object name does not match the kind of object")),
    }
}

/// Returns the name by which a generated statement refers to a relation of the catalog.
pub(crate) fn table_name(name: &str) -> QualifiedName {
    match name.strip_prefix(SYSTEM_SCHEMA) {
        Some(name) => build::qualified_name("atoll", name),
        None => build::qualified_name(PUBLIC, name),
    }
}

/// Splits `table.column`.
pub(super) fn split_column(name: &QualifiedName) -> Result<(QualifiedName, String)> {
    let mut qualifiers = name.qualifiers.clone();
    let table = qualifiers.pop().ok_or_else(|| Error::new(ErrorKind::Syntax, "column name must be qualified"))?;
    Ok((QualifiedName { qualifiers, name: table, position: name.position }, name.name.to_string()))
}

pub(super) fn strings(names: &[Name]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

pub(super) fn column_names(table: &Table, ids: &[ColumnId]) -> Vec<String> {
    ids.iter().filter_map(|id| table.position(*id)).map(|position| table.columns[position].name.clone()).collect()
}

/// Returns the error for a relation that does not exist.
pub(crate) fn undefined_table(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist"))
}

/// Returns the error for a relation that is not of the given kind.
pub(super) fn wrong_kind(name: &str, kind: &str) -> Error {
    let article = if kind == "index" { "an" } else { "a" };
    Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not {article} {kind}"))
}

pub(super) fn duplicate_column(name: &str) -> Error {
    Error::new(ErrorKind::DuplicateColumn, format!("column \"{name}\" specified more than once"))
}

//! Resolves the names of schema objects, and generates names for those that a statement creates implicitly.

use super::catalog::{Object, SYSTEM_SCHEMA, TEMPORARY_SCHEMA};
use super::scope::Scope;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::bind::Schema;
use atoll_sql::syntax::tree::{Name, Persistence, QualifiedName};

const MAX_NAME_BYTES: usize = 63;

/// Returns the object with the given name, if there is one.
pub(super) fn find<'a>(scope: &'a Scope<'_>, name: &QualifiedName) -> Result<Option<&'a Object>> {
    Ok(match written_schema(scope, name)? {
        Some(schema) => scope.catalog.find(&schema, &name.name),
        None => find_unqualified(scope, &name.name),
    })
}

/// Looks a name up in the search path.
pub(super) fn find_unqualified<'a>(scope: &'a Scope<'_>, name: &str) -> Option<&'a Object> {
    scope.search_path().iter().find_map(|schema| scope.catalog.find(schema, name))
}

/// Returns the object with the given name, or 42P01.
pub(super) fn require(scope: &Scope<'_>, name: &QualifiedName) -> Result<Object> {
    find(scope, name)?.cloned().ok_or_else(|| {
        let parts: Vec<&str> = name.qualifiers.iter().chain([&name.name]).map(Name::as_str).collect();
        Error::new(ErrorKind::UndefinedTable, format!("relation \"{}\" does not exist", parts.join(".")))
    })
}

/// Returns the first schema of the search path that exists.
pub(super) fn current_schema(scope: &Scope<'_>) -> Option<Name> {
    scope.configuration.schemas(&scope.session.user).into_iter().find(|schema| scope.has_schema(schema))
}

/// Returns the schema in which a new object is created.
pub(super) fn schema_for(scope: &Scope<'_>, name: &QualifiedName, persistence: Persistence) -> Result<Name> {
    let written = written_schema(scope, name)?;
    if persistence == Persistence::Temporary {
        if written.is_some_and(|schema| schema != TEMPORARY_SCHEMA) {
            let message = "cannot create temporary relation in non-temporary schema";
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
        return Ok(TEMPORARY_SCHEMA.into());
    }
    match written.or_else(|| current_schema(scope)) {
        Some(schema) if schema == SYSTEM_SCHEMA => {
            let message = format!("permission denied to create \"{schema}.{}\"", name.name);
            Err(Error::new(ErrorKind::InsufficientPrivilege, message))
        }
        Some(schema) => Ok(schema),
        None => Err(Error::new(ErrorKind::InvalidSchema, "no schema has been selected to create in")),
    }
}

fn written_schema(scope: &Scope<'_>, name: &QualifiedName) -> Result<Option<Name>> {
    let schema = match name.qualifiers.as_slice() {
        [] => return Ok(None),
        [schema] => schema,
        [database, schema] if *database == scope.session.database => schema,
        [_, _] => return Err(Error::unsupported(format!("cross-database references are not implemented: {name}"))),
        _ => {
            let message = format!("improper qualified name (too many dotted names): {name}");
            return Err(Error::new(ErrorKind::Syntax, message));
        }
    };
    if scope.has_schema(schema) { Ok(Some(schema.clone())) } else { Err(missing_schema(schema)) }
}

pub(super) fn missing_schema(name: &str) -> Error {
    Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist"))
}

/// Returns `table_columns_label`, shortened to fit into a name. A number is appended if the name is taken.
pub(super) fn generate(table: &str, columns: &[&str], label: &str, is_taken: impl Fn(&str) -> bool) -> Name {
    let mut number = 0;
    loop {
        let label = if number == 0 { label.to_owned() } else { format!("{label}{number}") };
        let mut first = table.to_owned();
        let mut second = columns.join("_");
        let available = MAX_NAME_BYTES - label.len() - if columns.is_empty() { 1 } else { 2 };
        while first.len() + second.len() > available {
            let longer = if first.len() > second.len() { &mut first } else { &mut second };
            longer.pop();
        }
        let name = if columns.is_empty() { format!("{first}_{label}") } else { format!("{first}_{second}_{label}") };
        if !is_taken(&name) {
            return name.into();
        }
        number += 1;
    }
}

/// Splits a dotted name that is given as a string, as in `'public."T"'::regclass`.
pub(super) fn split(text: &str) -> Result<Vec<Name>> {
    let invalid = || Error::new(ErrorKind::InvalidName, "invalid name syntax");
    let mut names = Vec::new();
    let mut rest = text.trim_ascii_start();
    loop {
        let (name, tail) = leading_identifier(rest).ok_or_else(invalid)?;
        names.push(name);
        match tail.trim_ascii_start() {
            "" => return Ok(names),
            tail => rest = tail.strip_prefix('.').ok_or_else(invalid)?.trim_ascii_start(),
        }
    }
}

fn leading_identifier(text: &str) -> Option<(Name, &str)> {
    let Some(mut rest) = text.strip_prefix('"') else {
        let end = text.find(|c: char| c == '.' || c.is_ascii_whitespace()).unwrap_or(text.len());
        return (end > 0).then(|| (Name::from(text[..end].to_ascii_lowercase()), &text[end..]));
    };
    let mut name = String::new();
    loop {
        let (part, tail) = rest.split_once('"')?;
        name.push_str(part);
        let Some(after_doubled_quote) = tail.strip_prefix('"') else { return Some((Name::from(name), tail)) };
        name.push('"');
        rest = after_doubled_quote;
    }
}

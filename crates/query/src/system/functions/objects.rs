//! Converts between the names and the OIDs of objects, for `regclass`, `regtype` and the other aliases of `oid`.
//!
//! Invariant: as in PostgreSQL, every OID is accepted and prints as a number if it has no object. A name must exist.

use super::{Call, CallContext, Code};
use crate::names::{DATABASE, PUBLIC};
use crate::system::definitions::{self, SCHEMAS};
use atoll_model::{Error, ErrorKind, RelationId, RelationName, Result, SYSTEM_SCHEMA, Sequence};
use atoll_sql::catalog::{self, Function, TypeId};
use atoll_sql::syntax::{MAX_NAME_BYTES, parse_type, quote_identifier};
use atoll_sql::types::{Datum, Type};

const PG_CATALOG: &str = "pg_catalog";

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "regclass" | "regclassin" | "regconfigin" | "regdictionaryin" | "regnamespacein" | "regoperatorin"
        | "regoperin" | "regprocedurein" | "regprocin" | "regrolein" | "regtypein" => input,
        "to_regclass" | "to_regnamespace" | "to_regrole" | "to_regtype" => find_or_null,
        _ => return None,
    };
    Some(code)
}

/// Reads a name or an OID.
fn input(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let ty = call.function.result;
    let oid = match call.argument::<&str>(0)? {
        "-" => 0,
        text if text.parse::<i64>().is_ok() => Datum::parse(text, &TypeId::OID.into(), cx.settings)?.get()?,
        text => find(cx, ty, text)?,
    };
    Ok(named(cx, ty, oid))
}

fn find_or_null(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    const MISSING: [ErrorKind; 3] = [ErrorKind::UndefinedTable, ErrorKind::UndefinedObject, ErrorKind::InvalidSchema];
    match find(cx, call.function.result, call.argument(0)?) {
        Err(error) if MISSING.contains(&error.kind()) => Ok(Datum::Null),
        oid => Ok(named(cx, call.function.result, oid?)),
    }
}

/// Returns the OID of the object that `text` names. `ty` determines the kind of object.
fn find(cx: &CallContext<'_>, ty: TypeId, text: &str) -> Result<u32> {
    match ty {
        TypeId::REGCLASS => relation_oid(cx, text),
        TypeId::REGTYPE => type_oid(text),
        TypeId::REGNAMESPACE => schema_oid(&simple_name(text)?),
        TypeId::REGROLE => Ok(definitions::role_oid(cx.catalog, &cx.catalog.role_named(&simple_name(text)?)?.name)),
        TypeId::REGPROC => function_oid(text),
        _ => Err(Error::unsupported(format!("input of names for type {ty} is not supported"))),
    }
}

/// Returns an OID as a value of `ty`, which is an alias of `oid`.
pub(super) fn named(cx: &CallContext<'_>, ty: TypeId, oid: u32) -> Datum {
    let name = match ty {
        _ if oid == 0 => Some("-".to_owned()),
        TypeId::REGCLASS => relation_name(cx, oid),
        TypeId::REGTYPE => TypeId::from_oid(oid).map(|id| id.to_string()),
        TypeId::REGNAMESPACE => SCHEMAS.iter().find(|schema| schema.1 == oid).map(|schema| schema.0.to_owned()),
        TypeId::REGROLE => definitions::role_by_oid(cx.catalog, oid).map(|name| quote_identifier(name).into_owned()),
        TypeId::REGPROC => function_name(oid),
        TypeId::REGPROCEDURE => catalog::function(oid).map(signature),
        _ => None,
    };
    Datum::NamedOid(oid, name.unwrap_or_else(|| oid.to_string()).into())
}

/// Returns the OID of a relation that an argument gives by name or by OID.
pub(super) fn relation(cx: &CallContext<'_>, argument: &Datum) -> Result<u32> {
    match argument {
        Datum::Text(name) => name.parse().or_else(|_| relation_oid(cx, name)),
        oid => oid.get(),
    }
}

/// Returns the sequence that a `regclass` value refers to.
pub(super) fn sequence<'a>(cx: &CallContext<'a>, relation: &Datum) -> Result<&'a Sequence> {
    let oid = relation.get()?;
    cx.catalog.sequences.get(&RelationId(oid)).map(|sequence| &**sequence).ok_or_else(|| match relation_name(cx, oid) {
        Some(name) => Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is not a sequence")),
        None => Error::new(ErrorKind::UndefinedTable, format!("relation with OID {oid} does not exist")),
    })
}

fn relation_oid(cx: &CallContext<'_>, text: &str) -> Result<u32> {
    let (schema, name) = qualified_name(text)?;
    let in_public = || definitions::relation_oid_by_name(cx.catalog, &RelationName::public(&name));
    let oid = match schema.as_deref() {
        None => cx.relations.system_oid(PG_CATALOG, &name).or_else(in_public),
        Some(PUBLIC) => in_public(),
        // The catalog names of internal tables include their schema.
        Some(schema) => cx
            .relations
            .system_oid(schema, &name)
            .or_else(|| cx.catalog.table(RelationName::public(&format!("{schema}.{name}"))).map(|table| table.id.0)),
    };
    oid.ok_or_else(|| {
        let qualifier = schema.map(|schema| schema + ".").unwrap_or_default();
        Error::new(ErrorKind::UndefinedTable, format!("relation \"{qualifier}{name}\" does not exist"))
    })
}

fn relation_name(cx: &CallContext<'_>, oid: u32) -> Option<String> {
    if let Some(name) = definitions::relation_name_by_oid(cx.catalog, oid) {
        return Some(match name.strip_prefix(SYSTEM_SCHEMA) {
            Some(internal) => format!("{SYSTEM_SCHEMA}{}", quote_identifier(internal)),
            None => quote_identifier(&name).into_owned(),
        });
    }
    let (schema, name) = cx.relations.system_name(oid)?;
    Some(if schema == PG_CATALOG { name.to_owned() } else { format!("{schema}.{name}") })
}

pub(super) fn schema_oid(name: &str) -> Result<u32> {
    let oid = SCHEMAS.iter().find(|schema| schema.0 == name).map(|schema| schema.1);
    oid.ok_or_else(|| Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist")))
}

fn type_oid(text: &str) -> Result<u32> {
    // The position of the parser's error would refer to `text` and not to the statement.
    let ty = parse_type(text).map_err(|_| Error::new(ErrorKind::Syntax, format!("invalid type name \"{text}\"")))?;
    catalog::type_named(&ty.name.name)
        .filter(|id| id.info().pseudo || Type::from(*id).is_supported())
        .filter(|_| ty.name.qualifiers.last().is_none_or(|schema| schema.as_str() == PG_CATALOG))
        .and_then(|id| if ty.array_bounds.is_empty() { Some(id) } else { id.array() })
        .map(TypeId::oid)
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("type \"{text}\" does not exist")))
}

/// Returns the `regproc` value of a built-in function. Its OID is 0 if the catalog lacks the function.
pub fn regproc(name: &str) -> Datum {
    Datum::NamedOid(function_oid(name).unwrap_or(0), name.into())
}

/// The catalog omits the receive functions of types. Each has the OID before that of the type's send function.
fn function_oid(text: &str) -> Result<u32> {
    let (schema, name) = qualified_name(text)?;
    let (overloads, offset) = match name.strip_suffix("recv") {
        Some(prefix) => (catalog::functions_named(&format!("{prefix}send")), 1),
        None => (catalog::functions_named(&name), 0),
    };
    let mut overloads = overloads.iter().filter(|function| function.schema == schema.as_deref().unwrap_or(PG_CATALOG));
    match (overloads.next(), overloads.next()) {
        (Some(function), None) => Ok(function.oid - offset),
        (None, _) => Err(Error::new(ErrorKind::UndefinedFunction, format!("function \"{text}\" does not exist"))),
        _ => Err(Error::new(ErrorKind::AmbiguousFunction, format!("more than one function named \"{text}\""))),
    }
}

fn function_name(oid: u32) -> Option<String> {
    match catalog::function(oid) {
        Some(function) => Some(function.name.to_owned()),
        None => Some(format!("{}recv", catalog::function(oid.checked_add(1)?)?.name.strip_suffix("send")?)),
    }
}

fn signature(function: &Function) -> String {
    let arguments: Vec<String> = function.arguments.iter().map(TypeId::to_string).collect();
    format!("{}({})", quote_identifier(function.name), arguments.join(","))
}

fn simple_name(text: &str) -> Result<String> {
    match identifier(text) {
        Some((name, "")) => Ok(name),
        _ => Err(invalid_name()),
    }
}

/// Splits `[[database.]schema.]name` into the schema, which must exist, and the name.
fn qualified_name(text: &str) -> Result<(Option<String>, String)> {
    let (mut name, mut rest) = identifier(text).ok_or_else(invalid_name)?;
    let (mut database, mut schema) = (None::<String>, None::<String>);
    while !rest.is_empty() {
        if database.is_some() {
            let message = format!("improper qualified name (too many dotted names): {text}");
            return Err(Error::new(ErrorKind::Syntax, message));
        }
        database = schema.replace(name);
        (name, rest) = rest.strip_prefix('.').and_then(identifier).ok_or_else(invalid_name)?;
    }
    if database.is_some_and(|database| database != DATABASE) {
        return Err(Error::unsupported(format!("cross-database references are not implemented: \"{text}\"")));
    }
    schema.as_deref().map(schema_oid).transpose()?;
    Ok((schema, name))
}

/// Reads an identifier, and returns it with the rest of the text. Unlike in a statement, a keyword or a special
/// character needs no quotes.
fn identifier(text: &str) -> Option<(String, &str)> {
    let mut rest = text.trim_ascii_start();
    let mut name = String::new();
    if !rest.starts_with('"') {
        let (word, after) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
        (name, rest) = (word.trim_ascii_end().to_ascii_lowercase(), after);
    }
    while let Some(quoted) = rest.strip_prefix('"') {
        let (part, after) = quoted.split_once('"')?;
        name.push_str(part);
        name.extend(after.starts_with('"').then_some('"'));
        rest = after;
    }
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    (!name.is_empty()).then_some((name, rest.trim_ascii_start()))
}

fn invalid_name() -> Error {
    Error::new(ErrorKind::InvalidName, "invalid name syntax")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_folded_and_unquoted() {
        let split = |text| qualified_name(text).map_err(|error| error.kind().sqlstate());
        assert_eq!(split(" Order "), Ok((None, "order".into())));
        assert_eq!(split(r#"atoll.PUBLIC . "A.""b""#), Ok((Some("public".into()), "A.\"b".into())));
        for (text, state) in [("", "42602"), ("\"a", "42602"), ("a.", "42602"), ("a.b", "3F000"), ("a.b.c.d", "42601")]
        {
            assert_eq!(split(text), Err(state), "{text}");
        }
    }

    #[test]
    fn types_and_functions_have_postgresql_oids() -> Result<()> {
        assert_eq!([type_oid("character varying(3)[]")?, type_oid("\"char\"")?], [1015, 18]);
        assert_eq!([function_oid("pg_catalog.array_in")?, function_oid("array_recv")?], [750, 2400]);
        assert_eq!(function_name(2400).as_deref(), Some("array_recv"));
        Ok(())
    }
}

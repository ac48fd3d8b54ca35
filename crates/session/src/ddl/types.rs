//! Resolves the types of columns.
//!
//! Invariant: a type that tables cannot store is rejected, except for the types of PostgreSQL's system catalogs. Of
//! those, `oid` is stored as `bigint` and the others as text.

use atoll_model::{Error, ErrorKind, Result, SqlType, text};
use atoll_query::datums::{self, MAX_PRECISION};
use atoll_sql::catalog;
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal, QualifiedName, TypeName};
use atoll_sql::types::Type;

/// The first modifier of `interval(p)`, which does not restrict the fields.
const ALL_INTERVAL_FIELDS: i32 = 0x7FFF;

/// Resolves the declared type of a column.
pub(crate) fn sql_type(name: &TypeName) -> Result<SqlType> {
    let TypeName { name, modifiers, array_bounds, set_of } = name;
    if *set_of {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, "a column cannot be declared SETOF"));
    }
    let arguments = modifiers.iter().map(modifier_argument).collect::<Result<Vec<_>>>()?;
    let ty = with_modifiers(base_type(&name.name)?, &arguments)?;
    match array_bounds.len() {
        0 => Ok(ty),
        1 => Ok(SqlType::Array(Box::new(ty))),
        _ => Err(Error::unsupported("arrays of more than one dimension are not supported")),
    }
}

fn base_type(name: &str) -> Result<SqlType> {
    let ty = if name == "oid" { Some(SqlType::Int8) } else { SqlType::parse(name) };
    // Modifiers and brackets within a quoted name are part of the name.
    ty.filter(|_| !name.contains(['(', '['])).ok_or_else(|| {
        let message = match catalog::type_named(name) {
            Some(id) => format!("type {id} is not supported for columns"),
            None => format!("type \"{name}\" does not exist"),
        };
        Error::new(ErrorKind::UndefinedObject, message)
    })
}

fn modifier_argument(argument: &Expr) -> Result<i32> {
    match &argument.kind {
        ExprKind::Literal(Literal::Integer(value)) => Ok(*value),
        ExprKind::Literal(Literal::Number(digits) | Literal::String(digits)) => text::parse_i32(digits),
        _ => Err(Error::new(ErrorKind::Syntax, "type modifiers must be simple constants")),
    }
}

fn with_modifiers(base: SqlType, arguments: &[i32]) -> Result<SqlType> {
    if arguments.is_empty() {
        return Ok(base);
    }
    let ty = Type::from_arguments(datums::type_of(&base)?.id, arguments)?;
    match (&base, arguments) {
        (SqlType::Numeric(_), &[precision, ..]) if precision > i32::from(MAX_PRECISION) => {
            Err(Error::unsupported(format!("numeric of more than {MAX_PRECISION} digits is not supported")))
        }
        (SqlType::Numeric(_), &[precision, scale]) if !(0..=precision).contains(&scale) => {
            let message = format!("NUMERIC scale {scale} must be between 0 and precision {precision}");
            Err(Error::new(ErrorKind::InvalidParameterValue, message))
        }
        (SqlType::Interval, &[fields, ..]) if fields != ALL_INTERVAL_FIELDS => {
            Err(Error::unsupported(format!("type {ty} is not supported for columns")))
        }
        _ => datums::stored_type(&ty).ok_or_else(|| Error::internal(format!("type {ty} has no stored form"))),
    }
}

/// Returns the type of a column that holds a query's values of type `ty`.
pub(super) fn result_type(ty: &Type) -> Option<SqlType> {
    if let Some(id) = ty.id.element() {
        return Some(SqlType::Array(Box::new(result_type(&Type { id, ..ty.clone() })?)));
    }
    datums::stored_type(ty).or_else(|| match ty.id.info().name {
        "oid" => Some(SqlType::Int8),
        "bpchar" | "char" | "name" | "aclitem" | "pg_node_tree" => Some(SqlType::Text),
        name => name.starts_with("reg").then_some(SqlType::Text),
    })
}

/// Returns the name of a type that has no schema, modifiers or brackets.
pub(super) fn bare_name(ty: &TypeName) -> Option<&str> {
    let TypeName { name, modifiers, array_bounds, set_of } = ty;
    let is_bare = name.qualifiers.is_empty() && modifiers.is_empty() && array_bounds.is_empty() && !set_of;
    is_bare.then_some(name.name.as_str())
}

/// Returns the integer type underlying `smallserial`, `serial` or `bigserial`.
pub(super) fn serial_base_type(name: &TypeName) -> Option<SqlType> {
    match bare_name(name)? {
        "smallserial" | "serial2" => Some(SqlType::Int2),
        "serial" | "serial4" => Some(SqlType::Int4),
        "bigserial" | "serial8" => Some(SqlType::Int8),
        _ => None,
    }
}

/// Rejects a collation that does not compare bytewise.
pub(super) fn check_collation(collation: Option<&QualifiedName>) -> Result<()> {
    let Some(QualifiedName { qualifiers, name, .. }) = collation else { return Ok(()) };
    let is_bytewise = matches!(&*name.to_lowercase(), "c" | "posix" | "default" | "c.utf-8" | "c.utf8" | "ucs_basic");
    if is_bytewise && qualifiers.iter().all(|schema| schema == "pg_catalog") {
        return Ok(());
    }
    Err(Error::unsupported(format!("collation \"{name}\" is not supported"))
        .hint("Text is compared with the collation C."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_sql::syntax::parse_type;

    #[test]
    fn resolves_spellings_and_modifiers() -> Result<()> {
        for (name, ty) in [
            ("timestamp(0)", SqlType::Timestamp(Some(0))),
            ("timestamp(3) with time zone", SqlType::TimestampTz(Some(3))),
            ("timestamptz(9)", SqlType::TimestampTz(Some(6))),
            ("time(2) without time zone", SqlType::Time(Some(2))),
            ("time", SqlType::Time(None)),
            ("dec(5)", SqlType::Numeric(Some((5, 0)))),
            ("float(24)", SqlType::Float4),
            ("bpchar", SqlType::Char(1)),
            ("name", SqlType::Text),
            ("pg_catalog.oid", SqlType::Int8),
            ("interval(6)", SqlType::Interval),
            ("varchar(3)[2]", SqlType::Array(Box::new(SqlType::Varchar(Some(3))))),
        ] {
            assert_eq!(sql_type(&parse_type(name)?)?, ty, "{name}");
        }
        Ok(())
    }
}

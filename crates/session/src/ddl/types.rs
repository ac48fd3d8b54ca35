//! Resolves the types of columns.
//!
//! Invariant: a type that tables cannot store is rejected, except for the types of PostgreSQL's system catalogs. Of
//! those, `oid` and `xid` are stored as `bigint` and the others as text.

use atoll_model::{Catalog, Error, ErrorKind, ExactType, NewTable, Result, SiteEngine, SqlType, text};
use atoll_query::datums;
use atoll_sql::catalog;
use atoll_sql::syntax::tree::{Expr, ExprKind, Literal, QualifiedName, TypeName};
use atoll_sql::types::Type;

/// The first modifier of `interval(p)`, which does not restrict the fields.
const ALL_INTERVAL_FIELDS: i32 = 0x7FFF;

/// Resolves the declared type of a parameter or a sequence, which is never an exact type.
pub(crate) fn sql_type(name: &TypeName) -> Result<SqlType> {
    Ok(resolve(name)?.base())
}

/// Resolves the declared type of a new column.
pub(super) fn column_type(name: &TypeName, exact_types: bool) -> Result<SqlType> {
    if name.array_bounds.len() > 1 && !exact_types {
        return Err(needs_exact_types("an array of more than one dimension"));
    }
    for_new_column(&resolve(name)?, exact_types)
}

/// Returns the exact form of `ty` if `exact_types` is true. Otherwise returns its base type, provided that this has the
/// same modifier.
pub(super) fn for_new_column(ty: &SqlType, exact_types: bool) -> Result<SqlType> {
    if exact_types {
        return Ok(ty.exact());
    }
    let base = ty.base();
    if base.exact() == ty.exact() { Ok(base) } else { Err(needs_exact_types(&format!("type {ty}"))) }
}

/// Gives the `jsonb` columns of a primary key their base type if the table could be stored at MySQL, which cannot sort
/// exact `jsonb` values.
pub(super) fn narrow_key(catalog: &Catalog, table: &mut NewTable) {
    let has_mysql = catalog.sites.values().any(|site| site.engine == SiteEngine::Mysql);
    let Some((_, key)) = table.primary_key.as_ref().filter(|_| has_mysql) else { return };
    for column in table.columns.iter_mut().filter(|column| key.contains(&column.name)) {
        if column.ty == SqlType::Exact(ExactType::Jsonb) {
            column.ty = SqlType::Jsonb;
        }
    }
}

fn needs_exact_types(feature: &str) -> Error {
    Error::unsupported(format!("{feature} is not supported for this column"))
        .detail("It is not available while a node is down or runs an older release, or in a table adopted from MySQL.")
}

fn array_of(element: &SqlType) -> SqlType {
    SqlType::Exact(ExactType::Array(Box::new(element.exact())))
}

fn resolve(name: &TypeName) -> Result<SqlType> {
    let TypeName { name, modifiers, array_bounds, set_of } = name;
    if *set_of {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, "a column cannot be declared SETOF"));
    }
    let arguments = modifiers.iter().map(modifier_argument).collect::<Result<Vec<_>>>()?;
    let ty = with_modifiers(base_type(&name.name)?, &arguments)?;
    Ok(if array_bounds.is_empty() { ty } else { array_of(&ty) })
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
    let restricts_fields = base == SqlType::Interval && arguments[0] != ALL_INTERVAL_FIELDS;
    let stored = stored_type(&ty).filter(|_| !restricts_fields);
    stored.ok_or_else(|| Error::unsupported(format!("type {ty} is not supported for columns")))
}

/// Returns the type of a new column that holds a query's values of type `ty`.
pub(super) fn result_type(ty: &Type, exact_types: bool) -> Option<SqlType> {
    stored_type(ty).map(|ty| if exact_types { ty.exact() } else { ty.base() })
}

fn stored_type(ty: &Type) -> Option<SqlType> {
    if let Some(id) = ty.id.element().filter(|element| element.array() == Some(ty.id)) {
        return Some(array_of(&stored_type(&Type { id, ..ty.clone() })?));
    }
    let stored = datums::stored_type(ty);
    if stored == Some(SqlType::Numeric(None)) {
        return Some(SqlType::Exact(ExactType::Numeric(precision_and_scale(ty.modifier))));
    }
    stored.or_else(|| match ty.id.info().name {
        "oid" | "xid" => Some(SqlType::Int8),
        "bpchar" | "char" | "name" | "aclitem" | "pg_node_tree" | "int2vector" | "oidvector" => Some(SqlType::Text),
        name => name.starts_with("reg").then_some(SqlType::Text),
    })
}

/// Decodes the modifier of a `numeric`. After an offset of 4, it has the precision and a signed scale of 11 bits.
fn precision_and_scale(modifier: i32) -> Option<(u16, i16)> {
    let packed = modifier - 4;
    Some((u16::try_from(packed >> 16).ok()?, i16::try_from(((packed & 0x7ff) ^ 0x400) - 0x400).ok()?))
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
    fn columns_have_exact_types_only_where_they_are_supported() -> Result<()> {
        let numeric = |modifier| SqlType::Exact(ExactType::Numeric(modifier));
        let array = |element| SqlType::Exact(ExactType::Array(Box::new(element)));
        for (name, exact, base) in [
            ("numeric", numeric(None), Some(SqlType::Numeric(None))),
            ("numeric(38, 2)", SqlType::Numeric(Some((38, 2))), Some(SqlType::Numeric(Some((38, 2))))),
            ("numeric(39, 2)", numeric(Some((39, 2))), None),
            ("numeric(3, -2)[]", array(numeric(Some((3, -2)))), None),
            ("jsonb[]", array(SqlType::Exact(ExactType::Jsonb)), Some(SqlType::Array(Box::new(SqlType::Jsonb)))),
            ("int[][]", array(SqlType::Int4), None),
        ] {
            assert_eq!(column_type(&parse_type(name)?, true)?, exact, "{name}");
            assert_eq!(column_type(&parse_type(name)?, false).ok(), base, "{name}");
        }
        Ok(())
    }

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

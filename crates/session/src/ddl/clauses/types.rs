//! Resolves the types of columns.
//!
//! Invariant: a type that sites do not know is stored as its text, and the column keeps it as its declared type. The
//! aliases of `oid` are stored as object IDs. If those IDs can change, the column is of type `text`.

use crate::ddl::Binder;
use atoll_model::{
    Catalog, DeclaredType, Error, ErrorKind, ExactType, NewColumn, NewTable, Privileges, Result, Securable, SiteEngine,
    SqlType, StoredComparison,
};
use atoll_ports::session::ParameterType;
use atoll_query::datums;
use atoll_query::schema::{CatalogSchema, DEFINITION_SETTINGS};
use atoll_query::user_types::{self, ColumnType};
use atoll_sql::bind::Context;
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::syntax::tree::TypeName;
use atoll_sql::types::Type;

/// Resolves the type of a sequence.
pub(crate) fn sql_type(name: &TypeName) -> Result<SqlType> {
    let ty = SqlType::parse(&name.name.name).ok_or_else(|| undefined(name))?;
    Ok(if name.array_bounds.is_empty() { ty } else { SqlType::Array(Box::new(ty)) })
}

fn undefined(name: &TypeName) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("type \"{}\" does not exist", name.name.name))
}

fn lookup(binder: &Binder<'_>, name: &TypeName) -> Result<Type> {
    let schema = CatalogSchema::new(binder.definitions, binder.identity);
    let bare = name.name.name.as_str();
    let context = Context { schema: &schema, settings: &DEFINITION_SETTINGS, text: binder.text };
    match context.type_name(name) {
        // Casts accept some names of other dialects, but definitions do not.
        Ok(Type { user: None, .. }) if catalog::type_named(bare).or(catalog::extension_type_named(bare)).is_none() => {
            Err(undefined(name))
        }
        // The SQL name of a built-in type may also be quoted.
        Err(error) if error.kind() == ErrorKind::UndefinedObject && !bare.contains(['(', '[']) => {
            let mut internal = name.clone();
            internal.name.name = datums::type_of(&SqlType::parse(bare).ok_or(error)?)?.id.info().name.into();
            context.type_name(&internal)
        }
        other => other,
    }
}

/// Resolves a type that a definition will depend on.
pub(crate) fn resolve(binder: &Binder<'_>, name: &TypeName) -> Result<Type> {
    let ty = lookup(binder, name)?;
    let catalog = binder.catalog;
    let role = &binder.identity.current_user;
    // The type would not outlive DETACH PARTITION.
    if ty.reference().object().is_some_and(|id| catalog.placement().fragment_by_oid(id.0).is_some()) {
        return Err(Error::unsupported(format!("type {ty} cannot be used in a definition"))
            .detail("It is the row type of a partition with its own order of columns.")
            .hint("Use the row type of the partitioned table."));
    }
    match ty.reference().object().and_then(|id| catalog.types().get(&id)) {
        Some(own)
            if !catalog.security().privileges_of(role, Securable::Relation(own.id)).contains(Privileges::USAGE) =>
        {
            Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for type {}", own.name)))
        }
        _ => Ok(ty),
    }
}

/// Resolves a parameter type of PREPARE.
pub(crate) fn parameter_type(binder: &Binder<'_>, name: &TypeName) -> Result<ParameterType> {
    let ty = lookup(binder, name)?;
    Ok(datums::stored_type(&ty).map_or(ParameterType::Oid(ty.oid()), ParameterType::Stored))
}

/// Returns true for a type such as `record` or `void`, which no column can have.
pub(crate) fn is_pseudo(ty: &Type) -> bool {
    ty.user.is_none() && ty.id.element().unwrap_or(ty.id).info().pseudo
}

/// Resolves the declared type of a new column.
pub(crate) fn column_type(binder: &Binder<'_>, name: &TypeName) -> Result<ColumnType> {
    if name.set_of {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, "a column cannot be declared SETOF"));
    }
    if name.array_bounds.len() > 1 && !binder.exact_types {
        return Err(needs_exact_types("an array of more than one dimension"));
    }
    let ty = resolve(binder, name)?;
    if is_pseudo(&ty) {
        return Err(Error::new(ErrorKind::InvalidTableDefinition, format!("a column cannot have pseudo-type {ty}")));
    }
    declared_type(binder, &ty)
}

/// Returns the form in which a column that is declared with this type stores its values.
pub(crate) fn declared_type(binder: &Binder<'_>, ty: &Type) -> Result<ColumnType> {
    user_types::resolve(binder.catalog, ty.reference())?;
    let keeps_type = datums::is_readable(ty) && !matches!(ty.id.element(), Some(TypeId::OID | TypeId::NAME));
    let column = object_ids(ty).or_else(|| substitute(ty).filter(|_| !keeps_type)).or_else(|| storage(ty));
    let column = column.ok_or_else(|| Error::unsupported(format!("type {ty} is not supported for columns")))?;
    Ok(ColumnType { stored: for_new_column(&column.stored, binder.exact_types)?, ..column })
}

/// Returns the exact form of `ty` if `exact_types` is true. Otherwise returns its base type, provided that this has the
/// same modifier.
pub(crate) fn for_new_column(ty: &SqlType, exact_types: bool) -> Result<SqlType> {
    if exact_types {
        return Ok(ty.exact());
    }
    let base = ty.base();
    if base.exact() == ty.exact() { Ok(base) } else { Err(needs_exact_types(&format!("type {ty}"))) }
}

/// Gives the `jsonb` columns of a primary key their base type if the table could be stored at MySQL, which cannot sort
/// exact `jsonb` values.
pub(crate) fn narrow_key(catalog: &Catalog, table: &mut NewTable) {
    let has_mysql = catalog.sites().values().any(|site| site.engine == SiteEngine::Mysql);
    let Some((_, key)) = table.primary_key.as_ref().filter(|_| has_mysql) else { return };
    for column in table.columns.iter_mut().filter(|column| key.contains(&column.name)) {
        if column.ty == SqlType::Exact(ExactType::Jsonb) {
            column.ty = SqlType::Jsonb;
        }
    }
}

fn needs_exact_types(feature: &str) -> Error {
    Error::unsupported(format!("{feature} is not supported for this column"))
        .detail("It is not available in a table adopted from MySQL.")
}

fn array_of(element: &SqlType) -> SqlType {
    SqlType::Exact(ExactType::Array(Box::new(element.exact())))
}

/// Returns the type of a new column that holds a query's values of type `ty`.
pub(crate) fn result_type(binder: &Binder<'_>, ty: &Type) -> Option<ColumnType> {
    let column = object_ids(ty).or_else(|| substitute(ty)).or_else(|| storage(ty))?;
    Some(ColumnType { stored: if binder.exact_types { column.stored.exact() } else { column.stored.base() }, ..column })
}

/// Returns the type of a column that stores `regclass` or a similar type as object IDs.
fn object_ids(ty: &Type) -> Option<ColumnType> {
    let declared = DeclaredType { ty: ty.reference(), comparison: StoredComparison::Order, revision: 0 };
    let stored = if declared.ty.array { array_of(&SqlType::Int8) } else { SqlType::Int8 };
    declared.ty.holds_object_ids().then(|| ColumnType { ty: ty.clone(), stored, declared: Some(declared) })
}

/// Makes a column of object IDs store the names of the objects instead. Returns a warning if it has changed the column.
pub(crate) fn store_names(binder: &Binder<'_>, column: &mut NewColumn) -> Result<Option<String>> {
    store_as_text(binder, column, |declared| declared.ty.holds_object_ids())
}

/// Gives a column the type `text` or `text[]` if its type satisfies a condition. Returns a warning if it has done so.
pub(crate) fn store_as_text(
    binder: &Binder<'_>,
    column: &mut NewColumn,
    condition: fn(&DeclaredType) -> bool,
) -> Result<Option<String>> {
    let Some(declared) = column.declared.take_if(|declared| condition(declared)) else { return Ok(None) };
    let stored = if declared.ty.array { array_of(&SqlType::Text) } else { SqlType::Text };
    column.ty = for_new_column(&stored, binder.exact_types)?;
    let ty = user_types::resolve(binder.catalog, declared.ty)?;
    Ok(Some(format!("column \"{}\" of type {ty} is stored as text", column.name)))
}

/// Decides how a column of type `ty` is stored. Returns `None` if it cannot be.
pub(crate) fn storage(ty: &Type) -> Option<ColumnType> {
    let (stored, comparison) = match (native_type(ty), ty.id) {
        _ if is_pseudo(ty) || !datums::is_readable(ty) => return None,
        // No catalog format has this type, so an older release could open such a column but not read it.
        _ if ty.any(&|part| part.id == TypeId::PG_LSN) => return None,
        (Some(native), _) => (native, StoredComparison::Order),
        (None, TypeId::OID) => (SqlType::Int8, StoredComparison::Order),
        // A search reads all values, and their binary format needs no parsing.
        (None, id) if id.is_pgvector() => (SqlType::Bytea, StoredComparison::Nothing),
        (None, TypeId::NAME) => (SqlType::Text, StoredComparison::Order),
        (None, _) if datums::has_text_equality(ty) => (SqlType::Text, StoredComparison::Equality),
        (None, _) => (SqlType::Text, StoredComparison::Nothing),
    };
    let declared = DeclaredType { ty: ty.reference(), comparison, revision: 0 };
    let is_implied = datums::type_of(&stored).is_ok_and(|own| own == *ty);
    Some(ColumnType { ty: ty.clone(), stored, declared: (!is_implied).then_some(declared) })
}

fn native_type(ty: &Type) -> Option<SqlType> {
    Some(match datums::stored_type(ty)? {
        SqlType::Array(_) => array_of(&native_type(&ty.element()?)?),
        SqlType::Numeric(None) => SqlType::Exact(ExactType::Numeric(precision_and_scale(ty.modifier))),
        other => other,
    })
}

/// Returns the ordinary type that can stand for a type of the system catalogs.
fn substitute(ty: &Type) -> Option<ColumnType> {
    let element = ty.id.element().filter(|element| element.array() == Some(ty.id));
    let stored = match element.unwrap_or(ty.id).info().name {
        _ if ty.user.is_some() || native_type(ty).is_some() => return None,
        "oid" | "xid" => SqlType::Int8,
        "char" | "name" | "aclitem" | "pg_node_tree" | "int2vector" | "oidvector" => SqlType::Text,
        name => (name.starts_with("reg") && !datums::is_readable(ty)).then_some(SqlType::Text)?,
    };
    ColumnType::plain(&if element.is_some() { array_of(&stored) } else { stored }).ok()
}

/// Decodes the modifier of a `numeric`. After an offset of 4, it has the precision and a signed scale of 11 bits.
fn precision_and_scale(modifier: i32) -> Option<(u16, i16)> {
    let packed = modifier - 4;
    Some((u16::try_from(packed >> 16).ok()?, i16::try_from(((packed & 0x7ff) ^ 0x400) - 0x400).ok()?))
}

/// Returns the name of a type that has no schema, modifiers or brackets.
pub(crate) fn bare_name(ty: &TypeName) -> Option<&str> {
    let TypeName { name, modifiers, array_bounds, set_of } = ty;
    let is_bare = name.qualifiers.is_empty() && modifiers.is_empty() && array_bounds.is_empty() && !set_of;
    is_bare.then_some(name.name.as_str())
}

/// Returns the integer type underlying `smallserial`, `serial` or `bigserial`.
pub(crate) fn serial_base_type(name: &TypeName) -> Option<SqlType> {
    match bare_name(name)? {
        "smallserial" | "serial2" => Some(SqlType::Int2),
        "serial" | "serial4" => Some(SqlType::Int4),
        "bigserial" | "serial8" => Some(SqlType::Int8),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_query::access::Identity;
    use atoll_query::interrupt::Interrupt;
    use atoll_query::schema::Definitions;
    use atoll_sql::syntax::parse_type;
    use std::sync::Arc;

    fn stored(name: &str, exact_types: bool) -> Result<SqlType> {
        let definitions = Arc::new(Definitions::new(Arc::new(Catalog::initial())));
        let identity = Identity::of("atoll");
        let interrupt = Interrupt::new(Arc::default());
        let binder = Binder { exact_types, ..Binder::new(&definitions, &identity, name, &interrupt) };
        Ok(column_type(&binder, &parse_type(name)?)?.stored)
    }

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
            assert_eq!(stored(name, true)?, exact, "{name}");
            assert_eq!(stored(name, false).ok(), base, "{name}");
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
            ("char", SqlType::Char(1)),
            ("bpchar", SqlType::Text),
            ("\"integer\"", SqlType::Int4),
            ("name", SqlType::Text),
            ("pg_catalog.oid", SqlType::Int8),
            ("interval(6)", SqlType::Interval),
            ("varchar(3)[2]", SqlType::Array(Box::new(SqlType::Varchar(Some(3))))),
        ] {
            assert_eq!(stored(name, false)?, ty, "{name}");
        }
        Ok(())
    }
}

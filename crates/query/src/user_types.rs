//! Translates the catalog's references to types into the binder's types.
//!
//! Invariant: the catalog bounds the nesting of types, and thereby the recursion here.

use crate::datums;
use atoll_model::{
    Catalog, Column, DeclaredType, DomainType, Error, NewColumn, RelationId, Result, SchemaId, SqlType, TypeKind,
    TypeRef, Value, text,
};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::Name;
use atoll_sql::types::{Domain, EnumValue, Field, RowType, Settings, Type, UserKind, UserType};
use std::sync::Arc;

/// The type of a column, in SQL and in storage.
#[derive(Clone, Debug)]
pub struct ColumnType {
    /// The type in SQL.
    pub ty: Type,
    /// See [`Column::ty`].
    pub stored: SqlType,
    /// See [`Column::declared`].
    pub declared: Option<DeclaredType>,
}

impl ColumnType {
    /// Returns the type of a column that has no declared type.
    pub fn plain(stored: &SqlType) -> Result<Self> {
        Ok(ColumnType { ty: datums::type_of(stored)?, stored: stored.clone(), declared: None })
    }

    /// Returns the type of an existing or new column.
    pub fn of(catalog: &Catalog, stored: &SqlType, declared: Option<DeclaredType>) -> Result<Self> {
        let Some(DeclaredType { ty, .. }) = declared else { return ColumnType::plain(stored) };
        Ok(ColumnType { ty: resolve(catalog, ty)?, stored: stored.clone(), declared })
    }

    /// Returns a nullable column of this type without a default.
    pub fn column(&self, name: &str) -> NewColumn {
        NewColumn { declared: self.declared, ..NewColumn::new(name, self.stored.clone()) }
    }
}

/// Returns the type of a column in SQL.
pub fn column_type(catalog: &Catalog, column: &Column) -> Result<Type> {
    column.declared.map_or_else(|| datums::type_of(&column.ty), |declared| resolve(catalog, declared.ty))
}

/// Like [`column_type`], for a column whose type is not user-defined.
pub(crate) fn built_in_column_type(column: &Column) -> Result<Type> {
    column
        .declared
        .map_or_else(|| datums::type_of(&column.ty), |declared| with_array(built_in(declared.ty), declared.ty))
}

/// Returns the text in SQL of a stored value of a column. It has the current labels of an enum type.
pub fn column_text(catalog: &Catalog, column: &Column, value: &Value) -> String {
    let read = |own: DeclaredType| datums::from_column(value.clone(), column, &resolve(catalog, own.ty)?);
    match column.declared.map(read) {
        Some(Ok(value)) => value.to_text(&Settings::default()),
        _ => text::to_text(&column.ty, value),
    }
}

/// Returns the user-defined type with this name.
pub fn named(catalog: &Catalog, schema: SchemaId, name: &str) -> Result<Option<Type>> {
    let mut names = catalog.types().values().filter(|ty| ty.name.schema() == schema).flat_map(|ty| ty.names());
    names.find(|(own, _)| *own == name).map(|(_, oid)| resolve(catalog, TypeRef::new(oid))).transpose()
}

/// Returns a built-in type, a user-defined type, or the row type of a table.
///
/// # Errors
/// 0A000 for the row type of a view or a system table.
pub fn resolve(catalog: &Catalog, reference: TypeRef) -> Result<Type> {
    let ty = match reference.object() {
        None => built_in(reference),
        Some(id) if id.0 == reference.oid => defined(catalog, id)?,
        Some(range) => defined(catalog, range)?.and_then(|range| range.multirange()),
    };
    with_array(ty, reference)
}

fn built_in(reference: TypeRef) -> Option<Type> {
    TypeId::from_oid(reference.oid).map(|id| Type::with_modifier(id, reference.modifier))
}

/// Completes the type of a reference, given that of its OID.
fn with_array(ty: Option<Type>, reference: TypeRef) -> Result<Type> {
    ty.and_then(|ty| if reference.array { ty.array() } else { Some(ty) })
        .ok_or_else(|| Error::unsupported("the row type of a view or a system table is not supported here"))
}

fn defined(catalog: &Catalog, id: RelationId) -> Result<Option<Type>> {
    let (name, kind) = match (catalog.types().get(&id), catalog.tables().get(&id)) {
        (Some(ty), _) => (&ty.name, kind(catalog, &ty.kind)?),
        (None, Some(table)) => {
            let visible = table.columns.iter().filter(|column| !column.hidden);
            (&table.name, composite(visible.map(|column| (&column.name, column_type(catalog, column))))?)
        }
        (None, None) => return Ok(None),
    };
    let schema = catalog.schemas().name_of(name.schema()).into();
    Ok(Some(Type::defined(UserType { oid: id.0, schema, name: name.as_str().into(), kind })))
}

fn kind(catalog: &Catalog, kind: &TypeKind) -> Result<UserKind> {
    Ok(match kind {
        TypeKind::Enum(labels) => {
            UserKind::Enum(labels.iter().map(|own| EnumValue::new(&own.rank, &own.label, &own.stored)).collect())
        }
        TypeKind::Domain(definition) => UserKind::Domain(Box::new(domain(catalog, definition)?)),
        TypeKind::Composite(fields) => composite(fields.iter().map(|own| (&own.name, resolve(catalog, own.ty))))?,
        TypeKind::Range { subtype, multirange } => {
            UserKind::Range { subtype: resolve(catalog, *subtype)?, multirange: multirange.into() }
        }
    })
}

fn composite<'a>(fields: impl Iterator<Item = (&'a String, Result<Type>)>) -> Result<UserKind> {
    let fields = fields.map(|(name, ty)| ty.map(|ty| Field { name: name.into(), ty })).collect::<Result<_>>()?;
    Ok(UserKind::Composite(Arc::new(RowType::new(fields))))
}

fn domain(catalog: &Catalog, definition: &DomainType) -> Result<Domain> {
    let base = resolve(catalog, definition.base)?;
    let mut checks = base.domain().map(|inherited| inherited.checks.clone()).unwrap_or_default();
    let first_own = checks.len();
    for check in &definition.checks {
        checks.push((Name::from(&check.name), parse_expression(&check.expression)?));
    }
    checks[first_own..].sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(Domain {
        base: base.base().clone(),
        not_null: definition.not_null || base.domain().is_some_and(|inherited| inherited.not_null),
        checks,
        default: definition.default.as_deref().map(parse_expression).transpose()?,
    })
}

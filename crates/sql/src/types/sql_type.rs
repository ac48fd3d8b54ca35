//! The types of expressions and columns.
//!
//! Invariant: `id`, `modifier` and `row` describe the representation of the values. For a user-defined type, only
//! [`Type::oid`] and [`Type::name`] identify the type itself.

use super::{Collation, Domain, EnumValue, UserKind, UserType};
use crate::catalog::{self, TypeId};
use atoll_model::{TypeRef, array_oid, multirange_oid};
use smol_str::SmolStr;
use std::sync::Arc;

/// The value of [`Type::modifier`] for a type without a modifier.
pub const NO_MODIFIER: i32 = atoll_model::datetime::NO_MODIFIER;

/// The subtype of each built-in range type, with the names of that type and of its multirange type.
const BUILT_IN_RANGES: [(TypeId, &str, &str); 6] = [
    (TypeId::INT4, "int4range", "int4multirange"),
    (TypeId::INT8, "int8range", "int8multirange"),
    (TypeId::NUMERIC, "numrange", "nummultirange"),
    (TypeId::DATE, "daterange", "datemultirange"),
    (TypeId::TIMESTAMP, "tsrange", "tsmultirange"),
    (TypeId::TIMESTAMPTZ, "tstzrange", "tstzmultirange"),
];

/// A type with its modifier, such as `varchar(10)`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Type {
    /// The type without its modifier.
    pub id: TypeId,
    /// The modifier, encoded as in `pg_attribute.atttypmod`. For an array, it applies to the elements.
    pub modifier: i32,
    /// For `record` and `record[]`, the fields, if they are known before execution.
    pub row: Option<Arc<RowType>>,
    /// The definition, unless the type is built in.
    pub user: Option<Arc<UserType>>,
}

impl Type {
    /// Returns the type with the given modifier.
    pub const fn with_modifier(id: TypeId, modifier: i32) -> Self {
        Type { id, modifier, row: None, user: None }
    }

    /// Returns the `record` type with the given fields.
    pub fn record(row: Arc<RowType>) -> Self {
        Type { id: TypeId::RECORD, modifier: NO_MODIFIER, row: Some(row), user: None }
    }

    /// Returns the type with the given definition.
    pub fn defined(user: UserType) -> Self {
        let representation = match &user.kind {
            UserKind::Enum(_) => TypeId::ENUM.into(),
            UserKind::Domain(domain) => domain.base.clone(),
            UserKind::Composite(row) => Type::record(row.clone()),
            UserKind::Range { .. } => TypeId::RANGE.into(),
            UserKind::Multirange(_) => TypeId::MULTIRANGE.into(),
            UserKind::Array(element) => Type { id: element.id.array().unwrap_or(element.id), ..element.clone() },
        };
        Type { user: Some(Arc::new(user)), ..representation }
    }

    /// Returns the object ID.
    pub fn oid(&self) -> u32 {
        self.user.as_ref().map_or(self.id.oid(), |user| user.oid)
    }

    /// Returns the name that messages use, without the modifier.
    pub fn name(&self) -> String {
        self.user.as_ref().map_or_else(|| self.id.to_string(), ToString::to_string)
    }

    /// Returns true if the types differ at most in their modifiers, or in the fields of `record`.
    pub fn is_same(&self, other: &Type) -> bool {
        self.oid() == other.oid()
    }

    /// Returns true for the own row type of a partition of the table whose row type is `table`.
    pub fn is_partition_of(&self, table: &Type) -> bool {
        let is_row = self.id == TypeId::RECORD && self.user.is_some();
        is_row && self.row.as_ref().is_some_and(|row| row.partition_of == Some(table.oid()))
    }

    /// Returns the modifier that was written with the type. That of a domain's base type does not count.
    pub fn own_modifier(&self) -> i32 {
        if self.user.is_some() { NO_MODIFIER } else { self.modifier }
    }

    /// Returns the type without its [own modifier](Type::own_modifier).
    pub fn without_modifier(&self) -> Type {
        if self.user.is_some() { self.clone() } else { Type { modifier: NO_MODIFIER, ..self.clone() } }
    }

    /// Returns the form in which the catalog refers to this type.
    pub fn reference(&self) -> TypeRef {
        match self.id.element().filter(|element| self.user.is_none() && element.array() == Some(self.id)) {
            Some(element) => TypeRef { oid: element.oid(), array: true, modifier: self.modifier },
            None => TypeRef { modifier: self.own_modifier(), ..TypeRef::from_oid(self.oid()) },
        }
    }

    fn kind(&self) -> Option<&UserKind> {
        self.user.as_ref().map(|user| &user.kind)
    }

    /// Returns the definition, if this is a domain.
    pub fn domain(&self) -> Option<&Domain> {
        if let UserKind::Domain(domain) = self.kind()? { Some(domain) } else { None }
    }

    /// Returns the type that underlies a domain, or any other type itself. The methods below look through domains.
    pub fn base(&self) -> &Type {
        self.domain().map_or(self, |domain| &domain.base)
    }

    /// Returns the values of an enum type in order. Other types have none.
    pub fn enum_values(&self) -> &[EnumValue] {
        if let Some(UserKind::Enum(values)) = self.base().kind() { values } else { &[] }
    }

    /// Returns the type of the elements, if this is an array type.
    pub fn element(&self) -> Option<Type> {
        match self.base().kind() {
            Some(UserKind::Array(element)) => Some(element.clone()),
            _ => self.id.element().map(|id| Type { id, ..self.base().clone() }),
        }
    }

    /// Returns the type of an array with elements of this type. An array type, and a domain over one, have none.
    pub fn array(&self) -> Option<Type> {
        let id = self.id.array()?;
        Some(match &self.user {
            Some(user) => user.derive(array_oid(user.oid), &format!("_{}", user.name), UserKind::Array(self.clone())),
            None => Type { id, ..self.clone() },
        })
    }

    /// Returns the type of the bounds, if this is a range type.
    pub fn subtype(&self) -> Option<Type> {
        match self.base().kind() {
            Some(UserKind::Range { subtype, .. }) => Some(subtype.clone()),
            _ => self.built_in_range().map(|(subtype, ..)| subtype.into()),
        }
    }

    /// Returns the multirange type, if this is a range type.
    pub fn multirange(&self) -> Option<Type> {
        match self.base().user.as_deref() {
            Some(user @ UserType { kind: UserKind::Range { multirange, .. }, .. }) => {
                Some(user.derive(multirange_oid(user.oid), multirange, UserKind::Multirange(self.base().clone())))
            }
            _ => catalog::type_named(self.built_in_range()?.2).map(Type::from),
        }
    }

    /// Returns the range type, if this is a multirange type.
    pub fn range(&self) -> Option<Type> {
        if let Some(UserKind::Multirange(range)) = self.base().kind() {
            return Some(range.clone());
        }
        let name = self.id.info().name;
        let (_, range, _) = BUILT_IN_RANGES.into_iter().find(|(.., multirange)| *multirange == name)?;
        catalog::type_named(range).map(Type::from)
    }

    fn built_in_range(&self) -> Option<(TypeId, &'static str, &'static str)> {
        let name = self.id.info().name;
        BUILT_IN_RANGES.into_iter().find(|(_, range, _)| *range == name)
    }

    /// Returns true if `test` holds for this type, or for the type of any part of its values.
    pub fn any(&self, test: &dyn Fn(&Type) -> bool) -> bool {
        test(self)
            || match self.element().or_else(|| self.subtype()).or_else(|| self.range()) {
                Some(part) => part.any(test),
                None => self.row.iter().flat_map(|row| &row.fields).any(|field| field.ty.any(test)),
            }
    }

    /// Returns true if the constraints of a domain apply to the values or to a part of them.
    pub fn has_constraints(&self) -> bool {
        (self.user.is_some() || self.row.is_some())
            && self.any(&|ty| ty.domain().is_some_and(|domain| domain.not_null || !domain.checks.is_empty()))
    }
}

impl From<TypeId> for Type {
    fn from(id: TypeId) -> Self {
        Type::with_modifier(id, NO_MODIFIER)
    }
}

/// The fields of a row value or a result.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RowType {
    /// The fields in order.
    pub fields: Vec<Field>,
    /// The collation of each field, for the result of a routine's query. Empty if all fields have the default.
    pub collations: Vec<Option<Collation>>,
    /// For the row type of a partition with its own order of columns, the OID of its table's row type.
    pub partition_of: Option<u32>,
}

impl RowType {
    /// Creates a row type without collations.
    pub fn new(fields: Vec<Field>) -> Self {
        RowType { fields, collations: Vec::new(), partition_of: None }
    }
}

/// A field of a row value, or a column of a result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Field {
    /// The name. The fields of `ROW(…)` are named `f1`, `f2` and so on.
    pub name: SmolStr,
    /// The type.
    pub ty: Type,
}

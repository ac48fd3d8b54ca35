//! User-defined types, and the declared types of columns.
//!
//! Invariant: sites store a column by its [`Column::ty`](crate::Column::ty) alone. A declared type only says how the
//! SQL layer reads those values, so no change of a type rewrites a row. Sites need it only to
//! [derive values](crate::derived_values), and only if it is built in.

use crate::{PersistentMap, RelationId, RelationName};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The lowest object ID that the catalog allocates.
pub const FIRST_USER_OID: u32 = 16384;
const ARRAY_FLAG: u32 = 1 << 30;
const MULTIRANGE_FLAG: u32 = 1 << 29;

/// `"char"`, `name`, `oid`, `bpchar` and `interval`. Such a column is usable if a reader ignores its declared type.
const OPTIONAL_DECLARATIONS: [u32; 5] = [18, 19, 26, BPCHAR_OID, 1186];

const BPCHAR_OID: u32 = 1042;

/// `regproc`, `regprocedure`, `regclass`, `regtype`, `regnamespace` and `regcollation`. The IDs of roles can change.
const OBJECT_ID_TYPES: [u32; 6] = [24, 2202, 2205, 2206, 4089, 4191];

/// `halfvec` and `sparsevec`.
const TYPES_OF_FORMAT_12: [u32; 2] = [16_002, 16_004];
/// The OIDs of `txid_snapshot` and `pg_snapshot`.
const TYPES_OF_FORMAT_13: [u32; 2] = [2970, 5038];

/// Returns the object ID of the array type of a user-defined type or a row type.
pub fn array_oid(element: u32) -> u32 {
    element | ARRAY_FLAG
}

/// Returns the object ID of the multirange type of a user-defined range type.
pub fn multirange_oid(range: u32) -> u32 {
    range | MULTIRANGE_FLAG
}

/// A reference to any type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TypeRef {
    /// The object ID of the type, or of the elements of an array. The row type of a relation has the relation's ID.
    pub oid: u32,
    /// True for an array type.
    pub array: bool,
    /// The modifier, encoded as in `pg_attribute.atttypmod`.
    pub modifier: i32,
}

impl TypeRef {
    /// Refers to a type that is not an array and has no modifier.
    pub const fn new(oid: u32) -> Self {
        TypeRef { oid, array: false, modifier: -1 }
    }

    /// Like [`TypeRef::new`], but also accepts the result of [`array_oid`].
    pub fn from_oid(oid: u32) -> Self {
        TypeRef { array: oid & ARRAY_FLAG != 0, ..TypeRef::new(oid & !ARRAY_FLAG) }
    }

    /// Returns true for an alias of `oid`, or an array of one, that a column stores as object IDs.
    pub fn holds_object_ids(&self) -> bool {
        OBJECT_ID_TYPES.contains(&self.oid)
    }

    /// Returns the catalog format that has introduced a built-in type, if that is a recent one.
    pub(crate) fn format(&self) -> Option<u32> {
        TYPES_OF_FORMAT_13.contains(&self.oid).then_some(13).or(TYPES_OF_FORMAT_12.contains(&self.oid).then_some(12))
    }

    /// Returns the user-defined type, table or view that defines the type.
    pub fn object(&self) -> Option<RelationId> {
        (self.oid >= FIRST_USER_OID).then_some(RelationId(self.oid & !MULTIRANGE_FLAG))
    }
}

/// The type of a column in SQL, where that is not its stored type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredType {
    /// The type.
    pub ty: TypeRef,
    /// What a comparison of the stored values says about the values in SQL.
    pub comparison: StoredComparison,
    /// Changes when a domain gains a constraint. The table is then locked, and its writers bind their statements again.
    pub revision: u32,
}

impl DeclaredType {
    /// Returns true for `bpchar` or an array of it, if the values are stored with their trailing spaces.
    pub fn holds_bpchar(&self) -> bool {
        self.ty.oid == BPCHAR_OID && self.comparison == StoredComparison::Nothing
    }

    /// Returns true if the column cannot be used as one of its stored type.
    pub(crate) fn is_required(&self) -> bool {
        !OPTIONAL_DECLARATIONS.contains(&self.ty.oid)
    }
}

/// How far the comparison of stored values agrees with that of their declared type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredComparison {
    /// Equal values can be stored differently.
    Nothing,
    /// Equal values are stored alike, but in another order.
    Equality,
    /// The stored values have the same order.
    Order,
}

/// A type that CREATE TYPE or CREATE DOMAIN has defined.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UserType {
    /// The object ID.
    pub id: RelationId,
    /// The name.
    pub name: RelationName,
    /// The definition.
    pub kind: TypeKind,
}

/// The definition of a [`UserType`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TypeKind {
    /// An enum type, with its labels in ascending order.
    Enum(Vec<EnumLabel>),
    /// A domain.
    Domain(DomainType),
    /// A composite type.
    Composite(Vec<TypeAttribute>),
    /// A range type.
    Range {
        /// The type of the bounds.
        subtype: TypeRef,
        /// The name of the multirange type, which is in the same schema.
        multirange: String,
    },
}

/// A value of an enum type.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EnumLabel {
    /// The object ID.
    pub oid: u32,
    /// The label.
    pub label: String,
    /// `pg_enum.enumsortorder`. Labels are renumbered if a new one does not fit between its neighbors.
    pub order: f32,
    /// The sort key. It never changes, because indexes store it.
    pub rank: Vec<i32>,
    /// The text that rows hold. It does not change when the label is renamed.
    pub stored: String,
}

impl EnumLabel {
    /// Creates the label at a position of a new type, counted from 1. The catalog allocates its ID.
    pub fn new(label: &str, position: i32) -> Self {
        EnumLabel { oid: 0, label: label.into(), order: position as f32, rank: vec![position], stored: label.into() }
    }
}

/// The definition of a domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainType {
    /// The underlying type, which can be another domain.
    pub base: TypeRef,
    /// NOT NULL.
    pub not_null: bool,
    /// DEFAULT, as SQL.
    pub default: Option<String>,
    /// The CHECK constraints.
    pub checks: Vec<DomainCheck>,
}

/// A CHECK constraint of a domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainCheck {
    /// The object ID, or 0 before the catalog has allocated it.
    pub oid: u32,
    /// The name.
    pub name: String,
    /// The condition on VALUE, as SQL.
    pub expression: String,
    /// False if stored values may violate the constraint.
    pub valid: bool,
}

/// A field of a composite type.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TypeAttribute {
    /// The name.
    pub name: String,
    /// The type.
    pub ty: TypeRef,
}

/// A change to the user-defined types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TypeCommand {
    /// Creates a type.
    Create {
        /// The name.
        name: RelationName,
        /// The definition.
        kind: TypeKind,
    },
    /// Changes a type.
    Alter {
        /// The type.
        id: RelationId,
        /// The change.
        change: TypeChange,
    },
    /// Drops a type that nothing uses.
    Drop(RelationId),
}

/// A change to one type.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TypeChange {
    /// Changes the name or the schema.
    Rename(RelationName),
    /// Replaces the definition with one of the same kind.
    Redefine(TypeKind),
    /// Inserts a label into an enum type, at this index.
    AddLabel(usize, String),
    /// Sets or drops the default of a domain.
    SetDefault(Option<String>),
    /// Drops a constraint of a domain.
    DropCheck(String),
    /// Drops a field of a composite type.
    DropAttribute(String),
}

impl UserType {
    /// Returns the types that the definition refers to.
    pub fn components(&self) -> Vec<TypeRef> {
        match &self.kind {
            TypeKind::Enum(_) => Vec::new(),
            TypeKind::Domain(DomainType { base: ty, .. }) | TypeKind::Range { subtype: ty, .. } => vec![*ty],
            TypeKind::Composite(attributes) => attributes.iter().map(|attribute| attribute.ty).collect(),
        }
    }

    /// Returns the name of the type, and that of a range's multirange type, each with its object ID.
    pub fn names(&self) -> impl Iterator<Item = (&str, u32)> {
        let multirange = match &self.kind {
            TypeKind::Range { multirange, .. } => Some((multirange.as_str(), multirange_oid(self.id.0))),
            _ => None,
        };
        std::iter::once((self.name.as_str(), self.id.0)).chain(multirange)
    }
}

collection! {
    /// The user-defined types of all schemas.
    UserTypes(PersistentMap<RelationId, Arc<UserType>>)
}

impl UserTypes {
    /// Looks up a user-defined type by name.
    pub fn named(&self, name: &RelationName) -> Option<&Arc<UserType>> {
        self.values().find(|ty| ty.name == *name)
    }
}

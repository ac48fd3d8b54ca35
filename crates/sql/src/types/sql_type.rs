//! The types of expressions and columns.

use crate::catalog::TypeId;
use smol_str::SmolStr;
use std::sync::Arc;

/// The value of [`Type::modifier`] for a type without a modifier.
pub const NO_MODIFIER: i32 = -1;

/// A type with its modifier, such as `varchar(10)`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Type {
    /// The type without its modifier.
    pub id: TypeId,
    /// The modifier, encoded as in `pg_attribute.atttypmod`. For an array, it applies to the elements.
    pub modifier: i32,
    /// For `record` and `record[]`, the fields, if they are known before execution.
    pub row: Option<Arc<RowType>>,
}

impl Type {
    /// Returns the type with the given modifier.
    pub const fn with_modifier(id: TypeId, modifier: i32) -> Self {
        Type { id, modifier, row: None }
    }

    /// Returns the `record` type with the given fields.
    pub fn record(row: Arc<RowType>) -> Self {
        Type { id: TypeId::RECORD, modifier: NO_MODIFIER, row: Some(row) }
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
}

/// A field of a row value, or a column of a result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Field {
    /// The name. The fields of `ROW(…)` are named `f1`, `f2` and so on.
    pub name: SmolStr,
    /// The type.
    pub ty: Type,
}

//! Sequences.

use crate::{RelationId, RelationName, SqlType};
use serde::{Deserialize, Serialize};

/// Declared properties of a sequence that do not affect its values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SequenceTraits {
    /// The data type, if it is known.
    pub ty: Option<SqlType>,
    /// CACHE
    pub cache: Option<i64>,
    /// True for the sequence of an identity column.
    pub identity: bool,
}

impl SequenceTraits {
    /// Returns true if no property is recorded.
    pub fn is_default(&self) -> bool {
        *self == SequenceTraits::default()
    }
}

impl Sequence {
    /// Returns the data type. If none is recorded, it is inferred from the maximum.
    pub fn data_type(&self) -> SqlType {
        match &self.traits.ty {
            Some(ty) => ty.clone(),
            None if self.max == i64::from(i16::MAX) => SqlType::Int2,
            None if self.max == i64::from(i32::MAX) => SqlType::Int4,
            None => SqlType::Int8,
        }
    }
}

/// A sequence definition. The current value changes too often for the catalog and is stored separately.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sequence {
    /// The sequence's ID.
    pub id: RelationId,
    /// The sequence's name.
    pub name: RelationName,
    /// First value.
    pub start: i64,
    /// The step between consecutive values.
    pub increment: i64,
    /// Minimum value.
    pub min: i64,
    /// Maximum value.
    pub max: i64,
    /// True if the sequence wraps around when it reaches its limit.
    pub cycle: bool,
    /// Further declared properties.
    #[serde(default, skip_serializing_if = "SequenceTraits::is_default")]
    pub traits: SequenceTraits,
    /// The `serial` or identity column that owns the sequence. Dropping the column or its table drops the sequence.
    pub owned_by: Option<(RelationId, crate::ColumnId)>,
}

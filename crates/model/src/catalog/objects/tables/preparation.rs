//! The hidden parts through which a schema change is prepared while writes continue.
//!
//! A hidden part is an ordinary invalid index or NOT VALID constraint, which writers maintain and enforce. Only this
//! list makes it invisible, and the name of a hidden index is not reserved in its schema.

use crate::{ColumnId, IndexId};
use serde::{Deserialize, Serialize};

/// The unfinished schema change of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    /// A random number, by which a statement recognizes its own preparation.
    pub id: u64,
    /// The hidden parts. There is at least one.
    pub parts: Vec<PreparedPart>,
}

/// A hidden part of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreparedPart {
    /// An index with its collated order, or the new collated order of a visible index.
    Index(IndexId),
    /// A CHECK constraint or a foreign key.
    Constraint(String),
    /// The table's [shadow columns](Shadows).
    Shadows,
    /// The targets of a [rekey](crate::Rekey), which are created once the other parts are complete.
    Targets,
}

/// The shadow columns of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shadows {
    /// The columns that have yet to be published, with their final names. Each replaces the visible column of that
    /// name, if there is one.
    pub columns: Vec<(ColumnId, String)>,
    /// The hidden indexes that need shadow columns, with their final names.
    pub indexes: Vec<(IndexId, String)>,
    /// The visible columns on which the shadow values, their indexes and their constraints depend.
    pub inputs: Vec<ColumnId>,
    /// The hidden column that is true in outdated rows, and NULL in all others.
    pub outdated: ColumnId,
    /// The partial index of the outdated rows, on that column and the key.
    pub outdated_index: IndexId,
}

/// A change of a table's [`Preparation`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PreparationStep {
    /// Hides parts that the transaction has just added. Begins the preparation, unless it has begun.
    Hide(Preparation),
    /// Removes hidden parts.
    Discard {
        /// The parts that remain, because the transaction is about to publish them.
        kept: Vec<PreparedPart>,
    },
    /// Removes one hidden part, which has served its purpose.
    Remove(PreparedPart),
    /// Makes a hidden index visible. It must be valid.
    PublishIndex {
        /// The index.
        index: IndexId,
        /// Its final name, which is ignored for a collated order.
        name: String,
        /// True if it implements a constraint.
        constraint: bool,
        /// True if that is the primary key. Its columns must have no NULL.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        primary: bool,
    },
}

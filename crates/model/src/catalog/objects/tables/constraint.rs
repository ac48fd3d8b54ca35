//! Check constraints, foreign keys, and the constraints of single partitions.
//!
//! Invariant: optional clauses are serialized only if they are set, so a catalog without them keeps its format.

use crate::{ColumnId, RelationId};
use serde::{Deserialize, Serialize};

/// The less common clauses of a foreign key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForeignKeyOptions {
    /// True if rows that are older than the key may violate it.
    pub not_valid: bool,
    /// MATCH FULL: either all referencing columns are NULL, or none.
    pub match_full: bool,
    /// ON DELETE RESTRICT: like NO ACTION, but never deferred, and not satisfied by another parent row.
    pub restricts_delete: bool,
    /// ON UPDATE RESTRICT
    pub restricts_update: bool,
    /// The positions in the key of the columns that ON DELETE sets. Empty means all.
    pub delete_columns: Vec<usize>,
    /// The columns of the child and of the parent whose stored values are compared, unless they are the declared ones.
    pub compared: Option<[Vec<ColumnId>; 2]>,
    /// Sorting the keys that reference a table by rank, child table and position gives the order of their creation.
    pub rank: u32,
}

impl ForeignKey {
    /// Returns the child's columns whose stored values are compared. A hidden one holds a sort key.
    pub fn compared_columns(&self) -> &[ColumnId] {
        self.options.compared.as_ref().map_or(&self.columns, |[own, _]| own)
    }

    /// Like [`ForeignKey::compared_columns`], for the parent.
    pub fn compared_parent_columns(&self) -> &[ColumnId] {
        self.options.compared.as_ref().map_or(&self.parent_columns, |[_, parent]| parent)
    }
}

impl ForeignKeyOptions {
    /// Returns true if no clause is present.
    pub fn is_default(&self) -> bool {
        *self == ForeignKeyOptions::default()
    }
}

/// An index or constraint that is stored with a table, but applies to only one of its declared fragments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMember {
    /// The name of the index or constraint.
    pub name: String,
    /// The name of the fragment.
    pub fragment: String,
    /// The number of leading operands that test the fragment's bounds: of AND in an index's predicate, or of OR in a
    /// CHECK constraint.
    pub guards: usize,
    /// True if the index was declared as the fragment's primary key. It is enforced like a unique constraint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_primary: bool,
}

/// A CHECK constraint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// The constraint's name.
    pub name: String,
    /// The expression, as SQL.
    pub expression: String,
    /// True if rows that are older than the constraint may violate it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub not_valid: bool,
}

impl Check {
    /// Creates a constraint.
    pub fn new(name: impl Into<String>, expression: impl Into<String>) -> Self {
        Check { name: name.into(), expression: expression.into(), not_valid: false }
    }
}

/// A foreign key. It is enforced regardless of where the rows are stored.
/// [`Placement::is_foreign_key_co_located`](crate::Placement::is_foreign_key_co_located) reports whether they are
/// co-located.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ForeignKey {
    /// The constraint's name.
    pub name: String,
    /// The child's columns.
    pub columns: Vec<ColumnId>,
    /// The parent.
    pub parent: RelationId,
    /// The parent's columns, which form its primary key or a unique index.
    pub parent_columns: Vec<ColumnId>,
    /// The action on referencing rows when the parent row is deleted.
    pub on_delete: ReferentialAction,
    /// The action on referencing rows when the parent's key is updated.
    pub on_update: ReferentialAction,
    /// Further clauses.
    #[serde(default, skip_serializing_if = "super::ForeignKeyOptions::is_default")]
    pub options: ForeignKeyOptions,
    /// The time at which the constraint is checked.
    #[serde(default, skip_serializing_if = "Deferral::is_never")]
    pub deferral: Deferral,
}

/// The time at which a constraint is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deferral {
    /// NOT DEFERRABLE. Checked after each statement.
    #[default]
    Never,
    /// DEFERRABLE. Checked after each statement unless the transaction defers it.
    Immediate,
    /// INITIALLY DEFERRED. Checked at commit unless the transaction makes it immediate.
    Deferred,
}

impl Deferral {
    /// Returns true for [`Deferral::Never`].
    pub fn is_never(&self) -> bool {
        *self == Deferral::Never
    }
}

/// The ON DELETE or ON UPDATE action of a foreign key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReferentialAction {
    /// Raises an error. Also used for RESTRICT.
    NoAction,
    /// Deletes or updates the referencing rows.
    Cascade,
    /// Sets the referencing columns to NULL.
    SetNull,
    /// Sets the referencing columns to their defaults.
    SetDefault,
}

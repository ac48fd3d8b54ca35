//! Optional clauses of foreign keys, sequences and partitions.
//!
//! Invariant: default values are not serialized, so a catalog without these clauses keeps its format.

use super::{Catalog, Column, ForeignKey, Generated, ReferentialAction, Sequence, Table};
use crate::{ColumnId, SqlType};
use serde::{Deserialize, Serialize};
use std::ops::Range;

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
}

impl Table {
    /// Looks up an index or constraint that applies to only one fragment.
    pub fn partition_member(&self, name: &str) -> Option<&PartitionMember> {
        self.partition_members.iter().find(|member| member.name == name)
    }

    /// Returns the positions of the only fragments to which a constraint applies, or `None` if it applies to all.
    pub fn constrained_fragments(&self, constraint: &str) -> Option<Range<usize>> {
        let member = self.partition_member(constraint)?;
        Some(self.fragments.subtree(self.fragments.position_of(&member.fragment)?))
    }

    /// Returns true if an index or constraint applies to all rows of a fragment, or else of the table.
    pub fn applies_to(&self, member: &str, fragment: Option<usize>) -> bool {
        self.partition_member(member).is_none_or(|member| self.is_within(fragment, &member.fragment))
    }

    /// Returns true if a fragment has the name `ancestor`, or is under the one that has it.
    pub fn is_within(&self, fragment: Option<usize>, ancestor: &str) -> bool {
        fragment.is_some_and(|own| self.fragments.ancestors(own).any(|at| self.fragments[at].name == ancestor))
    }

    /// Returns the names of the primary key and the secondary indexes.
    pub fn index_names(&self) -> impl Iterator<Item = &String> {
        self.primary_key.iter().chain(self.declared_indexes().map(|index| &index.name))
    }

    /// Returns the names of the unique keys that a foreign key to these columns can use.
    pub fn keys_on<'a>(&'a self, columns: &'a [ColumnId]) -> impl Iterator<Item = &'a String> {
        let unique = self.valid_indexes().filter(|index| index.unique).map(|index| {
            let declared =
                |id: &ColumnId| *columns.iter().find(|own| index.sort_key_of(**own) == Some(*id)).unwrap_or(id);
            (&index.name, index.columns.iter().map(declared).collect())
        });
        let deferrable = self.indexes.iter().filter_map(|index| Some((&index.name, self.immediate_key(index)?)));
        let keys = self.primary_key.iter().map(|name| (name, self.key.clone())).chain(unique).chain(deferrable);
        keys.filter(|(_, key)| key.len() == columns.len() && key.iter().all(|column| columns.contains(column)))
            .map(|(name, _)| name)
    }
}

impl Catalog {
    /// Returns the sequence of a serial or identity column.
    pub fn sequence_of(&self, column: &Column) -> Option<&Sequence> {
        let (Generated::Always(id) | Generated::ByDefault(id)) = column.generated.as_ref()?;
        self.sequences.get(id).map(|sequence| &**sequence)
    }

    /// Returns true for an identity column, and false for a serial column.
    pub fn is_identity(&self, column: &Column) -> bool {
        matches!(column.generated, Some(Generated::Always(_)))
            || self.sequence_of(column).is_some_and(|sequence| sequence.traits.identity)
    }

    /// Returns true if a reader of format 7 would enforce a constraint differently.
    pub(super) fn has_constraint_clauses(&self, table: &Table) -> bool {
        !table.partition_members.is_empty()
            || table.checks.iter().any(|check| check.not_valid)
            || table.foreign_keys.iter().any(|key| has_clauses(key) || self.converts_numbers(table, key))
    }

    /// Returns true if a foreign key connects columns that represent numbers differently, other than by exact types.
    fn converts_numbers(&self, child: &Table, key: &ForeignKey) -> bool {
        let parent = self.tables.get(&key.parent).map_or(child, |parent| &**parent);
        let positions = key.columns.iter().zip(&key.parent_columns);
        positions.filter_map(|(own, other)| child.position(*own).zip(parent.position(*other))).any(
            |(own, other)| match (&child.columns[own].ty, &parent.columns[other].ty) {
                (own @ (SqlType::Int2 | SqlType::Int4 | SqlType::Int8), other)
                | (own @ SqlType::Numeric(_), other @ SqlType::Numeric(_)) => own.arrow() != other.arrow(),
                _ => false,
            },
        )
    }
}

fn has_clauses(key: &ForeignKey) -> bool {
    let options = &key.options;
    options.not_valid
        || options.match_full
        || !options.delete_columns.is_empty()
        || ((options.restricts_delete || options.restricts_update) && !key.deferral.is_never())
        || [key.on_delete, key.on_update].contains(&ReferentialAction::SetDefault)
}

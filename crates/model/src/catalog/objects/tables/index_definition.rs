//! Indexes as they were declared, and the hidden columns through which they are stored.
//!
//! Invariant: sites only see ascending B-trees over columns. Whatever else an index needs from a row is computed into a
//! hidden column of that row, so all replicas store the same values.

use crate::{ColumnId, Deferral, SqlType};
use serde::{Deserialize, Serialize};

/// The declaration of an index. `C` refers to a column: by ID in the catalog, and by name in a command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IndexDefinition<C = ColumnId> {
    /// The access method, such as `btree` or `gin`.
    pub method: String,
    /// UNIQUE
    pub unique: bool,
    /// True for a primary key that was declared DEFERRABLE or WITHOUT OVERLAPS. Its values can repeat until they are
    /// checked, so its table has a hidden key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary: bool,
    /// True for an exclusion constraint that was declared as a key WITHOUT OVERLAPS. Its last key must not be empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_overlaps: bool,
    /// The keys.
    pub keys: Vec<IndexKey<C>>,
    /// The columns after INCLUDE.
    pub include: Vec<C>,
    /// The condition of a partial index, as SQL.
    pub predicate: Option<String>,
    /// NULLS NOT DISTINCT
    pub nulls_not_distinct: bool,
    /// The time at which the index's constraint is checked.
    pub deferral: Deferral,
    /// The storage parameters. Only a [vector index](crate::VectorIndex) depends on them.
    pub options: Vec<(String, String)>,
}

/// A key of an index.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IndexKey<C = ColumnId> {
    /// The column or expression.
    pub source: KeySource<C>,
    /// The name after COLLATE, as SQL.
    pub collation: Option<String>,
    /// The unqualified name of the operator class, unless it is the default.
    pub operator_class: Option<String>,
    /// The parameters of the operator class, which have no effect.
    pub options: Vec<(String, String)>,
    /// DESC
    pub descending: bool,
    /// True if NULLs come first, which is the default for DESC.
    pub nulls_first: bool,
    /// The operator of an exclusion constraint.
    pub operator: Option<String>,
    /// The form in which the index stores the key.
    pub encoding: KeyEncoding,
}

/// The value of an index key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum KeySource<C = ColumnId> {
    /// A column.
    Column(C),
    /// An expression over the table's columns.
    Expression {
        /// The expression, as SQL.
        text: String,
        /// The name of the index column, such as `lower` or `expr`.
        name: String,
    },
}

/// The form in which an index stores a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyEncoding {
    /// The stored value of the column.
    Value,
    /// Bytes that compare as the value does.
    SortKey,
    /// Bytes that are equal for the strings that a nondeterministic collation finds equal.
    CollationKey,
    /// One entry for each term of the value.
    Terms,
    /// The intervals that the value covers, for an exclusion constraint.
    Intervals,
    /// The key is not stored.
    Omitted,
    /// Bytes that compare as the strings do in the default collation of the database.
    DefaultOrder,
    /// One term: the point of a grid whose coordinates are the bounds of a range or a shape.
    Cells,
    /// One term: the sort key.
    SortTerm,
    /// Like `Intervals`. The index also has terms for this key and for its `=` keys, by which queries find rows.
    SearchableIntervals,
    /// A node in the graph of a [vector index](crate::VectorIndex).
    Graph,
}

impl KeyEncoding {
    /// Returns true if the key gives its index [terms](HiddenValue::Terms).
    pub fn has_terms(self) -> bool {
        matches!(
            self,
            KeyEncoding::Terms | KeyEncoding::Cells | KeyEncoding::SortTerm | KeyEncoding::SearchableIntervals
        )
    }

    pub(crate) fn needs_format_12(self) -> bool {
        matches!(
            self,
            KeyEncoding::Cells | KeyEncoding::SortTerm | KeyEncoding::SearchableIntervals | KeyEncoding::Graph
        )
    }
}

/// The content of an index's hidden column. It is NULL in rows that do not satisfy the index's predicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HiddenValue {
    /// True. This is the first column of a partial B-tree.
    Member,
    /// The sort key of the key at this position.
    SortKey(usize),
    /// The [packed](crate::packed) terms of all keys, each after the position of its key.
    Terms,
    /// The packed start and end of each interval of the key at this position, in ascending order.
    Intervals(usize),
    /// The end of the last interval of the key at this position.
    End(usize),
    /// Always NULL. As the last column of a unique B-tree, it allows duplicates but lets writers lock their values.
    Guard,
    /// True in the rows that a concurrent build has yet to index, whatever the predicate. NULL in all others.
    Pending,
    /// The only key, in the binary format of its type.
    Vector,
}

impl HiddenValue {
    /// Returns the type of the column.
    pub fn ty(self) -> SqlType {
        match self {
            HiddenValue::Member | HiddenValue::Guard | HiddenValue::Pending => SqlType::Bool,
            _ => SqlType::Bytea,
        }
    }
}

impl<C> IndexKey<C> {
    /// Creates an ascending key without further clauses.
    pub fn new(source: KeySource<C>) -> Self {
        IndexKey {
            source,
            collation: None,
            operator_class: None,
            options: vec![],
            descending: false,
            nulls_first: false,
            operator: None,
            encoding: KeyEncoding::Value,
        }
    }

    /// Returns the column, unless the key is an expression.
    pub fn column(&self) -> Option<&C> {
        match &self.source {
            KeySource::Column(column) => Some(column),
            KeySource::Expression { .. } => None,
        }
    }
}

impl<C: Clone> IndexDefinition<C> {
    /// Defines an ascending B-tree over columns.
    pub fn plain(columns: &[C], unique: bool) -> Self {
        IndexDefinition {
            method: "btree".to_owned(),
            unique,
            primary: false,
            without_overlaps: false,
            keys: columns.iter().cloned().map(KeySource::Column).map(IndexKey::new).collect(),
            include: vec![],
            predicate: None,
            nulls_not_distinct: false,
            deferral: Deferral::Never,
            options: vec![],
        }
    }

    /// Returns true for the index of an exclusion constraint.
    pub fn is_exclusion(&self) -> bool {
        self.keys.iter().any(|key| key.operator.is_some())
    }

    /// Returns true if the index was declared as unique, also by WITHOUT OVERLAPS.
    pub fn is_declared_unique(&self) -> bool {
        self.unique || self.without_overlaps
    }

    /// Returns the columns that are keys or included. Expressions can read further columns.
    pub fn columns(&self) -> impl Iterator<Item = &C> {
        self.keys.iter().filter_map(IndexKey::column).chain(&self.include)
    }

    /// Returns the definition with other references to its columns.
    pub fn map_columns<D>(&self, convert: impl Fn(&C) -> D) -> IndexDefinition<D> {
        let convert_key = |key: IndexKey<C>| {
            let IndexKey { source, collation, operator_class, options, descending, nulls_first, operator, encoding } =
                key;
            let source = match source {
                KeySource::Column(column) => KeySource::Column(convert(&column)),
                KeySource::Expression { text, name } => KeySource::Expression { text, name },
            };
            IndexKey { source, collation, operator_class, options, descending, nulls_first, operator, encoding }
        };
        let definition = self.clone();
        IndexDefinition {
            method: definition.method,
            unique: definition.unique,
            primary: definition.primary,
            without_overlaps: definition.without_overlaps,
            keys: definition.keys.into_iter().map(convert_key).collect(),
            include: definition.include.iter().map(&convert).collect(),
            predicate: definition.predicate,
            nulls_not_distinct: definition.nulls_not_distinct,
            deferral: definition.deferral,
            options: definition.options,
        }
    }
}

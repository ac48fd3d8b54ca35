//! The values that a table computes from each row: its generated columns, and the keys and predicates of its indexes.
//!
//! Invariant: these expressions are immutable, and read the table's column `n` as `ColumnId(n)`.

use super::Expr;
use crate::functions::index_terms::TermKind;
use crate::syntax::tree::Name;
use atoll_model::Error;

/// The bound expressions of a table.
#[derive(Clone, Debug, Default)]
pub struct Computed {
    /// The generated columns, by index.
    pub generated: Vec<(usize, Expr)>,
    /// The expressions in partition keys, by numbers that the backend chooses.
    pub partition_keys: Vec<(usize, Expr)>,
    /// The indexes that are more than a list of columns.
    pub indexes: Vec<ComputedIndex>,
    /// The strings that some B-tree has in the order of a collation.
    pub collated_keys: Vec<CollatedKey>,
    /// The reason why the expressions could not be bound. The table can then be read, but not written.
    pub error: Option<Error>,
}

impl Computed {
    /// Returns the index with the given name.
    pub fn index(&self, name: &str) -> Option<&ComputedIndex> {
        self.indexes.iter().find(|index| index.name == name)
    }
}

/// The collation keys of a column or of a computed value. They are the [`sort_column`](super::IndexKey::sort_column)
/// of an index key.
#[derive(Clone, Debug)]
pub struct CollatedKey {
    /// The number of the collation keys.
    pub number: usize,
    /// The number of the strings.
    pub column: usize,
    /// The ICU locale.
    pub locale: String,
}

/// An index with computed keys or a predicate. Bounds refer to its computed values by numbers beyond those of the
/// table's columns, which the backend chooses.
#[derive(Clone, Debug)]
pub struct ComputedIndex {
    /// The name.
    pub name: Name,
    /// The keys.
    pub keys: Vec<ComputedKey>,
    /// The condition for a row to be in the index.
    pub predicate: Option<Expr>,
    /// The part of the predicate that the conditions of a scan must imply. If the relation is a partition, it omits the
    /// bounds that all its rows satisfy.
    pub scan_predicate: Option<Expr>,
    /// True if the predicate consists of the relation's partition bounds, so that ON CONFLICT need not repeat it. Scans
    /// must not rely on this, because for some types of keys a row of the partition can fail the predicate.
    pub has_all_rows: bool,
    /// The number of a value that is true for the rows in the index, if a scan must request them.
    pub member: Option<usize>,
    /// True for an exclusion constraint.
    pub is_exclusion: bool,
    /// True if the constraint is initially deferred.
    pub is_deferred: bool,
}

impl ComputedIndex {
    /// Returns the number of the computed value that has the terms, if a scan can search them.
    pub fn terms_number(&self) -> Option<usize> {
        self.keys.iter().find_map(|key| if let KeySearch::Terms(number) = key.search { Some(number) } else { None })
    }

    /// Returns [`ComputedKey::terms`] for each key.
    pub fn term_kinds(&self) -> Vec<Option<TermKind>> {
        self.keys.iter().map(|key| key.terms).collect()
    }
}

/// A key of a [`ComputedIndex`].
#[derive(Clone, Debug)]
pub struct ComputedKey {
    /// The column or expression.
    pub expr: Expr,
    /// The expression whose values the index stores instead, under a nondeterministic collation.
    pub collation_key: Option<Expr>,
    /// How a scan can search by the key.
    pub search: KeySearch,
    /// The terms that the index stores for the key. An exclusion constraint also has them for keys of its B-tree.
    pub terms: Option<TermKind>,
}

/// How a scan can search by a [`ComputedKey`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySearch {
    /// Not at all.
    None,
    /// By comparisons, with the column or computed value that has this number.
    Ordered(usize),
    /// By the terms in the computed value that has this number.
    Terms(usize),
    /// By the distance from the vectors that have this number.
    Graph(usize),
}

//! The indexes of a table, as far as a scan can search them.
//!
//! Invariant: an index without a `member` has an entry for every row, unless it is inverted or a graph.

use crate::syntax::tree::Name;
use atoll_model::VectorDistance;

/// A structure in which a scan can find rows.
#[derive(Clone, Debug)]
pub struct Index {
    /// The backend's number for it.
    pub id: u16,
    /// The name, for EXPLAIN.
    pub name: Name,
    /// What it stores.
    pub kind: IndexKind,
    /// The leading keys that a scan can search.
    pub keys: Vec<IndexKey>,
    /// For a partial B-tree, the number of a value that a scan must request to be true. It precedes the keys.
    pub member: Option<usize>,
    /// True if at most one row has given values in all of `keys`.
    pub is_unique: bool,
    /// The columns that a scan can read from the entries alone.
    pub covered: Vec<usize>,
    /// The columns by which the entries with equal `keys` are sorted.
    pub tie_order: Vec<usize>,
}

/// What an [`Index`] stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexKind {
    /// The rows themselves, by their primary key.
    Rows,
    /// One entry for each row.
    Entries,
    /// The terms of each row. The only key is the number of the terms.
    Inverted,
    /// A graph of vectors. The only key is a number for the vectors, even if they are a column of the table.
    Graph(Graph),
}

impl IndexKind {
    /// Returns true if the index is in the order of its keys.
    pub fn is_btree(self) -> bool {
        matches!(self, IndexKind::Rows | IndexKind::Entries)
    }
}

/// An index that delivers the rows roughly in the order of their distance from a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Graph {
    /// The operator that it serves.
    pub distance: VectorDistance,
    /// See [`atoll_model::VectorIndex::lists`].
    pub lists: Option<u32>,
    /// The column of the table that it has. Without one, it is a [computed index](super::ComputedIndex).
    pub column: Option<usize>,
}

impl Graph {
    /// The setting for the breadth of a search in an index of the method `hnsw`.
    pub const BREADTH_SETTING: &str = "hnsw.ef_search";
    /// The same for `ivfflat`.
    pub const PROBES_SETTING: &str = "ivfflat.probes";

    /// Returns the distance that the function with this implementation computes, if a graph can serve it.
    pub fn distance_of(implementation: &str) -> Option<VectorDistance> {
        Some(match implementation {
            "l2_distance" | "sparsevec_l2_distance" => VectorDistance::Euclidean,
            "vector_negative_inner_product" | "sparsevec_negative_inner_product" => VectorDistance::InnerProduct,
            "cosine_distance" | "sparsevec_cosine_distance" => VectorDistance::Cosine,
            "l1_distance" | "sparsevec_l1_distance" => VectorDistance::Manhattan,
            "hamming_distance" => VectorDistance::Hamming,
            "jaccard_distance" => VectorDistance::Jaccard,
            _ => return None,
        })
    }
}

/// A key of an [`Index`]. It refers to values by the numbers of [`Bound::column`](super::Bound::column).
#[derive(Clone, Copy, Debug)]
pub struct IndexKey {
    /// The value that equalities compare.
    pub column: usize,
    /// The value that ranges and ORDER BY compare. It differs from `column` under a collation.
    pub sort_column: usize,
    /// True if `column` is not a column of the table.
    pub is_computed: bool,
    /// True if the index serves ranges and ORDER BY, and not only equalities.
    pub is_ordered: bool,
    /// True if the entries within some bounds are exactly those of the rows that satisfy them.
    pub is_exact: bool,
}

/// What a bound asks of an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// The entries with certain values, or with NULL.
    Points,
    /// The entries beyond a value.
    Range,
    /// The entries without NULL.
    NotNull,
    /// The entries of certain terms.
    Terms,
    /// The vectors near a value.
    Near,
}

impl Index {
    /// Returns an index that serves only equalities on columns of its table.
    pub fn plain(columns: impl IntoIterator<Item = usize>) -> Index {
        Index {
            id: 0,
            name: Name::default(),
            kind: IndexKind::Entries,
            keys: columns.into_iter().map(IndexKey::plain).collect(),
            member: None,
            is_unique: false,
            covered: Vec::new(),
            tie_order: Vec::new(),
        }
    }

    /// Returns the column of the table by which the index finds any row, if there is one.
    pub fn leading_column(&self) -> Option<usize> {
        self.keys.first().filter(|key| !key.is_computed && self.member.is_none()).map(|key| key.column)
    }

    /// Returns true if a key has this number.
    pub fn has_column(&self, column: usize) -> bool {
        self.keys.iter().any(|key| key.column == column || key.sort_column == column)
    }
}

impl IndexKey {
    /// Returns a key that serves only equalities on a column of its table.
    pub fn plain(column: usize) -> IndexKey {
        IndexKey { column, sort_column: column, is_computed: false, is_ordered: false, is_exact: false }
    }

    /// Returns true if a bound on `column` narrows the entries by this key.
    pub fn serves(&self, column: usize, search: Search) -> bool {
        match search {
            Search::Points => column == self.column || column == self.sort_column,
            Search::Range => self.is_ordered && column == self.sort_column,
            Search::NotNull => self.is_ordered && column == self.column,
            Search::Terms | Search::Near => column == self.column,
        }
    }
}

//! The access path that the planner has chosen for a scan.
//!
//! A path names indexes and says how many of their keys to search. The values come from the scan's conditions, which
//! stay in the plan. A run that lacks the bounds for a path takes the scan's next one.
//!
//! Invariant: any path finds all rows within the bounds of a run, so a path only changes the time. The exceptions are
//! a [graph](super::Graph), of whose rows a sort reads only the first, and [`Access::Distinct`].

use super::{Index, IndexKey, IndexKind, Order, Search, Table};

/// How a scan finds its rows.
#[derive(Clone, Debug, Default)]
pub struct Path {
    /// The indexes that it reads.
    pub access: Access,
    /// The order that it delivers.
    pub order: ScanOrder,
    /// True if it must read the rows, even where the entries of its index would do.
    pub reads_rows: bool,
}

/// The indexes that a [`Path`] reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// None. The scan reads all rows.
    #[default]
    Table,
    /// The primary key, within the bounds on `ctid`.
    Address,
    /// One index.
    Index(IndexRead),
    /// One B-tree, once for each value of its first key. That key has no bound, but counts as an equality.
    Skip(IndexRead),
    /// Like [`Access::Skip`], but one row of each range suffices, because an operator above drops the others as
    /// duplicates. The rows are in no order.
    Distinct {
        /// The B-tree and its searched keys.
        read: IndexRead,
        /// True if that row is the last of its range, and not the first.
        is_backward: bool,
        /// True if the entries with NULL in the next key form a range of their own, because the sort above places them
        /// at the other end than the B-tree does.
        separates_nulls: bool,
    },
    /// The same B-tree for each alternative of a [disjunction](super::Disjunction). The ranges are read in key order.
    Ranges(Vec<IndexRead>),
    /// Any index for each alternative of a disjunction.
    Union(Vec<IndexRead>),
    /// The rows that have an entry in each of several B-trees.
    Intersection(Vec<IndexRead>),
}

/// The part of one index that a path reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexRead {
    /// The position in [`Table::indexes`].
    pub index: usize,
    /// The number of leading keys that are searched for given values or terms.
    pub equalities: usize,
    /// True if the next key is searched for a range.
    pub has_range: bool,
}

/// The order in which a path delivers the rows that satisfy the conditions of its scan.
#[derive(Clone, Debug, Default)]
pub struct ScanOrder {
    /// The leading sort keys that it satisfies, as the scan will request them.
    pub requested: Vec<(usize, Order)>,
    /// The columns that must have a single value for this to hold.
    pub constants: Vec<usize>,
    /// The sort keys that are not constant. If one has no NULL, its NULLs are placed as the index has them.
    pub keys: Vec<(usize, Order)>,
    /// The number of leading `keys` that have one value in each range.
    pub fixed_keys: usize,
    /// True if the ranges of a fragment follow each other in this order. Otherwise they must be merged.
    pub is_sequential: bool,
    /// True if the first sort key is a distance. With an [inverted index](super::Nearness), the evaluator establishes
    /// that order by several searches. A [graph](super::VectorNearness) approximates it as the order of its key.
    pub is_by_distance: bool,
}

impl Path {
    /// Maximum number of ranges on this node that are merged to deliver an order. The rows of more are sorted.
    pub const MAX_MERGED_RANGES: usize = 1024;
    /// The same for ranges on other servers.
    pub const MAX_MERGED_REQUESTS: usize = 64;
    /// Maximum number of requests that share a round trip.
    pub const MAX_CONCURRENT_REQUESTS: usize = 24;
    /// Maximum number of values that a scan locates with a global index. More are likely to be on all nodes.
    pub const MAX_LOCATED_VALUES: usize = 16;
    /// Maximum number of entries that are read for one of those values.
    pub const MAX_LOCATED_ROWS: usize = 64;

    /// Returns the part of each index that the path reads.
    pub fn reads(&self) -> &[IndexRead] {
        match &self.access {
            Access::Table | Access::Address => &[],
            Access::Index(read) | Access::Skip(read) | Access::Distinct { read, .. } => std::slice::from_ref(read),
            Access::Ranges(reads) | Access::Union(reads) | Access::Intersection(reads) => reads,
        }
    }

    /// Returns the indexes that the path reads, each once.
    pub fn indexes<'t>(&self, table: &'t Table) -> Vec<&'t Index> {
        if self.access == Access::Address {
            return table.indexes.iter().filter(|index| index.kind == IndexKind::Rows).collect();
        }
        let is_read = |position: usize| self.reads().iter().any(|read| read.index == position);
        table.indexes.iter().enumerate().filter_map(|(position, index)| is_read(position).then_some(index)).collect()
    }

    /// Returns true if the path searches a key, and does not read all of a table or an index.
    pub fn is_bounded(&self) -> bool {
        self.access == Access::Address || self.reads().iter().any(|read| read.is_bounded())
    }

    /// Returns true if a run that has these bounds can take the path. They come with their columns. `alternatives` has
    /// the further bounds of each alternative of a disjunction.
    pub fn applies<B: Searching>(&self, table: &Table, common: &[B], alternatives: &[Vec<B>]) -> bool {
        let applies = |read: &IndexRead, own: &[B]| read.applies(&table.indexes[read.index], [common, own]);
        match &self.access {
            Access::Table | Access::Address | Access::Skip(_) | Access::Distinct { .. } => true,
            Access::Index(read) => applies(read, &[]),
            Access::Intersection(reads) => reads.iter().all(|read| applies(read, &[])),
            Access::Ranges(reads) | Access::Union(reads) => {
                reads.len() == alternatives.len()
                    && reads.iter().zip(alternatives).all(|(read, own)| applies(read, own))
            }
        }
    }
}

/// A bound, before or after its values are known.
pub trait Searching {
    /// Returns the column and what the bound asks of an index on it, unless it admits all values.
    fn search(&self) -> Option<(usize, Search)>;
}

impl IndexRead {
    /// Returns true if the read searches a key.
    pub fn is_bounded(self) -> bool {
        self.equalities > 0 || self.has_range
    }

    /// Returns true if the read searches all keys of a B-tree for values, so that each of its ranges has its rows in the
    /// order of the primary key.
    pub fn is_in_key_order(self, table: &Table) -> bool {
        let index = &table.indexes[self.index];
        let is_ordered = |key: &IndexKey| {
            let is_fixed = index.keys.iter().any(|own| own.column == key.column);
            key.is_ordered && key.is_exact && (is_fixed || index.tie_order.contains(&key.column))
        };
        let primary = table.indexes.first().filter(|primary| primary.kind == IndexKind::Rows && primary.is_unique);
        index.kind.is_btree()
            && self.equalities == index.keys.len()
            && primary.is_some_and(|primary| primary.keys.iter().all(is_ordered))
    }

    /// Returns true if the index has all rows within some bounds, and they narrow its first key if they should.
    fn applies<B: Searching>(self, index: &Index, bounds: [&[B]; 2]) -> bool {
        let searches = || bounds.into_iter().flatten().filter_map(B::search);
        let has_rows = index.member.is_none_or(|member| searches().any(|(column, _)| column == member));
        let is_narrowed = || searches().any(|(column, search)| index.keys[0].serves(column, search));
        has_rows && (!self.is_bounded() || is_narrowed())
    }
}

impl ScanOrder {
    /// Returns the number of leading sort keys that it satisfies.
    pub fn sorted_keys(&self) -> usize {
        if self.is_by_distance { 1 } else { self.requested.len() }
    }

    /// Returns true if the index is read from its end.
    pub fn is_backward(&self) -> bool {
        self.keys.get(self.fixed_keys).or(self.keys.first()).is_some_and(|(_, order)| order.descending)
    }

    /// Returns true if no single direction delivers the order within a range.
    pub fn is_mixed(&self) -> bool {
        !self.keys[self.fixed_keys..].iter().all(|(_, order)| order.follows(self.is_backward()))
    }
}

impl Order {
    /// Returns true if reading a B-tree in this direction delivers the order.
    pub fn follows(self, is_backward: bool) -> bool {
        self.descending == is_backward && self.nulls_first == is_backward
    }
}

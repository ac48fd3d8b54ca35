//! Horizontal fragmentation: maps rows to fragments and finds the fragments that a predicate can match (reduction).
//!
//! Invariants (Özsu & Valduriez, section 2.1.1): fragments are complete (a row that belongs to no fragment is rejected)
//! and disjoint (bounds never overlap). Reduction is conservative: it may keep an unnecessary fragment but never drops
//! a necessary one.

mod fragments;
mod nested;

pub use fragments::Fragments;
pub use nested::NestedBounds;

use crate::{Column, ColumnId, FragmentId, RelationId, Table, Value};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::Bound;

/// The fragmentation scheme of a table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Fragmentation {
    /// One fragment holds all rows.
    None,
    /// By the values of a column.
    List(ColumnId),
    /// By ranges of a tuple of columns.
    Range(Vec<ColumnId>),
    /// By a hash of columns.
    Hash(Vec<ColumnId>),
    /// Derived horizontal fragmentation: each row follows the parent row with the same value. Fragment `i` of the child
    /// corresponds to fragment `i` of the parent.
    Derived {
        /// The parent.
        parent: RelationId,
        /// The child's column.
        column: ColumnId,
        /// The parent's column.
        parent_column: ColumnId,
        /// True if the parent is fragmented by `parent_column` alone, so the value determines the fragment. Otherwise
        /// the parent row must exist and be looked up.
        direct: bool,
    },
    /// By a tree of partitions.
    Nested {
        /// The columns of the keys of all levels.
        columns: Vec<ColumnId>,
        /// The scheme of the first level.
        root: Box<Fragmentation>,
    },
}

/// The set of rows that belong to a fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FragmentBounds {
    /// All rows (the only fragment).
    All,
    /// Rows with one of these values, which may include NULL.
    List(Vec<Value>),
    /// Rows between `from` (inclusive) and `to` (exclusive).
    Range {
        /// Lower bound, one for each column.
        from: Vec<RangeBound>,
        /// Upper bound.
        to: Vec<RangeBound>,
    },
    /// Rows whose hash modulo `modulus` equals `remainder`.
    Hash {
        /// The divisor.
        modulus: u32,
        /// The remainder.
        remainder: u32,
    },
    /// Rows whose parent row is in this fragment of the parent.
    Derived(FragmentId),
    /// Rows that belong to no other fragment.
    Default,
    /// A subset of the rows of one *salted* key, which is a key whose rows are spread over several fragments (buckets).
    /// The ordinary fragment whose bounds contain the key stores none of the key's rows.
    Bucket {
        /// The values of the fragmentation key.
        key: Vec<Value>,
        /// The number of buckets for the key.
        buckets: u32,
        /// The bucket number: the hash of a row's [`Table::key`] values modulo `buckets`.
        bucket: u32,
    },
    /// A fragment of a table with subpartitions.
    Nested(Box<NestedBounds>),
}

impl FragmentBounds {
    /// Returns the salted key if these are the bounds of a bucket.
    pub fn salted_key(&self) -> Option<&[Value]> {
        match self {
            FragmentBounds::Bucket { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// One column's component of a range bound.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RangeBound {
    /// MINVALUE
    Min,
    /// A value.
    Value(Value),
    /// MAXVALUE
    Max,
}

/// The result of mapping a row to a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowPlacement {
    /// Position in [`Table::fragments`].
    Fragment(usize),
    /// The row belongs with its parent row, which the caller must look up.
    WithParent,
    /// No fragment accepts the row (SQLSTATE 23514).
    Nowhere,
}

/// The values that a column can have in rows that satisfy a predicate.
#[derive(Clone, Debug, PartialEq)]
pub enum Domain {
    /// One of these values. `Null` stands for IS NULL.
    Values(Vec<Value>),
    /// A non-NULL value within these bounds.
    Range(Bound<Value>, Bound<Value>),
}

impl Column {
    /// Returns the expression of a partition key, if this is the hidden column that holds its values.
    pub fn key_expression(&self) -> Option<&str> {
        self.expression.as_deref().filter(|_| self.hidden)
    }
}

impl Table {
    /// Returns true if a column has a [key expression](Column::key_expression).
    pub fn has_key_expressions(&self) -> bool {
        self.columns.iter().any(|column| column.key_expression().is_some())
    }

    /// Determines the fragment of a row.
    pub fn place(&self, row: &[Value]) -> RowPlacement {
        match &self.fragmentation {
            Fragmentation::None => RowPlacement::Fragment(0),
            Fragmentation::Derived { direct: false, .. } => RowPlacement::WithParent,
            _ => {
                let key: Vec<&Value> = self.placement_positions().into_iter().map(|p| &row[p]).collect();
                self.place_key(&key).map_or(RowPlacement::Nowhere, RowPlacement::Fragment)
            }
        }
    }

    /// Returns the positions of the fragmentation key columns.
    pub fn fragmentation_positions(&self) -> Vec<usize> {
        self.key_positions_of(&self.fragmentation)
    }

    /// Returns the positions of the columns by which `scheme` would fragment this table.
    pub fn key_positions_of(&self, scheme: &Fragmentation) -> Vec<usize> {
        scheme.columns().iter().filter_map(|column| self.position(*column)).collect()
    }

    /// Returns the positions of the columns that determine a row's fragment: the fragmentation key, followed by the
    /// table's key if any key is salted.
    pub fn placement_positions(&self) -> Vec<usize> {
        let mut positions = self.fragmentation_positions();
        if self.fragments.are_salted() {
            positions.extend(self.key_positions());
        }
        positions
    }

    /// Returns the position of a row's fragment, given the row's values in the columns at
    /// [`Table::placement_positions`]. Returns `None` if no fragment accepts the values, or if the fragment depends on
    /// the parent row.
    pub fn place_key(&self, values: &[&Value]) -> Option<usize> {
        let width = if self.fragments.are_salted() { self.fragmentation_positions().len() } else { values.len() };
        let (key, row_key) = values.split_at_checked(width)?;
        self.fragments.route(&self.fragmentation, key, row_key)
    }

    /// Returns the positions, in ascending order, of the fragments that can contain rows within all of `domains`.
    pub fn reduce(&self, domains: &[(ColumnId, Domain)]) -> Vec<usize> {
        match &self.fragmentation {
            Fragmentation::None | Fragmentation::Derived { direct: false, .. } => (0..self.fragments.len()).collect(),
            Fragmentation::Nested { .. } => self.reduce_below(None, domains),
            flat => self.reduce_level(&self.fragments, flat.columns(), domains),
        }
    }

    /// Returns the leaves under a nested fragment, or else under the table, that can contain rows within `domains`.
    fn reduce_below(&self, parent: Option<usize>, domains: &[(ColumnId, Domain)]) -> Vec<usize> {
        let key = self.partition_key(parent);
        if *key == Fragmentation::None {
            return Vec::from_iter(parent);
        }
        let Some(level) = self.fragments.level(parent) else { return vec![] };
        let children = self.reduce_level(&level.fragments, key.columns(), domains);
        children.into_iter().flat_map(|child| self.reduce_below(Some(level.positions[child]), domains)).collect()
    }

    fn reduce_level(&self, fragments: &Fragments, columns: &[ColumnId], domains: &[(ColumnId, Domain)]) -> Vec<usize> {
        let all = 0..fragments.len();
        let domain = |c: ColumnId| domains.iter().filter(move |(d, _)| *d == c).map(|(_, d)| d);
        // If every column has a list of values and there are few combinations, compute the exact fragments.
        const MAX_COMBINATIONS: usize = 4096;
        let mut keys: Option<Vec<Vec<&Value>>> = Some(vec![vec![]]);
        for c in columns {
            let values = domain(*c).find_map(|d| match d {
                Domain::Values(vs) => Some(vs),
                Domain::Range(..) => None,
            });
            keys = match (keys, values) {
                (Some(ks), Some(vs)) if ks.len() * vs.len() <= MAX_COMBINATIONS => {
                    Some(ks.iter().flat_map(|k| vs.iter().map(|v| k.iter().copied().chain([v]).collect())).collect())
                }
                _ => None,
            };
        }
        if let Some(keys) = keys {
            let mut positions: Vec<usize> = keys.iter().filter_map(|k| fragments.find(k, &[])).collect();
            if fragments.are_salted() {
                let single_value = |c: &ColumnId| {
                    domain(*c).find_map(|d| match d {
                        Domain::Values(vs) if vs.len() == 1 => vs.first(),
                        _ => None,
                    })
                };
                match self.key.iter().map(single_value).collect::<Option<Vec<&Value>>>() {
                    Some(row_key) => positions.extend(keys.iter().filter_map(|k| fragments.find(k, &row_key))),
                    None => positions.extend(keys.iter().flat_map(|k| fragments.buckets_of(k))),
                }
            }
            positions.sort_unstable();
            positions.dedup();
            return positions;
        }
        // Otherwise, prune list and range fragments by the first column only.
        let Some(first) = columns.first() else { return all.collect() };
        all.filter(|position| {
            domain(*first).all(|d| match (&fragments[*position].bounds, d) {
                (FragmentBounds::Bucket { key, .. }, d) => key.first().is_none_or(|v| d.contains(v)),
                (FragmentBounds::List(values), d) => values.iter().any(|v| d.contains(v)),
                (FragmentBounds::Range { from, to }, Domain::Range(lo, hi)) => {
                    overlaps(from, to, lo, hi, columns.len())
                }
                (FragmentBounds::Range { from, to }, Domain::Values(vs)) => vs.iter().any(|v| {
                    !v.is_null()
                        && overlaps(from, to, &Bound::Included(v.clone()), &Bound::Included(v.clone()), columns.len())
                }),
                _ => true,
            })
        })
        .collect()
    }
}

impl Domain {
    /// Returns true if the domain may contain `value`.
    pub fn contains(&self, value: &Value) -> bool {
        match self {
            Domain::Values(vs) => vs.iter().any(|v| v.matches(value)),
            Domain::Range(lo, hi) => {
                let above = match lo {
                    Bound::Unbounded => true,
                    Bound::Included(b) => value.compare(b).is_none_or(Ordering::is_ge),
                    Bound::Excluded(b) => value.compare(b).is_none_or(Ordering::is_gt),
                };
                let below = match hi {
                    Bound::Unbounded => true,
                    Bound::Included(b) => value.compare(b).is_none_or(Ordering::is_le),
                    Bound::Excluded(b) => value.compare(b).is_none_or(Ordering::is_lt),
                };
                !value.is_null() && above && below
            }
        }
    }
}

/// Compares a key with a range bound, column by column. A key that is a prefix of the bound compares equal.
fn compare_bound(key: &[&Value], bound: &[RangeBound]) -> Ordering {
    for (k, b) in key.iter().zip(bound) {
        let ordering = match b {
            RangeBound::Min => Ordering::Greater,
            RangeBound::Max => Ordering::Less,
            RangeBound::Value(v) => k.compare(v).unwrap_or(Ordering::Equal),
        };
        if ordering != Ordering::Equal {
            return ordering;
        }
    }
    Ordering::Equal
}

/// Compares two range bounds.
pub fn compare_bounds(a: &[RangeBound], b: &[RangeBound]) -> Ordering {
    for (a, b) in a.iter().zip(b) {
        let ordering = match (a, b) {
            (RangeBound::Min, RangeBound::Min) | (RangeBound::Max, RangeBound::Max) => Ordering::Equal,
            (RangeBound::Min, _) | (_, RangeBound::Max) => Ordering::Less,
            (RangeBound::Max, _) | (_, RangeBound::Min) => Ordering::Greater,
            (RangeBound::Value(a), RangeBound::Value(b)) => a.compare(b).unwrap_or(Ordering::Equal),
        };
        if ordering != Ordering::Equal {
            return ordering;
        }
    }
    Ordering::Equal
}

/// Returns true if the first column of a range fragment can hold a value between `lo` and `hi`.
fn overlaps(from: &[RangeBound], to: &[RangeBound], lo: &Bound<Value>, hi: &Bound<Value>, columns: usize) -> bool {
    let starts_before_end = match (from.first(), hi) {
        (Some(RangeBound::Value(f)), Bound::Included(h)) => f.compare(h).is_none_or(Ordering::is_le),
        (Some(RangeBound::Value(f)), Bound::Excluded(h)) => f.compare(h).is_none_or(Ordering::is_lt),
        (Some(RangeBound::Max), _) => false,
        _ => true,
    };
    // With one column the upper bound is exclusive. With several, the first column can equal its bound.
    let ends_after_start = match (to.first(), lo) {
        (Some(RangeBound::Value(t)), Bound::Included(l) | Bound::Excluded(l)) => {
            t.compare(l).is_none_or(|o| if columns == 1 { o.is_gt() } else { o.is_ge() })
        }
        (Some(RangeBound::Min), _) => false,
        _ => true,
    };
    starts_before_end && ends_after_start
}

/// Computes the hash that maps rows to fragments: FNV-1a over a canonical encoding, followed by MurmurHash3's 64-bit
/// finalizer.
///
/// The function is part of the on-disk format. Values that are equal in SQL have equal hashes, including integers of
/// different widths, numerics of different scales, and positive and negative zero.
pub fn hash_values(values: &[&Value]) -> u64 {
    let mut h: u64 = 0xcbf2_9ce4_8422_2325;
    let mut feed = |bytes: &[u8]| {
        for b in bytes {
            h = (h ^ u64::from(*b)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    };
    for v in values {
        feed_value(v, &mut feed);
    }
    h ^= h >> 33;
    h = h.wrapping_mul(0xff51_afd7_ed55_8ccd);
    h ^= h >> 33;
    h = h.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    h ^ (h >> 33)
}

fn feed_value(value: &Value, feed: &mut impl FnMut(&[u8])) {
    match value {
        Value::Null => feed(&[0]),
        Value::Bool(b) => feed(&[1, u8::from(*b)]),
        Value::Int2(_) | Value::Int4(_) | Value::Int8(_) => {
            feed(&[2]);
            feed(&value.as_i64().unwrap_or_default().to_le_bytes());
        }
        Value::Float4(f) => feed_float(f64::from(*f), feed),
        Value::Float8(f) => feed_float(*f, feed),
        Value::Numeric(unscaled, scale) => {
            let (mut n, mut s) = (*unscaled, *scale);
            while n != 0 && n % 10 == 0 {
                n /= 10;
                s -= 1;
            }
            feed(&[4, if n == 0 { 0 } else { s as u8 }]);
            feed(&n.to_le_bytes());
        }
        Value::Text(t) => {
            feed(&[5]);
            feed(t.as_bytes());
            feed(&[0xff]);
        }
        Value::Bytea(b) => {
            feed(&[6]);
            feed(&(b.len() as u64).to_le_bytes());
            feed(b);
        }
        Value::Date(d) => {
            feed(&[7]);
            feed(&d.to_le_bytes());
        }
        Value::Time(t) => {
            feed(&[8]);
            feed(&t.to_le_bytes());
        }
        Value::Timestamp(t) | Value::TimestampTz(t) => {
            feed(&[9]);
            feed(&t.to_le_bytes());
        }
        Value::Exact(exact) => feed_value(&exact.hashed_form(), feed),
        Value::Array(items) => {
            feed(&[10]);
            feed(&(items.len() as u64).to_le_bytes());
            for item in items {
                feed_value(item, feed);
            }
        }
    }
}

fn feed_float(f: f64, feed: &mut impl FnMut(&[u8])) {
    let canonical = if f == 0.0 {
        0.0
    } else if f.is_nan() {
        f64::NAN
    } else {
        f
    };
    feed(&[3]);
    feed(&canonical.to_bits().to_le_bytes());
}

//! The schemes of horizontal fragmentation, the bounds of fragments, and the hash of their keys.
//!
//! Invariants (Özsu & Valduriez, section 2.1.1): fragments are complete (a row that belongs to no fragment is rejected)
//! and disjoint (bounds never overlap).

use crate::{ColumnId, FragmentId, RelationId, Value};
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::ops::Bound;

/// The place of a fragment in a tree of partitions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NestedBounds {
    /// The number of fragments above this one.
    pub depth: usize,
    /// The bounds on the key of its parent.
    pub bounds: FragmentBounds,
    /// The key by which the fragment is partitioned.
    pub key: Option<Fragmentation>,
    /// Whether the fragment is a partition in SQL.
    #[serde(default, skip_serializing_if = "NestedRole::is_declared")]
    pub role: NestedRole,
}

/// A table that is attached keeps its hash fragments, as the *shards* of the partition. Statements do not see them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NestedRole {
    /// A partition. If it has a key, that was declared.
    #[default]
    Declared,
    /// A partition whose key only selects a shard.
    Sharded,
    /// One of the shards.
    Shard,
}

impl NestedRole {
    fn is_declared(&self) -> bool {
        *self == NestedRole::Declared
    }
}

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
    /// By the region that the first column names, and within it by a hash of the other columns. There are none until
    /// the table spreads.
    Regional(Vec<ColumnId>),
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
        /// The bucket number: the hash of a row's `Table::key` values modulo `buckets`.
        bucket: u32,
    },
    /// A fragment of a table with subpartitions.
    Nested(Box<NestedBounds>),
    /// The rows of a region whose hash modulo `modulus` equals `remainder`.
    Regional {
        /// The value of the region column.
        region: String,
        /// The divisor.
        modulus: u32,
        /// The remainder.
        remainder: u32,
    },
}

impl FragmentBounds {
    /// Returns the region that all rows within the bounds name in their region column.
    pub fn region(&self) -> Option<&str> {
        if let FragmentBounds::Regional { region, .. } = self { Some(region) } else { None }
    }

    /// Returns the salted key if these are the bounds of a bucket.
    pub fn salted_key(&self) -> Option<&[Value]> {
        match self {
            FragmentBounds::Bucket { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Returns the bounds on the key of the fragment's parent.
    pub fn own(&self) -> &FragmentBounds {
        self.nested().map_or(self, |nested| &nested.bounds)
    }

    /// Returns the key by which the fragment is partitioned.
    pub fn partition_key(&self) -> Option<&Fragmentation> {
        self.nested()?.key.as_ref()
    }

    /// Like [`FragmentBounds::partition_key`], but not for a key that only selects a [shard](NestedRole).
    pub fn declared_key(&self) -> Option<&Fragmentation> {
        self.nested().filter(|nested| nested.role.is_declared())?.key.as_ref()
    }

    /// Returns true for a [shard](NestedRole) of a partition.
    pub fn is_shard(&self) -> bool {
        self.nested().is_some_and(|nested| nested.role == NestedRole::Shard)
    }

    /// Returns false for a bucket or a shard, which only stores some of the rows of a partition.
    pub fn is_partition(&self) -> bool {
        self.salted_key().is_none() && !self.is_shard()
    }

    /// Returns true for a partition that stores its rows itself.
    pub fn is_leaf_partition(&self) -> bool {
        self.is_partition() && self.partition_key().is_none()
    }

    /// Returns the number of fragments above this one.
    pub fn depth(&self) -> usize {
        self.nested().map_or(0, |nested| nested.depth)
    }

    /// Returns true if one of the values in the bounds passes a test.
    pub(crate) fn any_value(&self, test: fn(&Value) -> bool) -> bool {
        match self.own() {
            FragmentBounds::List(values) | FragmentBounds::Bucket { key: values, .. } => values.iter().any(test),
            FragmentBounds::Range { from, to } => {
                from.iter().chain(to).any(|bound| matches!(bound, RangeBound::Value(value) if test(value)))
            }
            _ => false,
        }
    }

    pub(crate) fn nested(&self) -> Option<&NestedBounds> {
        if let FragmentBounds::Nested(nested) = self { Some(nested) } else { None }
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
    /// Position in `Table::fragments`.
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
pub(crate) fn compare_bound(key: &[&Value], bound: &[RangeBound]) -> Ordering {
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
            let mut n = *unscaled;
            let mut s = *scale;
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
        Value::Unread(unread) => unread.reject(),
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

impl Fragmentation {
    /// Returns the columns of the fragmentation key.
    pub fn columns(&self) -> &[ColumnId] {
        match self {
            Fragmentation::None => &[],
            Fragmentation::List(column) | Fragmentation::Derived { column, .. } => std::slice::from_ref(column),
            Fragmentation::Range(columns)
            | Fragmentation::Hash(columns)
            | Fragmentation::Regional(columns)
            | Fragmentation::Nested { columns, .. } => columns,
        }
    }

    /// Returns true if a fragment of this scheme can be split in two.
    pub fn has_halves(&self) -> bool {
        match self {
            Fragmentation::Hash(_) | Fragmentation::Range(_) => true,
            Fragmentation::Regional(columns) => columns.len() > 1,
            _ => false,
        }
    }

    /// Returns the scheme of the first level.
    pub fn root(&self) -> &Fragmentation {
        match self {
            Fragmentation::Nested { root, .. } => root,
            flat => flat,
        }
    }
}

//! Describes the rows of one partition without reference to a catalog.
//!
//! Invariant: the change log stores these types with `postcard`, so they cannot gain fields.

use crate::fragmentation::{compare_bound, hash_values};
use crate::{ColumnId, FragmentBounds, RangeBound, Table, Value};
use serde::{Deserialize, Serialize};

/// The bounds of a partition and of its ancestors. The default value contains all rows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PartitionBounds {
    levels: Vec<LevelBounds>,
}

/// The condition on the key of one level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct LevelBounds {
    /// The columns of the key, each with the value for the rows that are older than the column.
    key: Vec<(ColumnId, Value)>,
    /// The partition's own bounds, or those of its siblings if it is the default partition.
    bounds: Vec<FragmentBounds>,
    is_default: bool,
}

impl PartitionBounds {
    /// Returns the columns that decide whether a row is within the bounds, each with its value in older rows.
    pub fn columns(&self) -> impl Iterator<Item = &(ColumnId, Value)> {
        self.levels.iter().flat_map(|level| &level.key)
    }

    /// Returns true if a row is within the bounds. `value` returns its value in one of the [columns](Self::columns).
    pub fn contains<'v>(&self, value: impl Fn(ColumnId) -> &'v Value) -> bool {
        self.levels.iter().all(|level| {
            let key: Vec<&Value> = level.key.iter().map(|(column, _)| value(*column)).collect();
            level.bounds.iter().any(|bounds| contains_key(bounds, &key)) != level.is_default
        })
    }

    /// Returns the ends of the range, if the bounds are one range of the first column of a table's key. Its type must
    /// be one that all sites order alike.
    pub fn key_range(&self, table: &Table) -> Option<(&RangeBound, &RangeBound)> {
        let [LevelBounds { key, bounds, is_default: false }] = self.levels.as_slice() else { return None };
        let ([(column, _)], [FragmentBounds::Range { from, to }]) = (key.as_slice(), bounds.as_slice()) else {
            return None;
        };
        let ty = &table.columns[table.position(*column)?].ty;
        let is_ordered = ty.integer_limits().is_some() || ty.is_date_or_timestamp();
        from.first().zip(to.first()).filter(|_| is_ordered && table.key.first() == Some(column))
    }
}

fn contains_key(bounds: &FragmentBounds, key: &[&Value]) -> bool {
    match bounds {
        FragmentBounds::List(values) => key.first().is_some_and(|own| values.iter().any(|value| value.matches(own))),
        FragmentBounds::Range { from, to } => {
            !key.iter().any(|value| value.is_null())
                && compare_bound(key, from).is_ge()
                && compare_bound(key, to).is_lt()
        }
        FragmentBounds::Hash { modulus, remainder } => hash_values(key) % u64::from(*modulus) == u64::from(*remainder),
        FragmentBounds::All => true,
        FragmentBounds::Default
        | FragmentBounds::Derived(_)
        | FragmentBounds::Bucket { .. }
        | FragmentBounds::Regional { .. }
        | FragmentBounds::Nested(_) => false,
    }
}

impl Table {
    /// Returns the bounds of a partition, or else of the whole table. They include the rows of its salted keys.
    pub fn partition_bounds(&self, partition: Option<usize>) -> PartitionBounds {
        let level = |position: usize| {
            let parent = self.fragments.parent(position);
            let own = self.fragments[position].bounds.own();
            let is_default = *own == FragmentBounds::Default;
            let siblings = self.fragments.children(parent).map(|sibling| self.fragments[sibling].bounds.own());
            let siblings = siblings.filter(|bounds| *bounds != own && bounds.salted_key().is_none());
            let key = self.key_positions_of(self.partition_key(parent)).into_iter().map(|at| &self.columns[at]);
            LevelBounds {
                key: key.map(|column| (column.id, column.missing.clone())).collect(),
                bounds: if is_default { siblings.cloned().collect() } else { vec![own.clone()] },
                is_default,
            }
        };
        let path = partition.into_iter().flat_map(|position| self.fragments.ancestors(position));
        PartitionBounds { levels: path.map(level).collect() }
    }
}

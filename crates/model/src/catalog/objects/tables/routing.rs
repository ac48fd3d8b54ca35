//! Maps rows to fragments, and finds the fragments that a predicate can match (reduction).
//!
//! Invariant: reduction may keep an unnecessary fragment, but never drops a necessary one.

use std::cmp::Ordering;
use std::ops::Bound;

use crate::fragmentation::{Domain, FragmentBounds, Fragmentation, RangeBound, RowPlacement};
use crate::{Column, ColumnId, Fragments, Table, Value};

impl Table {
    /// Determines the fragment of a row.
    pub fn place(&self, row: &[Value]) -> RowPlacement {
        match &self.fragmentation {
            Fragmentation::None => RowPlacement::Fragment(0),
            Fragmentation::Hash(_) if self.is_one_hash_fragment() => RowPlacement::Fragment(0),
            Fragmentation::Derived { direct: false, .. } => RowPlacement::WithParent,
            _ => {
                let key: Vec<&Value> = self.placement_positions().into_iter().map(|p| &row[p]).collect();
                self.place_key(&key).map_or(RowPlacement::Nowhere, RowPlacement::Fragment)
            }
        }
    }

    /// Returns true for the layout of a default table that has not spread.
    fn is_one_hash_fragment(&self) -> bool {
        matches!(self.fragments.as_slice(), [only] if matches!(only.bounds, FragmentBounds::Hash { modulus: 1, .. }))
    }

    /// Returns true if `key` hashes `bpchar` values, and no other type whose equal values can be stored differently.
    /// Their trailing spaces affect the hash, which is harmless because no query compares the stored values.
    pub(crate) fn hashes_bpchar(&self, key: &Fragmentation) -> bool {
        let is_hashed = match key {
            Fragmentation::Hash(_) => true,
            Fragmentation::Derived { direct: true, .. } => self.has_only_hash_bounds(),
            _ => false,
        };
        let columns = || self.key_positions_of(key).into_iter().map(|position| &self.columns[position]);
        is_hashed
            && columns().any(Column::holds_bpchar)
            && columns().all(|column| column.holds_bpchar() || column.has_stored_equality())
    }

    /// Returns true if no fragment has the bounds of a list or a range.
    pub(crate) fn has_only_hash_bounds(&self) -> bool {
        self.fragments.iter().map(|fragment| &fragment.bounds).all(|bounds| {
            matches!(bounds, FragmentBounds::All | FragmentBounds::Hash { .. }) || bounds.salted_key().is_some()
        })
    }

    /// Returns the column that names the region of each row.
    pub fn region_column(&self) -> Option<ColumnId> {
        if let Fragmentation::Regional(columns) = &self.fragmentation { columns.first().copied() } else { None }
    }

    /// Returns true if the table has a region column, and has not spread within its regions.
    pub fn has_one_fragment_per_region(&self) -> bool {
        matches!(&self.fragmentation, Fragmentation::Regional(columns) if columns.len() == 1)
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
                (FragmentBounds::Regional { region, .. }, d) => d.contains(&Value::Text(region.clone())),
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

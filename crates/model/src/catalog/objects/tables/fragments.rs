//! A table's fragment list, with an index that finds a row's fragment without a linear scan.
//!
//! The list may include *buckets*: fragments that share the rows of one *salted* fragmentation key.
//!
//! Invariant: the index always matches the list. It is built on the first lookup and discarded whenever the list is
//! borrowed mutably.

use crate::fragmentation::{FragmentBounds, Fragmentation, RangeBound, compare_bound, compare_bounds, hash_values};
use crate::{ColumnId, Fragment, Value};
use serde::{Deserialize, Serialize};
use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::sync::OnceLock;

/// The direct partitions of a table or fragment.
#[derive(Default)]
pub(super) struct Level {
    /// The partitions, with their [own](FragmentBounds::own) bounds.
    pub fragments: Fragments,
    /// The position of each in the table.
    pub positions: Vec<usize>,
}

/// The structure of a list of nested fragments. It is empty for any other list.
#[derive(Default)]
struct Tree {
    parents: Vec<Option<usize>>,
    /// The levels by the position of their parent, which is `None` for the table.
    levels: BTreeMap<Option<usize>, Level>,
}

impl Tree {
    fn build(list: &[Fragment]) -> Tree {
        let mut tree = Tree::default();
        let mut path = Vec::<usize>::new();
        for (position, fragment) in list.iter().enumerate() {
            let Some(nested) = fragment.bounds.nested() else { break };
            path.truncate(nested.depth);
            let parent = path.last().copied();
            let level = tree.levels.entry(parent).or_default();
            level.fragments.push(Fragment { bounds: nested.bounds.clone(), ..fragment.clone() });
            level.positions.push(position);
            tree.parents.push(parent);
            path.push(position);
        }
        tree
    }
}

/// The fragments of one table. Serialized as a plain list.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fragments {
    list: Vec<Fragment>,
    #[serde(skip)]
    index: OnceLock<Box<Index>>,
}

/// Maps bounds to fragment positions. All lists are sorted in ascending order.
#[derive(Default)]
struct Index {
    hashed: HashIndex,
    /// The fragments of each region.
    regional: Vec<(Value, HashIndex)>,
    /// List fragments, by the hash of each value, with the value's index in its list.
    listed: Vec<(u64, (usize, usize))>,
    /// Range fragments, sorted by lower bound.
    ranges: Vec<usize>,
    /// Buckets, by the hash of the salted key and the bucket number.
    buckets: Vec<(u64, (u32, usize))>,
    /// The default fragment, or the only fragment of an unfragmented table.
    fallback: Option<usize>,
    tree: Tree,
}

/// Maps hashes to fragment positions.
#[derive(Default)]
struct HashIndex {
    /// The distinct moduli. Each divides the next, so there are few.
    moduli: Vec<u32>,
    /// The fragments, by modulus and remainder.
    classes: Vec<((u32, u32), usize)>,
}

impl HashIndex {
    fn new(mut classes: Vec<((u32, u32), usize)>) -> HashIndex {
        classes.sort_unstable();
        let mut moduli: Vec<u32> = classes.iter().map(|((modulus, _), _)| *modulus).collect();
        moduli.dedup();
        HashIndex { moduli, classes }
    }

    fn find(&self, key: &[&Value]) -> Option<usize> {
        let hash = LazyCell::new(|| hash_values(key));
        self.moduli.iter().find_map(|modulus| {
            let remainder = if *modulus == 1 { 0 } else { (*hash % u64::from(*modulus)) as u32 };
            equal_range(&self.classes, (*modulus, remainder)).next()
        })
    }
}

impl Index {
    fn build(list: &[Fragment]) -> Index {
        let mut index = Index { tree: Tree::build(list), ..Index::default() };
        let mut hashed = vec![];
        let mut regional: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (position, fragment) in list.iter().enumerate() {
            match &fragment.bounds {
                FragmentBounds::All | FragmentBounds::Default => index.fallback = index.fallback.or(Some(position)),
                FragmentBounds::List(values) => {
                    index
                        .listed
                        .extend(values.iter().enumerate().map(|(n, value)| (hash_values(&[value]), (position, n))));
                }
                FragmentBounds::Range { .. } => index.ranges.push(position),
                FragmentBounds::Hash { modulus, remainder } => hashed.push(((*modulus, *remainder), position)),
                FragmentBounds::Regional { region, modulus, remainder } => {
                    regional.entry(region.as_str()).or_default().push(((*modulus, *remainder), position));
                }
                FragmentBounds::Bucket { key, bucket, .. } => {
                    index.buckets.push((hash_values(&key.iter().collect::<Vec<_>>()), (*bucket, position)));
                }
                FragmentBounds::Derived(_) | FragmentBounds::Nested(_) => {}
            }
        }
        index.hashed = HashIndex::new(hashed);
        for (region, classes) in regional {
            index.regional.push((Value::Text(region.to_owned()), HashIndex::new(classes)));
        }
        index.listed.sort_unstable();
        index.ranges.sort_by(|a, b| compare_bounds(range(&list[*a]).0, range(&list[*b]).0));
        index.buckets.sort_unstable();
        index
    }
}

/// Returns the lower and upper bound of a range fragment.
fn range(fragment: &Fragment) -> (&[RangeBound], &[RangeBound]) {
    match &fragment.bounds {
        FragmentBounds::Range { from, to } => (from, to),
        _ => (&[], &[]),
    }
}

/// Returns the values for `key` in a list that is sorted by key.
fn equal_range<K: Ord + Copy, V: Copy>(list: &[(K, V)], key: K) -> impl Iterator<Item = V> {
    let first = list.partition_point(|(k, _)| *k < key);
    list[first..].iter().take_while(move |(k, _)| *k == key).map(|(_, value)| *value)
}

impl Fragments {
    fn index(&self) -> &Index {
        self.index.get_or_init(|| Box::new(Index::build(&self.list)))
    }

    /// Returns true if any key is salted.
    pub fn are_salted(&self) -> bool {
        !self.index().buckets.is_empty()
    }

    /// Returns the position of a row's fragment, given its fragmentation key `key` and its table key `row_key`.
    /// `row_key` is only needed if `key` is salted. In that case, the result is `None` if `row_key` is empty.
    pub fn find(&self, key: &[&Value], row_key: &[&Value]) -> Option<usize> {
        let buckets = self.buckets_of(key);
        match (buckets.len() as u64, row_key) {
            (0, _) => self.containing_fragment(key),
            (_, []) => None,
            (count, _) => Some(buckets[(hash_values(row_key) % count) as usize]),
        }
    }

    /// Like [`Fragments::find`], and also for fragments that are nested.
    pub fn route(&self, scheme: &Fragmentation, key: &[&Value], row_key: &[&Value]) -> Option<usize> {
        let Fragmentation::Nested { columns, root } = scheme else { return self.find(key, row_key) };
        let value = |id: &ColumnId| key.get(columns.iter().position(|own| own == id)?).copied();
        let mut position = None;
        let mut next = Some(&**root);
        while let Some(scheme) = next {
            let level = self.level(position)?;
            let values = scheme.columns().iter().map(value).collect::<Option<Vec<_>>>()?;
            let child = level.positions[level.fragments.containing_fragment(&values)?];
            (position, next) = (Some(child), self.list[child].bounds.partition_key());
        }
        position
    }

    pub(super) fn level(&self, parent: Option<usize>) -> Option<&Level> {
        self.index().tree.levels.get(&parent)
    }

    /// Returns the position of the fragment with this name.
    pub fn position_of(&self, name: &str) -> Option<usize> {
        self.list.iter().position(|fragment| fragment.name == name)
    }

    /// Returns the fragment of which this one is a partition.
    pub fn parent(&self, position: usize) -> Option<usize> {
        self.index().tree.parents.get(position).copied().flatten()
    }

    /// Returns a fragment, followed by those above it.
    pub fn ancestors(&self, position: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(position), move |child| self.parent(*child))
    }

    /// Returns the direct partitions of a fragment, or else of the table.
    pub fn children(&self, parent: Option<usize>) -> impl Iterator<Item = usize> {
        self.descendants(parent).filter(move |child| self.parent(*child) == parent)
    }

    /// Returns the fragments under a fragment, or else all of them.
    pub fn descendants(&self, parent: Option<usize>) -> Range<usize> {
        parent.map_or(0..self.list.len(), |parent| parent + 1..self.subtree(parent).end)
    }

    /// Returns a fragment and those under it.
    pub fn subtree(&self, position: usize) -> Range<usize> {
        let depth = self.list[position].bounds.depth();
        let next = position + 1;
        position..next + self.list[next..].iter().take_while(|other| other.bounds.depth() > depth).count()
    }

    /// Returns the positions of a key's buckets, ordered by bucket number. Empty if the key is not salted.
    pub fn buckets_of(&self, key: &[&Value]) -> Vec<usize> {
        if !self.are_salted() {
            return vec![];
        }
        let matches_key = |position: &usize| {
            self.list[*position]
                .bounds
                .salted_key()
                .is_some_and(|salted_key| salted_key.iter().zip(key).all(|(a, b)| a.matches(b)))
        };
        equal_range(&self.index().buckets, hash_values(key)).map(|(_, position)| position).filter(matches_key).collect()
    }

    /// Returns the position of the fragment whose bounds contain `key`. That fragment stores the key's rows unless the
    /// key is salted.
    pub fn containing_fragment(&self, key: &[&Value]) -> Option<usize> {
        let index = self.index();
        let regional = || {
            let (value, rest) = key.split_first()?;
            index.regional.iter().find(|(region, _)| region.matches(value))?.1.find(rest)
        };
        let listed = || {
            let value = key.first().filter(|_| !index.listed.is_empty())?;
            let has_value = |(position, n): &(usize, usize)| matches!(&self.list[*position].bounds, FragmentBounds::List(values) if values[*n].matches(value));
            equal_range(&index.listed, hash_values(key)).find(has_value).map(|(position, _)| position)
        };
        let ranged = || {
            let started_ranges =
                index.ranges.partition_point(|position| compare_bound(key, range(&self.list[*position]).0).is_ge());
            let last = index.ranges[started_ranges.checked_sub(1)?];
            let is_inside = compare_bound(key, range(&self.list[last]).1) == Ordering::Less;
            (is_inside && !key.iter().any(|value| value.is_null())).then_some(last)
        };
        index.hashed.find(key).or_else(regional).or_else(listed).or_else(ranged).or(index.fallback)
    }

    /// Returns a fragment's subtree and the buckets of all salted keys within its bounds. Together
    /// they hold all rows that the fragment's name refers to.
    pub fn with_buckets(&self, position: usize) -> Vec<usize> {
        let is_within = |other: &usize| {
            let key = self.list[*other].bounds.salted_key();
            key.is_some_and(|key| self.containing_fragment(&key.iter().collect::<Vec<_>>()) == Some(position))
        };
        let buckets = self.index().buckets.iter().map(|(_, (_, position))| *position);
        let mut all: Vec<usize> = buckets.filter(is_within).chain(self.subtree(position)).collect();
        all.sort_unstable();
        all
    }

    /// Returns all fragments except buckets and shards. These are the partitions in PostgreSQL's system catalogs.
    pub fn partitions(&self) -> impl Iterator<Item = &Fragment> {
        self.list.iter().filter(|fragment| fragment.bounds.is_partition())
    }

    /// Returns the partition of a shard, and any other fragment as it is.
    pub fn without_shard(&self, position: usize) -> usize {
        self.parent(position).filter(|_| self.list[position].bounds.is_shard()).unwrap_or(position)
    }
}

impl Deref for Fragments {
    type Target = Vec<Fragment>;

    fn deref(&self) -> &Vec<Fragment> {
        &self.list
    }
}

impl DerefMut for Fragments {
    fn deref_mut(&mut self) -> &mut Vec<Fragment> {
        self.index.take();
        &mut self.list
    }
}

impl<'a> IntoIterator for &'a Fragments {
    type Item = &'a Fragment;
    type IntoIter = std::slice::Iter<'a, Fragment>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

impl<'a> IntoIterator for &'a mut Fragments {
    type Item = &'a mut Fragment;
    type IntoIter = std::slice::IterMut<'a, Fragment>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl From<Vec<Fragment>> for Fragments {
    fn from(list: Vec<Fragment>) -> Self {
        Fragments { list, index: OnceLock::new() }
    }
}

impl FromIterator<Fragment> for Fragments {
    fn from_iter<I: IntoIterator<Item = Fragment>>(fragments: I) -> Self {
        Vec::from_iter(fragments).into()
    }
}

impl Clone for Fragments {
    fn clone(&self) -> Self {
        self.list.clone().into()
    }
}

impl PartialEq for Fragments {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl fmt::Debug for Fragments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list.fmt(f)
    }
}

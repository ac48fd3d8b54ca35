//! Entries that are collected in any order and sorted once, when they are first read. For the index entries of a load,
//! this is several times faster than inserting each into a [`SortedMap`].
//!
//! Invariant: entries are grouped by index, and each group knows its key range. A read outside all these ranges, such
//! as the uniqueness check of a row, sorts nothing. Test: `sorts_like_a_set`.

use super::keys::padded;
use super::sorted::{INDEX_PREFIX_LEN, SortedMap};
use super::spill::{ENTRY_HEADER_BYTES, entries, push_entry};
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, OnceLock};

/// The number of comparisons that take about as long as the work on one key.
const COMPARISONS_PER_STEP: u64 = 64;

/// The capacity of a block in bytes.
const BLOCK_BYTES: usize = 16 << 10;

/// An entry while its group is being sorted.
struct SortItem<'a> {
    /// The first key bytes after the group's common prefix. They decide most comparisons.
    head: u128,
    /// The rest of the entry's block.
    block: &'a [u8],
}

impl<'a> SortItem<'a> {
    fn entry(&self) -> (&'a [u8], &'a [u8]) {
        entries(self.block).next().unwrap_or_default()
    }
}

/// The entries of one index, in blocks of the [spill format](entries).
#[derive(Clone, Default)]
struct Group {
    full_blocks: Vec<Arc<[u8]>>,
    last_block: Vec<u8>,
    count: usize,
    lowest: Vec<u8>,
    highest: Vec<u8>,
}

impl Group {
    fn push(&mut self, key: &[u8], payload: &[u8]) {
        if self.count == 0 || *key < *self.lowest {
            key.clone_into(&mut self.lowest);
        }
        if *key > *self.highest {
            key.clone_into(&mut self.highest);
        }
        if self.last_block.len() + ENTRY_HEADER_BYTES + key.len() + payload.len() > BLOCK_BYTES {
            self.full_blocks.push(self.last_block.as_slice().into());
            self.last_block.clear();
        }
        push_entry(&mut self.last_block, key, payload);
        self.count += 1;
    }

    fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        self.full_blocks.iter().map(|block| &**block).chain([self.last_block.as_slice()])
    }

    fn sort(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let prefix_len = self.lowest.iter().zip(&self.highest).take_while(|(a, b)| a == b).count();
        let mut items = Vec::with_capacity(self.count);
        for mut block in self.blocks() {
            for (key, payload) in entries(block) {
                atoll_scheduler::step();
                items.push(SortItem { head: u128::from_be_bytes(padded(&key[prefix_len..])), block });
                block = &block[ENTRY_HEADER_BYTES + key.len() + payload.len()..];
            }
        }
        let mut comparisons = 0_u64;
        items.sort_unstable_by(|a, b| {
            comparisons += 1;
            if comparisons.is_multiple_of(COMPARISONS_PER_STEP) {
                atoll_scheduler::step();
            }
            a.head.cmp(&b.head)
        });
        for ties in items.chunk_by_mut(|a, b| a.head == b.head) {
            atoll_scheduler::step();
            ties.sort_unstable_by_key(|item| item.entry().0);
        }
        items.dedup_by(|a, b| a.head == b.head && a.entry().0 == b.entry().0);
        // Reading a few hundred entries in a tight loop lets their cache misses overlap.
        let mut items = items.into_iter();
        std::iter::repeat_with(move || items.by_ref().take(256).map(|item| item.entry()).collect::<Vec<_>>())
            .take_while(|chunk| !chunk.is_empty())
            .flatten()
    }
}

/// A map without deletes that sorts on demand. Of several entries with the same key, any one remains.
#[derive(Clone, Default)]
pub(crate) struct UnsortedMap {
    groups: BTreeMap<u64, Group>,
    bytes: usize,
    sorted: OnceLock<Arc<SortedMap>>,
}

impl UnsortedMap {
    /// Adds an entry, within the length limits of [`SortedMap::set`].
    pub(crate) fn push(&mut self, key: &[u8], payload: &[u8]) {
        let index = u64::from_be_bytes(padded(key)) >> (8 * (size_of::<u64>() - INDEX_PREFIX_LEN));
        self.groups.entry(index).or_default().push(key, payload);
        self.bytes += 2 * (key.len() + payload.len()) + size_of::<SortItem<'_>>();
        self.sorted.take();
    }

    /// Returns the memory footprint in bytes, including that of the sorted copy.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if a read has sorted the entries.
    pub(crate) fn is_sorted(&self) -> bool {
        self.sorted.get().is_some()
    }

    /// Returns the lowest and highest key of each group.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.groups.values().map(|group| (group.lowest.as_slice(), group.highest.as_slice()))
    }

    /// Iterates over the keys in no particular order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.groups.values().flat_map(Group::blocks).flat_map(entries).map(|(key, _)| key)
    }

    /// Iterates over the entries in key order.
    pub(crate) fn sort(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.groups.values().flat_map(Group::sort)
    }

    /// Returns a sorted copy of all entries, or `None` if none of them can be within the bounds.
    pub(crate) fn sorted(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> Option<&Arc<SortedMap>> {
        let overlaps = self.bounds().any(|(lowest, highest)| {
            RangeBounds::<[u8]>::contains(&(lower, Bound::Unbounded), highest)
                && RangeBounds::<[u8]>::contains(&(Bound::Unbounded, upper), lowest)
        });
        let copy = || {
            let mut map = SortedMap::default();
            for (key, payload) in self.sort() {
                atoll_scheduler::step();
                map.set(key, Some(payload));
            }
            Arc::new(map)
        };
        overlaps.then(|| self.sorted.get_or_init(copy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        /// The keys consist mostly of zeros, so that they tie in their groups and heads, and resemble the padding.
        #[test]
        fn sorts_like_a_set(keys in prop::collection::vec(prop::collection::vec(0..16u8, 1..30), 0..300)) {
            let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.iter().map(|byte| byte / 15).collect()).collect();
            let mut map = UnsortedMap::default();
            keys.iter().for_each(|key| map.push(key, &key.repeat(10)));
            prop_assert!(map.sorted(Bound::Included(&[2]), Bound::Unbounded).is_none());
            prop_assert!(map.sort().map(|(key, _)| key).eq(keys.iter().map(Vec::as_slice).collect::<BTreeSet<_>>()));
            for key in &keys {
                let bound = Bound::Included(key.as_slice());
                let payload = map.sorted(bound, bound).and_then(|sorted| sorted.get(key)).flatten();
                prop_assert_eq!(payload.map(<[u8]>::to_vec), Some(key.repeat(10)));
            }
        }
    }
}

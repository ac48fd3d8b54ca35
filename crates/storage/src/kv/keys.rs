//! The limit on the length of keys, and the bounds of key ranges.

use std::ops::{Bound, RangeInclusive};

use fjall::Slice;

/// The LSM engine's maximum key length.
pub(crate) const MAX_KEY: usize = u16::MAX as usize;

/// The lowest key, which belongs to no fragment. Its value holds a tree's highest flushed sequence number when keys go
/// away without the journal. Recovery replays the journal from that number, and would otherwise restore them.
pub(super) const ANCHOR_KEY: &[u8] = &[0];

/// The lower and the upper bound of a range.
pub(super) type KeyBounds = (Bound<Slice>, Bound<Slice>);

/// The keys from `lower`, inclusive, to `upper`, exclusive.
#[derive(Clone, Debug)]
pub(crate) struct KeySpan {
    pub(crate) lower: Slice,
    pub(crate) upper: Slice,
}

impl KeySpan {
    pub(crate) fn new(lower: &Slice, upper: &Slice) -> KeySpan {
        KeySpan { lower: lower.clone(), upper: upper.clone() }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        *self.lower <= *key && *key < *self.upper
    }

    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&*self.lower), Bound::Excluded(&*self.upper))
    }
}

/// Some ranges of fragments, each with the index of its space.
#[derive(Default)]
pub(super) struct FragmentRanges(Vec<(u32, RangeInclusive<u32>)>);

impl FragmentRanges {
    /// Returns the range that has only the fragment of a key.
    pub(super) fn of_key(space: u32, key: &[u8]) -> FragmentRanges {
        let fragment = padded_fragment(key);
        FragmentRanges(vec![(space, fragment..=fragment)])
    }

    /// Adds the fragments of the keys from `first` to `last`. The keys of a space must ascend.
    pub(super) fn add(&mut self, space: u32, first: &[u8], last: &[u8]) {
        let first = padded_fragment(first);
        let last = padded_fragment(last);
        match self.0.last_mut() {
            Some((own, fragments)) if *own == space && fragments.contains(&first) => {
                *fragments = *fragments.start()..=last;
            }
            _ => self.0.push((space, first..=last)),
        }
    }

    pub(super) fn contains(&self, space: u32, key: &[u8]) -> bool {
        let fragment = padded_fragment(key);
        self.0.iter().any(|(own, fragments)| *own == space && fragments.contains(&fragment))
    }
}

/// Returns the fragment of a key. A shorter key is padded with zeros, which preserves the order.
pub(super) fn padded_fragment(key: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|index| key.get(index).copied().unwrap_or_default()))
}

/// Returns the least byte string above a key. It may be longer than [`MAX_KEY`].
pub(super) fn successor(key: &[u8]) -> Slice {
    Slice::from([key, &[0_u8][..]].concat())
}

/// Returns true if a lower bound excludes a key.
#[inline]
pub(super) fn is_below(key: &[u8], lower: &Bound<Slice>) -> bool {
    match lower {
        Bound::Included(bound) => *key < bound[..],
        Bound::Excluded(bound) => *key <= bound[..],
        Bound::Unbounded => false,
    }
}

/// Returns true if an upper bound excludes a key.
#[inline]
pub(super) fn is_above(key: &[u8], upper: &Bound<Slice>) -> bool {
    match upper {
        Bound::Included(bound) => *key > bound[..],
        Bound::Excluded(bound) => *key >= bound[..],
        Bound::Unbounded => false,
    }
}

/// Returns true if the bounds show that the range is empty.
pub(super) fn is_empty(range: &(Bound<&Slice>, Bound<&Slice>)) -> bool {
    match range {
        (Bound::Included(l), Bound::Included(u)) => l > u,
        (Bound::Included(l) | Bound::Excluded(l), Bound::Included(u) | Bound::Excluded(u)) => l >= u,
        _ => false,
    }
}

/// The leading bytes of a key. In the row layer, they identify a fragment and an index.
pub(super) type Prefix = [u8; 6];

/// Returns the prefix that all keys of a range have, if its bounds show one.
pub(super) fn common_prefix((lower, upper): &KeyBounds) -> Option<Prefix> {
    let (Bound::Included(first) | Bound::Excluded(first)) = lower else { return None };
    let prefix: Prefix = *first.first_chunk()?;
    let mut next = prefix;
    next[5] = next[5].saturating_add(1);
    let is_common = match upper {
        Bound::Included(last) => last.starts_with(&prefix),
        Bound::Excluded(end) => end.starts_with(&prefix) || end[..] == next[..],
        Bound::Unbounded => false,
    };
    is_common.then_some(prefix)
}

/// Converts a lower bound to one that the LSM engine accepts, because it panics on keys longer than the maximum.
/// Truncating the bound selects the same keys, since no stored key can sort between the truncated and the full bound.
pub(crate) fn lower_bound(bound: Bound<&[u8]>) -> Bound<Slice> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > MAX_KEY => {
            Bound::Excluded(Slice::new(&key[..MAX_KEY]))
        }
        bound => bound.map(Slice::new),
    }
}

/// Like [`lower_bound`], for an upper bound.
pub(crate) fn upper_bound(bound: Bound<&[u8]>) -> Bound<Slice> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) if key.len() > MAX_KEY => {
            Bound::Included(Slice::new(&key[..MAX_KEY]))
        }
        bound => bound.map(Slice::new),
    }
}

/// Returns the first `N` bytes, padded with zeros.
#[inline]
pub(super) fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; N];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    })
}

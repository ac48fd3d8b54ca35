//! A set of integers for `IN` lists and join keys, which is tested once for each scanned row.
//!
//! Invariant: membership is exact. Values that are close together get one bit for each integer between them. Others
//! are kept in a hash set, behind a bitmap of their hashes that rejects most other values.

use super::packed::Integers;
use super::selection::Selection;
use std::collections::HashSet;

/// A bitmap with this many bits per value is no larger than a hash set.
const BITS_PER_VALUE: u64 = 128;
/// The allowance per value in a bitmap of at most [`SMALL_BITMAP_BITS`].
const SMALL_BITS_PER_VALUE: u64 = 4096;
const SMALL_BITMAP_BITS: u64 = 1 << 26;
/// The size up to which a hash set is searched for values within a block's bounds.
const MAX_ENUMERATED: usize = 1024;

pub(super) struct IntegerSet {
    min: i64,
    max: i64,
    /// One bit for each offset from `min`, or for each hash if the set is sparse.
    words: Vec<u64>,
    sparse: Option<HashSet<i64>>,
}

impl IntegerSet {
    pub(super) fn new(values: &[i64]) -> Self {
        let min = values.iter().copied().min().unwrap_or(0);
        let max = values.iter().copied().max().unwrap_or(0);
        let count = values.len() as u64;
        let span = max.abs_diff(min);
        let is_dense = span <= (count * SMALL_BITS_PER_VALUE).min(SMALL_BITMAP_BITS).max(count * BITS_PER_VALUE);
        // A dense bitmap ends with an empty word, which stands for all values outside it.
        let mut words = vec![0u64; if is_dense { span as usize / 64 + 2 } else { values.len() }];
        for value in values {
            let bit = if is_dense { value.abs_diff(min) } else { hashed_bit(&words, *value) };
            words[bit as usize / 64] |= 1 << (bit % 64);
        }
        IntegerSet { min, max, words, sparse: (!is_dense).then(|| values.iter().copied().collect()) }
    }

    #[inline]
    pub(super) fn contains(&self, value: i64) -> bool {
        match &self.sparse {
            None => is_set(&self.words, value.wrapping_sub(self.min) as u64),
            Some(values) => is_set(&self.words, hashed_bit(&self.words, value)) && values.contains(&value),
        }
    }

    /// Keeps the rows for which `base` plus the offset is in the set.
    pub(super) fn retain(&self, base: i64, offsets: &Integers, rows: &mut Selection) {
        let words = self.words.as_slice();
        let shift = base.wrapping_sub(self.min) as u64;
        match self.sparse {
            None => offsets.retain(rows, move |offset| is_set(words, offset.wrapping_add(shift))),
            Some(_) => offsets.retain(rows, move |offset| self.contains(base.wrapping_add_unsigned(offset))),
        }
    }

    /// Returns false only if the set has no value from `min` to `max`.
    pub(super) fn may_intersect(&self, min: i64, max: i64) -> bool {
        let min = min.max(self.min);
        let max = max.min(self.max);
        let word = |value: i64| value.abs_diff(self.min) as usize / 64;
        match &self.sparse {
            _ if min > max => false,
            None => self.words[word(min)..=word(max)].iter().any(|word| *word != 0),
            Some(values) => values.len() > MAX_ENUMERATED || values.iter().any(|value| (min..=max).contains(value)),
        }
    }
}

/// Tests a bit. A bit beyond the end is looked up in the last word, which avoids a branch.
#[inline(always)]
fn is_set(words: &[u64], bit: u64) -> bool {
    (words[((bit / 64) as usize).min(words.len().wrapping_sub(1))] >> (bit % 64)) & 1 == 1
}

/// Maps a value to a bit of `words` by Fibonacci hashing.
#[inline(always)]
fn hashed_bit(words: &[u64], value: i64) -> u64 {
    let hash = (value as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((u128::from(hash) * u128::from((words.len() as u64) << 6)) >> 64) as u64
}

//! Bounded-space summaries of the keys used on a fragment: the most frequent keys, and a uniform sample.
//!
//! Invariant: whether an operation is sampled depends only on its sequence number, so the other operations need neither
//! a lock nor a key.

use crate::rows::{Key, same_values};
use atoll_model::{Value, hash_values};
use std::cmp::Reverse;

/// Number of counters. Any key that accounts for more than `1 / COUNTERS` of the operations is guaranteed to have a
/// counter.
const COUNTERS: usize = 64;

/// Number of most frequent keys reported.
pub(crate) const TOP_KEYS: usize = 10;

/// Number of initial operations that are all counted. Later, one in [`STRIDE`] is counted, with that weight.
const EXACT_OPERATIONS: u64 = 1024;
const STRIDE: u64 = 16;

/// Number of keys in a sample.
const SAMPLE_SIZE: u64 = 64;

/// Maximum size of a tracked key, in bytes.
pub(super) const MAX_KEY_BYTES: usize = 512;

/// Hashes a sequence number (SplitMix64), so that a periodic access pattern cannot hide a key.
fn split_mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The most frequent keys, tracked with Space-Saving (Metwally, Agrawal and El Abbadi). A new key replaces the least
/// frequent one and inherits its count.
#[derive(Default)]
pub(super) struct HeavyHitters(Vec<Counter>);

struct Counter {
    hash: u64,
    key: Key,
    count: u64,
    /// The part of `count` that was inherited from the replaced key.
    inherited: u64,
    /// True once the key has been counted twice.
    is_repeated: bool,
}

impl Counter {
    /// A key that was counted once stands for other keys that were not sampled, rather than for more of its own uses.
    fn operations(&self) -> u64 {
        if self.is_repeated { self.count - self.inherited } else { 1 }
    }
}

impl HeavyHitters {
    /// Returns the weight of the operation with this sequence number, or `None` if it is not counted.
    pub(super) fn weight(number: u64) -> Option<u64> {
        if number < EXACT_OPERATIONS { Some(1) } else { split_mix(number).is_multiple_of(STRIDE).then_some(STRIDE) }
    }

    pub(super) fn add(&mut self, key: &[Value], weight: u64) {
        let hash = hash_values(&key.iter().collect::<Vec<_>>());
        if let Some(existing) = self.0.iter_mut().find(|counter| counter.hash == hash && same_values(&counter.key, key))
        {
            existing.count += weight;
            existing.is_repeated = true;
        } else if self.0.len() < COUNTERS {
            self.0.push(Counter { hash, key: key.to_vec(), count: weight, inherited: 0, is_repeated: false });
        } else if let Some(least_frequent) = self.0.iter_mut().min_by_key(|counter| counter.count) {
            *least_frequent = Counter {
                hash,
                key: key.to_vec(),
                count: least_frequent.count + weight,
                inherited: least_frequent.count,
                is_repeated: false,
            };
        }
    }

    /// Returns the most frequent keys in descending order of frequency. The counts exclude what a key inherited from
    /// the key that it replaced.
    pub(super) fn top_keys(&self) -> Vec<(Key, u64)> {
        let mut all: Vec<(&Key, u64)> = self.0.iter().map(|c| (&c.key, c.operations())).collect();
        all.sort_by_key(|(_, count)| Reverse(*count));
        all.into_iter().take(TOP_KEYS).map(|(key, count)| (key.clone(), count)).collect()
    }
}

/// A uniform reservoir sample of the operations in a period, as sequence numbers and keys.
#[derive(Default)]
pub(super) struct Sample(Vec<(u64, Key)>);

impl Sample {
    /// Returns the reservoir slot for the operation with this sequence number, if it is sampled.
    pub(super) fn slot_for(number: u64, first: u64) -> Option<usize> {
        let preceding = number.checked_sub(first)?;
        let slot = if preceding < SAMPLE_SIZE {
            preceding
        } else {
            ((u128::from(split_mix(!number)) * u128::from(preceding + 1)) >> 64) as u64
        };
        (slot < SAMPLE_SIZE).then_some(slot as usize)
    }

    pub(super) fn put(&mut self, slot: usize, number: u64, key: Key) {
        match self.0.get_mut(slot) {
            Some(entry) => *entry = (number, key),
            None => self.0.push((number, key)),
        }
    }

    /// Returns the keys in operation order, each with an equal share of `weight`.
    pub(super) fn weighted(&self, weight: f64) -> Vec<(Key, f64)> {
        let mut all: Vec<&(u64, Key)> = self.0.iter().collect();
        all.sort_by_key(|(number, _)| *number);
        all.into_iter().map(|(_, key)| (key.clone(), weight / self.0.len() as f64)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_frequent_key_whose_period_matches_stride() {
        let mut heavy_hitters = HeavyHitters::default();
        for number in 0..400_000 {
            let key = if number % STRIDE == 5 { -1 } else { number as i64 };
            if let Some(weight) = HeavyHitters::weight(number) {
                heavy_hitters.add(&[Value::Int8(key)], weight);
            }
        }
        let top = heavy_hitters.top_keys();
        assert_eq!((heavy_hitters.0.len(), top.len(), &top[0].0), (COUNTERS, TOP_KEYS, &vec![Value::Int8(-1)]));
        assert!((22_500..27_500).contains(&top[0].1), "{top:?}");
        assert_eq!(top[1].1, 1, "a key that was used once is not hot: {top:?}");
    }

    #[test]
    fn sample_covers_early_and_late_operations() {
        let mut sample = Sample::default();
        let first = 777;
        for number in first..first + 100_000 {
            if let Some(slot) = Sample::slot_for(number, first) {
                sample.put(slot, number, vec![Value::Int8((number - first) as i64)]);
            }
        }
        let keys: Vec<i64> = sample.weighted(1.0).iter().filter_map(|(key, _)| key[0].as_i64()).collect();
        assert!(keys.len() == SAMPLE_SIZE as usize && keys.is_sorted());
        assert!((35_000..65_000).contains(&keys[keys.len() / 2]), "{keys:?}");
    }
}

//! A hash table that numbers comparison keys. It stores them in one buffer, so a key needs no allocation.
//!
//! Invariant: keys are numbered from 0 in the order of their insertion.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

const MIN_SLOTS: usize = 16;

/// Hashes a key. The seed is random, so that a client cannot choose keys that collide. The result is never 0.
pub(super) fn hash(key: &[u8]) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0_u8));
    let mix = |state: u64, word: u64| {
        let product = u128::from(state ^ word) * u128::from(GOLDEN_RATIO);
        product as u64 ^ (product >> 64) as u64
    };
    let (words, rest) = key.as_chunks::<8>();
    let state = words.iter().fold(*SEED, |state, word| mix(state, u64::from_be_bytes(*word)));
    let last = rest.iter().fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
    mix(mix(state, last), key.len() as u64).max(1)
}

#[derive(Default)]
pub(super) struct KeyTable {
    bytes: Vec<u8>,
    /// The end of each key in `bytes`.
    ends: Vec<usize>,
    /// The hashes and numbers of the keys, for linear probing. A free slot has the hash 0.
    slots: Vec<(u64, usize)>,
}

impl KeyTable {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn key(&self, number: usize) -> &[u8] {
        let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[number]]
    }

    /// Returns the number of a key.
    pub fn find(&self, key: &[u8]) -> Option<usize> {
        if self.slots.is_empty() { None } else { self.probe(hash(key), key).ok() }
    }

    /// Returns the number of a key, and true if the key is new.
    pub fn insert(&mut self, key: &[u8]) -> (usize, bool) {
        if self.len() >= self.slots.len() / 4 * 3 {
            self.grow();
        }
        let hash = hash(key);
        let number = self.len();
        match self.probe(hash, key) {
            Ok(existing) => (existing, false),
            Err(free) => {
                self.slots[free] = (hash, number);
                self.bytes.extend_from_slice(key);
                self.ends.push(self.bytes.len());
                (number, true)
            }
        }
    }

    /// Returns the number of a key, or else the free slot for it.
    fn probe(&self, hash: u64, key: &[u8]) -> Result<usize, usize> {
        let mask = self.slots.len() - 1;
        let mut slot = hash as usize & mask;
        loop {
            match self.slots[slot] {
                (0, _) => return Err(slot),
                (own, number) if own == hash && self.key(number) == key => return Ok(number),
                _ => slot = (slot + 1) & mask,
            }
        }
    }

    fn grow(&mut self) {
        let slots = vec![(0, 0); (2 * self.slots.len()).max(MIN_SLOTS)];
        for (hash, number) in std::mem::replace(&mut self.slots, slots) {
            if hash != 0 {
                let free = self.probe(hash, self.key(number)).expect_err("the keys are distinct");
                self.slots[free] = (hash, number);
            }
        }
    }
}

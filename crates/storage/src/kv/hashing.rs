//! Hashes a key once, for both the choice of a shard and the search of that shard's map.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Random, so that clients cannot choose keys that collide.
static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0_u8));

/// A map whose keys pass only their [`hash_key`] to the hasher.
pub(super) type PrehashedMap<K, V> = HashMap<K, V, BuildHasherDefault<IdentityHasher>>;

#[inline]
pub(super) fn hash_key(space: u64, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, *SEED ^ space)
}

#[inline]
pub(super) fn shard_of(hash: u64, shards: usize) -> usize {
    // A map uses the lowest and the highest bits.
    (hash >> 32) as usize % shards
}

/// Uses a key that is already a hash.
#[derive(Default)]
pub(super) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.first_chunk().copied().map_or(0, u64::from_ne_bytes);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

//! Identifies what is locked, and who holds the lock.

use crate::kv::hashing::{hash_key, shard_of};
use fjall::Slice;
use std::hash::{Hash, Hasher};

#[derive(Clone, PartialEq, Eq)]
pub(super) struct LockKey {
    /// Computed once, because taking and releasing a lock each need it twice.
    hash: u64,
    pub(super) space: u64,
    pub(super) key: Slice,
}

impl LockKey {
    pub(super) fn new(space: u64, key: &[u8]) -> LockKey {
        LockKey { hash: hash_key(space, key), space, key: Slice::new(key) }
    }

    pub(super) fn shard(&self, shards: usize) -> usize {
        shard_of(self.hash, shards)
    }
}

impl Hash for LockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// The identity of a lock-holding transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Holder {
    pub(super) id: u64,
    pub(super) epoch: u64,
}

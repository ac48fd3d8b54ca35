//! Identifies what is locked, and who holds the lock.

use fjall::Slice;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct LockKey {
    pub(super) space: u64,
    pub(super) key: Slice,
}

/// The identity of a lock-holding transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Holder {
    pub(super) id: u64,
    pub(super) epoch: u64,
}

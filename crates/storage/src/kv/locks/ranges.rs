//! Lock escalation. Once a bulk load holds too many locks, further ones are recorded only as the key range that
//! contains them.
//!
//! Invariant: a range grants its owner nothing, because it may cover keys that others hold. The owner still requests
//! each key, and the range grows with each grant. The range prevents other transactions from acquiring a conflicting
//! lock on any key within it. Those transactions wait on a lock that represents the owner's transaction
//! ([`OWNER_SPACE`]), so timeouts and deadlock detection work as for any other wait.
//! Test: `escalated_locks_block_others_and_respect_existing_locks`.

use super::LockMode;
use super::ids::Holder;
use fjall::Slice;

/// The lock space in which the owner of a range holds a lock on its own ID until its transaction ends.
pub(super) const OWNER_SPACE: u64 = u64::MAX;

/// A range of keys, any of which its owner may have locked.
#[derive(Clone)]
pub(crate) struct LockedRange {
    pub(crate) space: u64,
    pub(crate) mode: LockMode,
    pub(crate) first: Slice,
    pub(crate) last: Slice,
}

/// The ranges of all owners. Each owner has one per lock space and mode.
#[derive(Default)]
pub(super) struct Ranges(Vec<(Holder, LockedRange)>);

impl Ranges {
    /// Returns another owner whose range conflicts with the requested lock, if any.
    pub(super) fn conflicting_owner(
        &self,
        requester: Holder,
        space: u64,
        key: &[u8],
        mode: LockMode,
    ) -> Option<Holder> {
        let conflicts = |range: &LockedRange| {
            range.space == space && range.mode.conflicts(mode) && *range.first <= *key && *key <= *range.last
        };
        self.0.iter().find(|(owner, range)| *owner != requester && conflicts(range)).map(|(owner, _)| *owner)
    }

    /// Extends an owner's range to cover `key`.
    pub(super) fn extend(&mut self, owner: Holder, space: u64, key: &[u8], mode: LockMode) {
        match self.0.iter_mut().find(|(o, range)| *o == owner && range.space == space && range.mode == mode) {
            Some((_, range)) if *key < *range.first => range.first = Slice::new(key),
            Some((_, range)) if *key > *range.last => range.last = Slice::new(key),
            Some(_) => {}
            None => self.0.push((owner, LockedRange { space, mode, first: Slice::new(key), last: Slice::new(key) })),
        }
    }

    pub(super) fn owned_by(&self, owner: Holder) -> Vec<LockedRange> {
        self.0.iter().filter(|(o, _)| *o == owner).map(|(_, range)| range.clone()).collect()
    }

    pub(super) fn release(&mut self, matches_owner: impl Fn(Holder) -> bool) {
        self.0.retain(|(owner, _)| !matches_owner(*owner));
    }
}

//! Lock escalation: of a load with too many locks, further ones are remembered only as the range of keys in which they lie.
//!
//! Invariant: a range gives its owner nothing, as it also covers keys that others hold: the owner asks for each key as anybody does, and the
//! range grows by what it gets. It keeps everybody else from getting a conflicting lock on a key in it. They wait for the owner's end, which
//! is a lock of its own ([`ENDS`]), so time-outs and deadlocks are found as for any wait.

use super::{Holder, LockMode};
use fjall::Slice;

/// The numbering in which the owner of ranges holds its own number.
pub(super) const ENDS: u64 = u64::MAX;

/// Keys of which an owner may hold any.
#[derive(Clone)]
pub(crate) struct LockedRange {
    pub(crate) space: u64,
    pub(crate) mode: LockMode,
    pub(crate) first: Slice,
    pub(crate) last: Slice,
}

/// The ranges of all owners: one for each numbering and mode.
#[derive(Default)]
pub(super) struct Ranges(Vec<(Holder, LockedRange)>);

impl Ranges {
    /// Another owner who may hold a lock against this one.
    pub(super) fn obstacle(&self, asker: Holder, space: u64, key: &[u8], mode: LockMode) -> Option<Holder> {
        let conflicts = |range: &LockedRange| {
            range.space == space && range.mode.conflicts(mode) && *range.first <= *key && *key <= *range.last
        };
        self.0.iter().find(|(owner, range)| *owner != asker && conflicts(range)).map(|(owner, _)| *owner)
    }

    /// Lets an owner's range cover a key.
    pub(super) fn extend(&mut self, owner: Holder, space: u64, key: &[u8], mode: LockMode) {
        match self.0.iter_mut().find(|(o, range)| *o == owner && range.space == space && range.mode == mode) {
            Some((_, range)) if *key < *range.first => range.first = Slice::new(key),
            Some((_, range)) if *key > *range.last => range.last = Slice::new(key),
            Some(_) => {}
            None => self.0.push((owner, LockedRange { space, mode, first: Slice::new(key), last: Slice::new(key) })),
        }
    }

    pub(super) fn of(&self, owner: Holder) -> Vec<LockedRange> {
        self.0.iter().filter(|(o, _)| *o == owner).map(|(_, range)| range.clone()).collect()
    }

    pub(super) fn release(&mut self, whose: impl Fn(Holder) -> bool) {
        self.0.retain(|(owner, _)| !whose(*owner));
    }
}

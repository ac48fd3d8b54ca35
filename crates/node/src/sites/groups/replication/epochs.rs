//! Assigns epochs to the successive drivers of a replica group. A driver orders the group's log. It first *seals* each
//! member, which makes the member promise to reject older epochs.
//!
//! The upper 32 bits of an epoch are the *generation*: that of the host's assignment, or else the node's incarnation
//! number. A restored data directory repeats generations, so the lower 32 bits start at a random value, and a new host
//! skips past the epochs that it finds on members.
//!
//! Invariants:
//! - Epochs increase. Checked in `next`.
//! - If another driver fences this host on a member that this host had already sealed, this host does not skip past
//!   that driver's epoch. Otherwise the two would keep fencing each other.
//!   Test: `advances_past_earlier_process_but_not_later_one`.

use atoll_model::{SiteId, invariant};
use atoll_protocol::group::Epoch;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The epochs of one group on this host.
#[derive(Default)]
pub(crate) struct Epochs {
    last: Mutex<Epoch>,
    /// The members that a driver of this host has sealed.
    sealed: Mutex<BTreeSet<SiteId>>,
}

impl Epochs {
    /// Returns the epoch of the next driver.
    pub(crate) fn next(&self, generation: u32) -> Epoch {
        let mut last = self.last.lock();
        let generation = u64::from(generation);
        let next = if *last >> 32 < generation { random_first_epoch(generation) } else { *last + 1 };
        invariant!(next > *last, "epochs increase, but {next} follows {}", *last);
        *last = next;
        next
    }

    pub(crate) fn record_sealed(&self, member: SiteId) {
        self.sealed.lock().insert(member);
    }

    /// Makes the next epoch greater than the one that `member` promised, unless this host had already sealed that
    /// member.
    pub(crate) fn advance_past(&self, member: SiteId, promised: Epoch) {
        let was_sealed = self.sealed.lock().contains(&member);
        let mut last = self.last.lock();
        if !was_sealed && promised > *last {
            *last = random_first_epoch((promised >> 32) + 1);
        }
    }
}

/// Returns a random first epoch for a generation, leaving room for three billion later epochs in the same
/// generation.
fn random_first_epoch(generation: u64) -> Epoch {
    (generation << 32) | u64::from(rand::random::<u32>() >> 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advances_past_earlier_process_but_not_later_one() {
        let epochs = Epochs::default();
        let member = SiteId(1);
        let first = epochs.next(3);
        assert_eq!((first >> 32, epochs.next(3)), (3, first + 1));

        epochs.advance_past(member, (7 << 32) | 5);
        assert_eq!(epochs.next(3) >> 32, 8);

        epochs.record_sealed(member);
        epochs.advance_past(member, 9 << 32);
        assert_eq!(epochs.next(3) >> 32, 8);
    }
}

//! The holders and waiters of one key.
//!
//! Invariant: no two holders conflict, and waiters are served from the front.

use super::{Holder, LockMode};
use std::collections::VecDeque;
use tokio::sync::oneshot;

pub(super) struct Waiter {
    pub(super) ticket: u64,
    pub(super) owner: Holder,
    pub(super) mode: LockMode,
    pub(super) granted: oneshot::Sender<()>,
}

/// The holders and waiters of one key. The common single holder is stored inline in `first`, and `others` is empty if
/// `first` is `None`.
#[derive(Default)]
pub(super) struct Queue {
    first: Option<(Holder, LockMode)>,
    others: Vec<(Holder, LockMode)>,
    pub(super) waiters: VecDeque<Waiter>,
}

impl Queue {
    fn holders(&self) -> impl Iterator<Item = &(Holder, LockMode)> {
        self.first.iter().chain(&self.others)
    }

    /// Returns the mode in which `owner` holds the key, if any.
    pub(super) fn mode(&self, owner: Holder) -> Option<LockMode> {
        self.holders().find(|(o, _)| *o == owner).map(|(_, mode)| *mode)
    }

    /// Removes the holders that match the predicate.
    pub(super) fn release(&mut self, matches_owner: impl Fn(Holder) -> bool) {
        self.others.retain(|(owner, _)| !matches_owner(*owner));
        if self.first.is_some_and(|(owner, _)| matches_owner(owner)) {
            self.first = self.others.pop();
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.first.is_none() && self.waiters.is_empty()
    }

    /// Returns true if granting `mode` to `owner` does not conflict with the other holders.
    pub(super) fn compatible(&self, owner: Holder, mode: LockMode) -> bool {
        self.holders().all(|(o, m)| *o == owner || !mode.conflicts(*m))
    }

    pub(super) fn hold(&mut self, owner: Holder, mode: LockMode) {
        if let Some((_, held)) = self.first.iter_mut().chain(&mut self.others).find(|(o, _)| *o == owner) {
            *held = (*held).max(mode);
        } else if self.first.is_none() {
            self.first = Some((owner, mode));
        } else {
            self.others.push((owner, mode));
        }
    }

    /// Grants the lock to waiters from the front for as long as they are compatible.
    pub(super) fn grant(&mut self) {
        while let Some(next) = self.waiters.front() {
            if next.granted.is_closed() {
                self.waiters.pop_front();
                continue;
            }
            if !self.compatible(next.owner, next.mode) {
                return;
            }
            if let Some(next) = self.waiters.pop_front() {
                self.hold(next.owner, next.mode);
                // If the receiver was just dropped, the lock stays held until its owner releases all locks.
                let _ = next.granted.send(());
            }
        }
    }

    /// Appends the IDs of the owners that block `owner` in this queue.
    pub(super) fn blockers(&self, owner: u64, out: &mut Vec<u64>) {
        for (position, waiter) in self.waiters.iter().enumerate().filter(|(_, w)| w.owner.id == owner) {
            let holders = self.holders().filter(|(o, m)| o.id != owner && waiter.mode.conflicts(*m)).map(|(o, _)| o.id);
            let ahead =
                self.waiters.iter().take(position).filter(|w| w.owner.id != owner && waiter.mode.conflicts(w.mode));
            out.extend(holders.chain(ahead.map(|w| w.owner.id)));
        }
    }
}

//! The holders of one key, and those who wait for it.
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

/// Who holds one key and who waits for it. One holder is the rule, so the others are kept apart; there are none without a first.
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

    /// How an owner holds the key, if it does.
    pub(super) fn mode(&self, owner: Holder) -> Option<LockMode> {
        self.holders().find(|(o, _)| *o == owner).map(|(_, mode)| *mode)
    }

    /// Takes the key from those owners.
    pub(super) fn release(&mut self, whose: impl Fn(Holder) -> bool) {
        self.others.retain(|(owner, _)| !whose(*owner));
        if self.first.is_some_and(|(owner, _)| whose(owner)) {
            self.first = self.others.pop();
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.first.is_none() && self.waiters.is_empty()
    }

    /// Whether `owner` may have `mode` as far as the holders are concerned.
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

    /// Serves waiters from the front as long as they fit.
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
                // A receiver that has just gone away leaves the lock held; its owner releases it with the others.
                let _ = next.granted.send(());
            }
        }
    }

    /// Those for whom `owner`'s waits in this queue wait.
    pub(super) fn blockers(&self, owner: u64, out: &mut Vec<u64>) {
        for (at, waiter) in self.waiters.iter().enumerate().filter(|(_, w)| w.owner.id == owner) {
            let holders = self.holders().filter(|(o, m)| o.id != owner && waiter.mode.conflicts(*m)).map(|(o, _)| o.id);
            let ahead = self.waiters.iter().take(at).filter(|w| w.owner.id != owner && waiter.mode.conflicts(w.mode));
            out.extend(holders.chain(ahead.map(|w| w.owner.id)));
        }
    }
}

//! The holders and waiters of one key.
//!
//! Invariant: no two holders conflict, and a request waits only while it has a blocker that the deadlock detector can
//! see. A request therefore passes the waiters that it does not conflict with.
//! Tests: `conflict_table_holds_before_and_after_recovery`, `request_passes_only_compatible_waiters`.

use super::LockMode;
use super::ids::Holder;
use atoll_model::costly_invariant;
use std::collections::VecDeque;
use tokio::sync::oneshot;

pub(super) struct Waiter {
    pub(super) ticket: u64,
    pub(super) owner: Holder,
    pub(super) mode: LockMode,
    /// True if the owner already holds the key in a weaker mode.
    pub(super) is_upgrade: bool,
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

    /// Returns the owners that block a request at `position` in the queue.
    fn blockers_at(
        &self,
        position: usize,
        owner: Holder,
        mode: LockMode,
        is_upgrade: bool,
    ) -> impl Iterator<Item = Holder> {
        let ahead = self.waiters.iter().take(if is_upgrade { 0 } else { position });
        let requests = self.holders().copied().chain(ahead.map(|waiter| (waiter.owner, waiter.mode)));
        requests.filter(move |(o, m)| *o != owner && mode.conflicts(*m)).map(|(o, _)| o)
    }

    /// Returns true if a new request need not wait.
    pub(super) fn can_grant(&self, owner: Holder, mode: LockMode, is_upgrade: bool) -> bool {
        self.blockers_at(self.waiters.len(), owner, mode, is_upgrade).next().is_none()
    }

    /// Adds a waiter. Upgrades are queued in arrival order, ahead of all other requests.
    pub(super) fn enqueue(&mut self, waiter: Waiter) {
        let position = self.waiters.partition_point(|ahead| ahead.is_upgrade || !waiter.is_upgrade);
        self.waiters.insert(position, waiter);
    }

    /// Weakens the lock of `owner`, if it still holds one.
    pub(super) fn downgrade(&mut self, owner: Holder, mode: LockMode) {
        if let Some((_, held)) = self.first.iter_mut().chain(&mut self.others).find(|(o, _)| *o == owner) {
            *held = (*held).min(mode);
        }
    }

    /// Grants a request that has no blocker.
    pub(super) fn acquire(&mut self, owner: Holder, mode: LockMode) {
        costly_invariant!(
            self.holders().all(|(other, held)| *other == owner || !mode.conflicts(*held)),
            "no two holders of a row lock conflict, but transaction {} gets {mode:?}",
            owner.id
        );
        self.hold(owner, mode);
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

    /// Grants the lock to every waiter that has no blocker, starting from the front.
    pub(super) fn grant(&mut self) {
        let mut position = 0;
        while let Some(next) = self.waiters.get(position) {
            let is_blocked = self.blockers_at(position, next.owner, next.mode, next.is_upgrade).next().is_some();
            if next.granted.is_closed() {
                self.waiters.remove(position);
            } else if is_blocked {
                position += 1;
            } else if let Some(next) = self.waiters.remove(position) {
                self.acquire(next.owner, next.mode);
                // If the receiver was just dropped, the lock stays held until its owner releases it.
                let _ = next.granted.send(());
            }
        }
    }

    /// Appends the IDs of the owners that block `owner` in this queue.
    pub(super) fn blockers(&self, owner: u64, out: &mut Vec<u64>) {
        for (position, waiter) in self.waiters.iter().enumerate().filter(|(_, w)| w.owner.id == owner) {
            out.extend(self.blockers_at(position, waiter.owner, waiter.mode, waiter.is_upgrade).map(|o| o.id));
        }
    }

    /// Like [`Queue::blockers`], for the search for a cycle. A waiter ahead with no stronger mode has no other blockers
    /// here, so it is left out unless it `leads_elsewhere`. The search in a long queue would otherwise be quadratic.
    pub(super) fn blockers_to_follow(&self, owner: u64, leads_elsewhere: impl Fn(u64) -> bool, out: &mut Vec<u64>) {
        let mut requests = self.waiters.iter().enumerate().filter(|(_, waiter)| waiter.owner.id == owner);
        let Some((position, request)) = requests.next() else { return };
        // The waiters ahead may be blocked by the owner's other locks and requests.
        if request.is_upgrade || requests.next().is_some() || self.mode(request.owner).is_some() {
            return self.blockers(owner, out);
        }
        out.extend(self.blockers_at(0, request.owner, request.mode, false).map(|holder| holder.id));
        for ahead in self.waiters.iter().take(position).filter(|ahead| request.mode.conflicts(ahead.mode)) {
            if ahead.mode > request.mode || leads_elsewhere(ahead.owner.id) {
                out.push(ahead.owner.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_skips_the_waiters_whose_blockers_it_already_has() {
        let holder = |id: u64| Holder { id, epoch: 0 };
        let mut queue = Queue::default();
        queue.hold(holder(1), LockMode::NoKeyExclusive);
        for id in 2..=500 {
            let mode = if id == 9 { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
            let granted = oneshot::channel().0;
            queue.enqueue(Waiter { ticket: id, owner: holder(id), mode, is_upgrade: false, granted });
        }
        let mut followed = Vec::new();
        queue.blockers_to_follow(500, |id| id == 20, &mut followed);
        assert_eq!(followed, [1, 9, 20]);

        // The waiters ahead now wait for this owner too.
        queue.hold(holder(500), LockMode::KeyShared);
        followed.clear();
        queue.blockers_to_follow(500, |_| false, &mut followed);
        assert_eq!(followed.len(), 499);
    }
}

//! Invariants that are checked after every step and at the end of a run.

use super::{HolderSimulation, InjectedBug, id};

/// A lease in real time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    epoch: u64,
    /// The real time at which the lease expires, even if the node is paused then.
    until: u64,
}

impl HolderSimulation {
    /// Checks that leases do not overlap in real time and that each epoch has one holder.
    pub(super) fn check(&mut self, at: usize) {
        let local = self.local(at);
        let machine = self.nodes[at].machine.as_ref();
        let held = machine.and_then(|machine| Some((machine.held_epoch(local)?, machine.lease()?)));
        self.leases[at] = held.map(|(epoch, until)| Lease { epoch, until: self.real_time_of(at, until) });
        if let Some(Lease { epoch, until }) = self.leases[at] {
            let known = self.authorized_until.entry(epoch).or_default();
            *known = until.max(*known);
        }
        self.check_grace(at);
        let Some(own_lease) = self.leases[at] else { return };
        let me = self.incarnation_of(at);
        let first = *self.holders.entry(own_lease.epoch).or_insert(me);
        assert_eq!(first, me, "epoch {} has two holders", own_lease.epoch);
        for (other, lease) in self.leases.iter().enumerate() {
            if let Some(lease) = lease.filter(|lease| other != at && lease.until > self.now) {
                panic!("at {}, {} has {own_lease:?} and {} has {lease:?}", self.now, id(at), id(other));
            }
        }
    }

    /// Checks that once a node's grace period has ended, no sub-lease from an earlier holder is still valid.
    fn check_grace(&self, at: usize) {
        let Some(machine) = &self.nodes[at].machine else { return };
        let Some(epoch) = machine.register().map(|register| register.epoch) else { return };
        if machine.grace() <= self.local(at) {
            let earlier = self.authorized_until.range(..epoch).map(|(_, until)| *until).max();
            assert!(
                earlier <= Some(self.now),
                "at {}, the grace period of {} has ended, but earlier epochs last until {earlier:?}",
                self.now,
                id(at)
            );
        }
    }

    /// Checks that a node that acts as the holder has an unexpired lease.
    pub(super) fn check_acting(&self, at: usize) {
        let lease = self.leases[at];
        assert!(lease.is_some_and(|lease| lease.until > self.now), "at {}, {} acts with {lease:?}", self.now, id(at));
    }

    /// Applies an action to a resource, and checks that no newer epoch has changed the resource before.
    pub(super) fn apply_action(&mut self, resource: usize, epoch: u64) {
        let broken = self.faults.bug == InjectedBug::Fences;
        let (fence, newest) = &mut self.fences[resource];
        if fence.admit(epoch).is_ok() || broken {
            assert!(epoch >= *newest, "epoch {epoch} changed a resource after epoch {newest} did");
            *newest = epoch;
            self.counts.done += 1;
        } else {
            self.counts.fenced += 1;
        }
    }

    pub(super) fn check_held(&self) {
        let holders = (0..self.nodes.len()).filter(|at| {
            let machine = self.nodes[*at].machine.as_ref();
            machine.is_some_and(|machine| machine.held_epoch(self.local(*at)).is_some())
        });
        let holders: Vec<usize> = holders.collect();
        assert_eq!(holders.len(), 1, "holders {holders:?}, register {:?}, {:?}", self.register, self.machines());
    }

    fn machines(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{:?}", node.machine)).collect()
    }
}

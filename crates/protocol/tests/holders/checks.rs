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
    pub(super) fn check_leases(&mut self, node_index: usize) {
        let local = self.local_time(node_index);
        let machine = self.nodes[node_index].machine.as_ref();
        let held = machine.and_then(|machine| Some((machine.held_epoch(local)?, machine.lease()?)));
        self.leases[node_index] =
            held.map(|(epoch, until)| Lease { epoch, until: self.real_time_of(node_index, until) });
        if let Some(Lease { epoch, until }) = self.leases[node_index] {
            let authorized_until = self.authorized_until.entry(epoch).or_default();
            *authorized_until = until.max(*authorized_until);
        }
        self.check_grace(node_index);
        let Some(own_lease) = self.leases[node_index] else { return };
        let me = self.incarnation_of(node_index);
        let first = *self.holders.entry(own_lease.epoch).or_insert(me);
        assert_eq!(first, me, "epoch {} has two holders", own_lease.epoch);
        for (other, lease) in self.leases.iter().enumerate() {
            if let Some(lease) = lease.filter(|lease| other != node_index && lease.until > self.now) {
                panic!("at {}, {} has {own_lease:?} and {} has {lease:?}", self.now, id(node_index), id(other));
            }
        }
    }

    /// Checks that once a node's grace period has ended, no sub-lease from an earlier holder is still valid.
    fn check_grace(&self, node_index: usize) {
        let Some(machine) = &self.nodes[node_index].machine else { return };
        let Some(epoch) = machine.register().map(|register| register.epoch) else { return };
        if machine.grace_until() <= self.local_time(node_index) {
            let earlier = self.authorized_until.range(..epoch).map(|(_, until)| *until).max();
            assert!(
                earlier <= Some(self.now),
                "at {}, the grace period of {} has ended, but earlier epochs last until {earlier:?}",
                self.now,
                id(node_index)
            );
        }
    }

    /// Checks that a node that acts as the holder has an unexpired lease.
    pub(super) fn check_acting(&self, node_index: usize) {
        let lease = self.leases[node_index];
        assert!(
            lease.is_some_and(|lease| lease.until > self.now),
            "at {}, {} acts with {lease:?}",
            self.now,
            id(node_index)
        );
    }

    /// Applies an action to a resource, and checks that no newer epoch has changed the resource before.
    pub(super) fn apply_action(&mut self, resource: usize, epoch: u64) {
        let skips_fencing = self.faults.bug == InjectedBug::NoFencing;
        let (fence, newest) = &mut self.fences[resource];
        if fence.admit(epoch).is_ok() || skips_fencing {
            assert!(epoch >= *newest, "epoch {epoch} changed a resource after epoch {newest} did");
            *newest = epoch;
            self.counts.actions_applied += 1;
        } else {
            self.counts.fenced += 1;
        }
    }

    pub(super) fn check_one_holder(&self) {
        let holders = (0..self.nodes.len()).filter(|node_index| {
            let machine = self.nodes[*node_index].machine.as_ref();
            machine.is_some_and(|machine| machine.held_epoch(self.local_time(*node_index)).is_some())
        });
        let holders: Vec<usize> = holders.collect();
        assert_eq!(holders.len(), 1, "holders {holders:?}, register {:?}, {:?}", self.register, self.machines());
    }

    fn machines(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{:?}", node.machine)).collect()
    }
}

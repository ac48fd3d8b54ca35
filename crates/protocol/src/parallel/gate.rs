//! Orders a leader's votes and inquiries. It needs no log, because a branch can vote only at the leader where it ran.
//!
//! Invariant: no vote is in progress or begins after the gate has closed to its transaction.
//! Test: `late_vote_is_rejected_even_after_eviction`.

use atoll_model::{CommitId, NodeId, probes};
use std::collections::{BTreeMap, BTreeSet};

/// The number of transactions to which the gate is closed individually.
const MAX_CLOSED: usize = 4096;

/// The votes that a leader is logging, and those that it rejects.
#[derive(Clone, Debug, Default)]
pub struct VoteGate {
    voting: BTreeSet<CommitId>,
    closed: BTreeSet<CommitId>,
    /// For each node, the highest ID that was evicted from `closed`.
    closed_through: BTreeMap<NodeId, CommitId>,
}

impl VoteGate {
    /// Starts a vote. Returns false if it must be rejected.
    pub fn enter(&mut self, id: CommitId) -> bool {
        let is_evicted = self.closed_through.get(&id.coordinator.0).is_some_and(|through| id <= *through);
        !is_evicted && !self.closed.contains(&id) && self.voting.insert(id)
    }

    /// Ends a vote that is replicated or has failed.
    pub fn leave(&mut self, id: CommitId) {
        self.voting.remove(&id);
    }

    /// Rejects a transaction's vote from now on. Returns false if the vote is in progress.
    pub fn close(&mut self, id: CommitId) -> bool {
        self.closed.insert(id);
        if self.closed.len() > probes::threshold("parallel commit: transactions with a closed gate", 1, MAX_CLOSED)
            && let Some(evicted) = self.closed.pop_first()
        {
            let through = self.closed_through.entry(evicted.coordinator.0).or_insert(evicted);
            *through = evicted.max(*through);
        }
        !self.voting.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_vote_is_rejected_even_after_eviction() {
        let mut gate = VoteGate::default();
        let id = |sequence| CommitId { coordinator: (NodeId(1), 1), sequence };
        assert!(gate.enter(id(1)) && !gate.close(id(1)));
        gate.leave(id(1));
        let last = 2 * MAX_CLOSED as u64;
        assert!((1..=last).all(|sequence| gate.close(id(sequence))));
        assert!(!gate.enter(id(2)) && !gate.enter(id(last)) && gate.enter(id(last + 1)));
    }
}

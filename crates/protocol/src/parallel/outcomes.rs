//! The commits of which a group can still be asked. It reports any other transaction without a prepare as aborted.
//!
//! An outcome is *settled* once no other participant's log has an unresolved prepare of the transaction. Only its
//! coordinator can then need it.
//!
//! Invariant: an outcome is forgotten only if it is settled, and if its coordinator has finished or
//! [`OUTCOME_RETENTION`] has passed. Test: `outcome_outlives_everyone_who_can_ask`.

use crate::time::Time;
use atoll_model::{CommitId, CommitOutcome, CommitTime, NodeId, ParticipantId, costly_invariant};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time for which a group keeps an outcome for a silent coordinator. A coordinator must not trust a reported abort
/// once half of it has passed since it requested the votes.
pub const OUTCOME_RETENTION: Duration = Duration::from_secs(120);

/// The outcomes in a group's log.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    unsettled: BTreeMap<CommitId, CommitOutcome>,
    /// Each with the time at which it expires.
    settled: BTreeMap<CommitId, (CommitOutcome, Time)>,
    /// For each node, the last commit up to which its latest incarnation has finished.
    finished: BTreeMap<NodeId, CommitId>,
}

impl Outcomes {
    /// Adds an outcome, or replaces an earlier record of it.
    pub fn insert(&mut self, now: Time, outcome: CommitOutcome) {
        let id = outcome.id;
        // Two-phase commit passes on only the value of the timestamp service.
        costly_invariant!(self.get(id).is_none_or(|at| at.micros == outcome.at.micros), "{id:?} has one timestamp");
        if !outcome.peers.is_empty() {
            self.unsettled.insert(id, outcome);
            return;
        }
        self.unsettled.remove(&id);
        let finished = self.finished.get(&id.coordinator.0);
        if finished.is_none_or(|through| through.coordinator != id.coordinator || *through < id) {
            self.settled.insert(id, (outcome, now + OUTCOME_RETENTION));
        }
    }

    /// Returns the timestamp of a commit.
    pub fn get(&self, id: CommitId) -> Option<CommitTime> {
        let settled = self.settled.get(&id).map(|(outcome, _)| outcome);
        self.unsettled.get(&id).or(settled).map(|outcome| outcome.at)
    }

    /// Records that a coordinator no longer inquires about its commits up to `through`.
    pub fn release(&mut self, through: CommitId) {
        let finished = self.finished.entry(through.coordinator.0).or_insert(through);
        *finished = through.max(*finished);
        let first = CommitId { sequence: 0, ..through };
        while let Some(id) = self.settled.range(first..=through).next().map(|(id, _)| *id) {
            self.settled.remove(&id);
        }
    }

    /// Records that a participant has durably resolved its branch. The caller must have listed that participant's
    /// prepares after the outcome was added.
    pub fn settle(&mut self, now: Time, id: CommitId, peer: ParticipantId) {
        if let Some(mut outcome) = self.unsettled.remove(&id) {
            outcome.peers.retain(|other| *other != peer);
            self.insert(now, outcome);
        }
    }

    /// Forgets the settled outcomes whose retention has passed.
    pub fn expire(&mut self, now: Time) {
        self.settled.retain(|_, (_, expires_at)| *expires_at > now);
    }

    /// Returns the outcomes that other participants may need.
    pub fn unsettled(&self) -> impl Iterator<Item = &CommitOutcome> {
        self.unsettled.values()
    }

    /// Returns all outcomes.
    pub fn iter(&self) -> impl Iterator<Item = &CommitOutcome> {
        self.unsettled().chain(self.settled.values().map(|(outcome, _)| outcome))
    }

    /// Returns the number of outcomes.
    pub fn len(&self) -> usize {
        self.unsettled.len() + self.settled.len()
    }

    /// Returns true if there is no outcome.
    pub fn is_empty(&self) -> bool {
        self.unsettled.is_empty() && self.settled.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_outlives_everyone_who_can_ask() {
        let mut outcomes = Outcomes::default();
        let at = CommitTime::at(9);
        let peer = ParticipantId(4);
        let ids = [1, 2, 3].map(|sequence| CommitId { coordinator: (NodeId(1), 1), sequence });
        let start = Time(0);
        let later = Time(0) + OUTCOME_RETENTION;
        for id in ids {
            outcomes.insert(start, CommitOutcome { id, at, peers: vec![peer], is_parallel: true });
        }
        outcomes.settle(start, ids[1], peer);
        outcomes.settle(start, ids[2], peer);
        outcomes.release(ids[1]);
        assert_eq!(ids.map(|id| outcomes.get(id)), [Some(at), None, Some(at)]);
        outcomes.expire(later);
        assert_eq!(ids.map(|id| outcomes.get(id)), [Some(at), None, None]);
        outcomes.settle(later, ids[0], peer);
        assert!(outcomes.is_empty());
    }
}

//! A leader's clock, and the commits in progress for which its reads wait.
//!
//! Invariant: once the clock has been raised to a timestamp, only the commits that are pending then can commit at or
//! below it. Test: `read_waits_only_for_earlier_proposals`.

use atoll_model::CommitTime;
use std::collections::BTreeMap;

/// Identifies a pending commit. A later one has a higher ticket.
pub type Ticket = u64;

/// The clock of one leader. `W` describes what a commit writes.
#[derive(Clone, Debug)]
pub struct GroupClock<W> {
    now: CommitTime,
    last_ticket: Ticket,
    pending: BTreeMap<Ticket, Pending<W>>,
}

#[derive(Clone, Debug)]
struct Pending<W> {
    proposal: CommitTime,
    writes: W,
    is_prepare: bool,
}

impl<W> Default for GroupClock<W> {
    fn default() -> Self {
        GroupClock { now: CommitTime::default(), last_ticket: 0, pending: BTreeMap::new() }
    }
}

impl<W> GroupClock<W> {
    /// Makes later proposals exceed `at`. Call it before a read, and before a commit releases its locks.
    pub fn raise(&mut self, at: CommitTime) {
        self.now = self.now.max(at);
    }

    /// Registers a validated prepare or one-phase commit, and returns its proposal.
    pub fn propose(&mut self, floor: CommitTime, writes: W, is_prepare: bool) -> (Ticket, CommitTime) {
        let proposal = self.now.max(floor).next();
        (self.add(Pending { proposal, writes, is_prepare }), proposal)
    }

    /// Registers a prepare of an earlier leader.
    pub fn inherit(&mut self, proposal: CommitTime, writes: W) -> Ticket {
        self.add(Pending { proposal, writes, is_prepare: true })
    }

    fn add(&mut self, pending: Pending<W>) -> Ticket {
        self.raise(pending.proposal);
        self.last_ticket += 1;
        self.pending.insert(self.last_ticket, pending);
        self.last_ticket
    }

    /// Removes a commit that is visible or has aborted.
    pub fn remove(&mut self, ticket: Ticket) {
        self.pending.remove(&ticket);
    }

    /// Returns the writes that the snapshot at `at` may contain. A read waits while any of them concerns it.
    pub fn pending_at(&self, at: CommitTime) -> impl Iterator<Item = &W> {
        self.pending.values().filter(move |pending| pending.proposal <= at).map(|pending| &pending.writes)
    }

    /// Returns the ticket of the latest commit.
    pub fn last_ticket(&self) -> Ticket {
        self.last_ticket
    }

    /// Returns the writes of the prepares up to a ticket. A read without a timestamp waits for them, because they may
    /// already be visible at another participant.
    pub fn prepared_through(&self, ticket: Ticket) -> impl Iterator<Item = &W> {
        self.pending.range(..=ticket).filter(|(_, pending)| pending.is_prepare).map(|(_, pending)| &pending.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_waits_only_for_earlier_proposals() {
        let mut clock = GroupClock::default();
        let snapshot = CommitTime::at(5);
        let (prepare, _) = clock.propose(CommitTime::at(3), 'a', true);
        let (commit, _) = clock.propose(CommitTime::at(2), 'b', false);
        clock.raise(snapshot);
        assert_eq!(clock.propose(CommitTime::at(4), 'c', true).1, snapshot.next());
        assert_eq!(clock.pending_at(snapshot).collect::<String>(), "ab");
        assert_eq!(clock.prepared_through(commit).collect::<String>(), "a");
        clock.remove(prepare);
        assert_eq!(clock.pending_at(snapshot).collect::<String>(), "b");
    }
}

//! The commit *ledger*: an in-memory record of when commits last spanned each pair of participants. It is used to
//! decide whether snapshots taken at different times are consistent.
//!
//! A commit's *window* is the period in which it may be partially applied: from its admission to the second phase until
//! the last participant acknowledges it. Snapshots of two participants taken within an interval see all or none of each
//! commit if no commit spanning both had its window open during that interval. It is therefore enough to record, for
//! each pair, the last time that a window was open.
//!
//! Invariant: [`CommitLedger::is_consistent`] never returns true if a window was open. It may return false
//! unnecessarily if a window opened between the snapshots and the check.
//! Test: `snapshots_are_consistent_if_no_window_was_open`.

use atoll_model::ParticipantId;
use atoll_protocol::TransactionId;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// A point in time: the local event count, and a clock reading for checks on other nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LedgerTime {
    event_count: u64,
    pub(crate) instant: Instant,
}

struct CommitWindow {
    participants: Vec<ParticipantId>,
    unapplied: BTreeSet<ParticipantId>,
    admitted: bool,
}

/// The windows of all commits.
#[derive(Default)]
pub(super) struct CommitLedger {
    event_count: u64,
    windows: HashMap<TransactionId, CommitWindow>,
    /// The last time that a window was open for each pair of participants (smaller ID first). Bounded by the number of
    /// pairs.
    last_open: HashMap<(ParticipantId, ParticipantId), LedgerTime>,
}

impl CommitLedger {
    pub(super) fn now(&self) -> LedgerTime {
        LedgerTime { event_count: self.event_count, instant: Instant::now() }
    }

    pub(super) fn register(&mut self, id: TransactionId, participants: &[ParticipantId]) {
        let unapplied = participants.iter().copied().collect();
        self.windows.insert(id, CommitWindow { participants: participants.to_vec(), unapplied, admitted: false });
    }

    pub(super) fn admit(&mut self, id: TransactionId) {
        let Some(window) = self.windows.get_mut(&id) else { return };
        window.admitted = true;
        let participants = window.participants.clone();
        self.record_window(&participants);
    }

    pub(super) fn record_applied(&mut self, id: TransactionId, participant: ParticipantId) {
        let Some(window) = self.windows.get_mut(&id) else { return };
        window.unapplied.remove(&participant);
        if window.unapplied.is_empty()
            && let Some(window) = self.windows.remove(&id)
        {
            self.record_window(&window.participants);
        }
    }

    pub(super) fn withdraw(&mut self, id: TransactionId) {
        if let Some(window) = self.windows.remove(&id)
            && window.admitted
        {
            // The commit never became visible, but recording it costs readers at most one retry.
            self.record_window(&window.participants);
        }
    }

    /// Returns true if the snapshots of `new` are consistent with each other and with those of `all`. All snapshots
    /// must have been taken after `since`.
    pub(super) fn is_consistent(&self, all: &[ParticipantId], new: &[ParticipantId], since: LedgerTime) -> bool {
        new.iter().all(|new| self.closed_before(all, *new, |last| last.event_count <= since.event_count))
    }

    /// Like [`CommitLedger::is_consistent`], for snapshots that are at most `max_age` old.
    pub(super) fn is_consistent_within(&self, all: &[ParticipantId], new: &[ParticipantId], max_age: Duration) -> bool {
        new.iter().all(|new| self.closed_before(all, *new, |last| last.instant.elapsed() > max_age))
    }

    fn closed_before(
        &self,
        others: &[ParticipantId],
        new: ParticipantId,
        is_early_enough: impl Fn(&LedgerTime) -> bool,
    ) -> bool {
        let open = |other: ParticipantId| {
            self.windows
                .values()
                .any(|w| w.admitted && w.participants.contains(&other) && w.participants.contains(&new))
        };
        let closed = |other: ParticipantId| self.last_open.get(&ordered_pair(other, new)).is_none_or(&is_early_enough);
        others.iter().copied().filter(|other| *other != new).all(|other| !open(other) && closed(other))
    }

    fn record_window(&mut self, participants: &[ParticipantId]) {
        self.event_count += 1;
        let now = self.now();
        for (position, a) in participants.iter().enumerate() {
            for b in &participants[position + 1..] {
                self.last_open.insert(ordered_pair(*a, *b), now);
            }
        }
    }
}

fn ordered_pair(a: ParticipantId, b: ParticipantId) -> (ParticipantId, ParticipantId) {
    if a < b { (a, b) } else { (b, a) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{ClusterId, NodeId};
    use atoll_protocol::Incarnation;

    const A: ParticipantId = ParticipantId(1);
    const B: ParticipantId = ParticipantId(2);
    const C: ParticipantId = ParticipantId(3);

    fn id(sequence: u64) -> TransactionId {
        let coordinator = Incarnation { node: NodeId(1), number: 1 };
        TransactionId { cluster: ClusterId(1), coordinator, sequence }
    }

    #[test]
    fn snapshots_are_consistent_if_no_window_was_open() {
        let mut ledger = CommitLedger::default();
        let before = ledger.now();
        assert!(ledger.is_consistent(&[A], &[B], before));
        ledger.register(id(1), &[B, A]);
        assert!(ledger.is_consistent(&[A], &[B], before), "a commit is invisible before admission");
        ledger.admit(id(1));
        let during = ledger.now();
        assert!(!ledger.is_consistent(&[A], &[B], before));
        assert!(!ledger.is_consistent(&[A], &[B], during));
        assert!(
            ledger.is_consistent(&[A], &[C], before) && ledger.is_consistent(&[C], &[B], before),
            "a commit that covers only one of the two participants does not conflict"
        );
        ledger.record_applied(id(1), A);
        assert!(!ledger.is_consistent(&[A], &[B], during));
        ledger.record_applied(id(1), B);
        assert!(!ledger.is_consistent(&[C, A], &[B], during), "the window was open after the first snapshot");
        assert!(ledger.is_consistent(&[C, A], &[B], ledger.now()));
        assert!(
            !ledger.is_consistent_within(&[A], &[B], Duration::from_secs(60))
                && ledger.is_consistent_within(&[A], &[C], Duration::MAX)
        );
        assert!(ledger.windows.is_empty());
    }

    #[test]
    fn commit_withdrawn_before_admission_opens_no_window() {
        let mut ledger = CommitLedger::default();
        let before = ledger.now();
        ledger.register(id(1), &[A, B]);
        ledger.withdraw(id(1));
        assert!(ledger.is_consistent(&[A], &[B], before));
    }
}

//! A leader's [`GroupClock`], with the rows that each commit in progress writes.
//!
//! Invariant: a commit stays pending from its proposal until it is visible on the leader, has aborted, or the
//! leadership has ended. Test: `read_waits_for_the_commits_that_write_its_rows`.

use atoll_model::{CommitTime, FragmentId, Value, hash_values};
use atoll_protocol::parallel::{GroupClock, Ticket};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The further time that a read waits for a bulk load. It also limits the allowance of any other commit.
const LOAD_WAIT_TIMEOUT: Duration = Duration::from_secs(600);

/// What a commit writes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Writes {
    pub(crate) fragments: Vec<FragmentId>,
    /// The [hashes](row_hash) of all rows, unless there are too many.
    pub(crate) rows: Option<Vec<u64>>,
    /// True if it is logged in parts.
    pub(crate) is_large: bool,
    /// The further time that the votes of all participants may need. It is not logged, so a later leader has none.
    #[serde(skip)]
    pub(crate) allowance: Duration,
    /// For a commit whose client does not wait for this leader, the time until which its verdict is expected.
    #[serde(skip)]
    pub(crate) verdict_due_at: Option<Instant>,
}

/// What a read covers.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    Group,
    Fragment(FragmentId),
    Row(FragmentId, u64),
}

/// The commits in progress for which a read waits.
#[derive(Clone, Copy)]
pub(crate) enum Awaited {
    /// Those that this snapshot may contain.
    Through(CommitTime),
    /// The prepares up to a ticket.
    Prepared(Ticket),
}

pub(crate) fn row_hash<'a>(fragment: FragmentId, key: impl IntoIterator<Item = &'a Value>) -> u64 {
    hash_values(&key.into_iter().collect::<Vec<_>>()) ^ u64::from(fragment.0)
}

impl Writes {
    fn overlap(&self, scope: Scope) -> bool {
        match scope {
            Scope::Group => !self.fragments.is_empty(),
            Scope::Fragment(fragment) => self.fragments.contains(&fragment),
            Scope::Row(fragment, row) => {
                self.fragments.contains(&fragment) && self.rows.as_ref().is_none_or(|rows| rows.contains(&row))
            }
        }
    }
}

/// The clock of one leader.
#[derive(Default)]
pub(crate) struct LeaderClock {
    clock: Mutex<GroupClock<Writes>>,
    removed: Notify,
}

/// Keeps a commit pending until it is dropped.
pub(crate) struct PendingCommit(Arc<LeaderClock>, Ticket);

impl LeaderClock {
    pub(crate) fn raise(&self, at: CommitTime) {
        self.clock.lock().raise(at);
    }

    pub(crate) fn propose(
        self: &Arc<Self>,
        floor: CommitTime,
        writes: Writes,
        is_prepare: bool,
    ) -> (PendingCommit, CommitTime) {
        let (ticket, proposal) = self.clock.lock().propose(floor, writes, is_prepare);
        (PendingCommit(self.clone(), ticket), proposal)
    }

    pub(crate) fn inherit(self: &Arc<Self>, proposal: CommitTime, writes: Writes) -> PendingCommit {
        PendingCommit(self.clone(), self.clock.lock().inherit(proposal, writes))
    }

    /// Returns the latest ticket if a prepared transaction writes within `scope`.
    pub(crate) fn prepared_in(&self, scope: Scope) -> Option<Ticket> {
        let clock = self.clock.lock();
        let ticket = clock.last_ticket();
        clock.prepared_through(ticket).any(|writes| writes.overlap(scope)).then_some(ticket)
    }

    /// Takes a snapshot, and returns true if a transaction with writes was prepared at that moment.
    pub(crate) fn has_prepares_during(&self, take_snapshot: impl FnOnce()) -> bool {
        let clock = self.clock.lock();
        take_snapshot();
        clock.prepared_through(Ticket::MAX).any(|writes| writes.overlap(Scope::Group))
    }

    /// Raises the clock for a read, and returns true if the read need not wait.
    pub(crate) fn admits(&self, awaited: Awaited, scope: Scope) -> bool {
        !self.any(awaited, |writes| writes.overlap(scope))
    }

    /// Returns how much longer than usual a read waits, because a transaction is large in this group or in another.
    pub(crate) fn extra_wait(&self, awaited: Awaited, scope: Scope) -> Duration {
        let mut longest = Duration::ZERO;
        self.any(awaited, |writes| {
            if writes.overlap(scope) {
                longest = longest.max(if writes.is_large { LOAD_WAIT_TIMEOUT } else { writes.allowance });
            }
            longest >= LOAD_WAIT_TIMEOUT
        });
        longest.min(LOAD_WAIT_TIMEOUT)
    }

    fn any(&self, awaited: Awaited, predicate: impl FnMut(&Writes) -> bool) -> bool {
        let mut clock = self.clock.lock();
        match awaited {
            Awaited::Through(at) => {
                clock.raise(at);
                clock.pending_at(at).any(predicate)
            }
            Awaited::Prepared(ticket) => clock.prepared_through(ticket).any(predicate),
        }
    }

    /// Waits for the verdicts of the parallel commits that have voted so far, until they are overdue. Their clients may
    /// already have been told of the commit.
    pub(crate) async fn wait_for_verdicts(&self) {
        let ticket = self.clock.lock().last_ticket();
        loop {
            let removed = self.removed.notified();
            let Some(due_at) = self.last_verdict_due_at(ticket) else { return };
            let _ = timeout_at(due_at, removed).await;
        }
    }

    pub(crate) fn expects_verdicts(&self) -> bool {
        self.last_verdict_due_at(Ticket::MAX).is_some()
    }

    fn last_verdict_due_at(&self, ticket: Ticket) -> Option<Instant> {
        let due_at = self.clock.lock().prepared_through(ticket).filter_map(|writes| writes.verdict_due_at).max();
        due_at.filter(|due_at| Instant::now() < *due_at)
    }

    /// Waits until the clock admits a read. The caller must then check that the leadership has not ended.
    pub(crate) async fn wait(&self, awaited: Awaited, scope: Scope) {
        loop {
            let removed = self.removed.notified();
            if self.admits(awaited, scope) {
                return;
            }
            removed.await;
        }
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        self.0.clock.lock().remove(self.1);
        self.0.removed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn read_waits_for_the_commits_that_write_its_rows() {
        let clock = Arc::new(LeaderClock::default());
        let fragment = FragmentId(1);
        let writes = Writes { fragments: vec![fragment], rows: Some(vec![7]), ..Writes::default() };
        let (pending, _) = clock.propose(CommitTime::at(1), writes, true);
        let snapshot = Awaited::Through(CommitTime::at(2));
        assert!(clock.admits(snapshot, Scope::Row(fragment, 8)));
        assert!(clock.admits(snapshot, Scope::Fragment(FragmentId(2))));
        assert!(!clock.admits(snapshot, Scope::Fragment(fragment)));

        let mut read = clock.wait(snapshot, Scope::Row(fragment, 7)).boxed();
        assert!((&mut read).now_or_never().is_none());
        drop(pending);
        assert!(read.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_verdicts_ends_with_the_earlier_votes_or_when_they_are_overdue() {
        let clock = Arc::new(LeaderClock::default());
        let due_at = Instant::now() + Duration::from_secs(1);
        let vote =
            |verdict_due_at| clock.propose(CommitTime::at(1), Writes { verdict_due_at, ..Writes::default() }, true);
        let _two_phase = vote(None);
        let earlier = vote(Some(due_at));
        let mut wait = clock.wait_for_verdicts().boxed();
        assert!((&mut wait).now_or_never().is_none());
        let _later = vote(Some(due_at));
        drop(earlier);
        assert!(wait.now_or_never().is_some());

        clock.wait_for_verdicts().await;
        assert!(Instant::now() >= due_at);
    }

    #[test]
    fn read_waits_longer_for_a_transaction_that_is_large_in_any_group() {
        let clock = Arc::new(LeaderClock::default());
        let fragment = FragmentId(1);
        let prepare = |row: u64, is_large: bool, seconds: u64| {
            let allowance = Duration::from_secs(seconds);
            let writes =
                Writes { fragments: vec![fragment], rows: Some(vec![row]), is_large, allowance, verdict_due_at: None };
            clock.propose(CommitTime::at(1), writes, true)
        };
        let _pending = [prepare(1, false, 0), prepare(2, false, 40), prepare(3, true, 0), prepare(4, false, 9000)];
        let wait = |row: u64| clock.extra_wait(Awaited::Through(CommitTime::at(2)), Scope::Row(fragment, row));
        assert_eq!([1, 2, 3, 4, 5].map(|row| wait(row).as_secs()), [0, 40, 600, 600, 0]);
    }
}

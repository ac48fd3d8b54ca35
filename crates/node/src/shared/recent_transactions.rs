//! The transactions of this node that have an [ID](super::transaction_status) and are running or have just committed.
//! They tell which IDs a snapshot does not see.
//!
//! Invariant: a transaction is listed from the moment of its ID until it has no effect, or until no snapshot that can
//! still be described precedes its commit.

use atoll_model::CommitTime;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of commits that are remembered. An older snapshot cannot be described.
const MAX_COMMITS: usize = 65_536;

/// The longest wait for the commits in progress.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// What a transaction's end means to snapshots.
#[derive(Clone, Copy)]
pub(crate) enum Ending {
    /// It has changed nothing.
    NoEffect,
    /// It has committed with this timestamp.
    At(CommitTime),
    /// It has taken effect at an unknown time up to this one.
    By(CommitTime),
    /// It may have committed, or may still do so.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    Committing,
}

#[derive(Default)]
struct State {
    running: BTreeMap<u64, Phase>,
    commits: VecDeque<(u64, CommitTime)>,
    /// `commits` may lack transactions that an earlier snapshot does not see.
    complete_from: CommitTime,
    /// The number of unknown endings so far, and how many of them `complete_from` covers.
    unknown: u64,
    settled: u64,
    /// The newest snapshot that has been described.
    described: CommitTime,
}

/// The running and recently committed transactions of one incarnation.
#[derive(Default)]
pub(crate) struct RecentTransactions(Mutex<State>);

impl RecentTransactions {
    /// Lists the ID that `assign` returns. No description can fall between the two.
    pub(crate) fn open(&self, assign: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let mut state = self.0.lock();
        let id = assign()?;
        state.running.insert(id, Phase::Open);
        Some(id)
    }

    /// Makes descriptions wait for the result of a commit. Call it before the commit takes its timestamp.
    pub(crate) fn begin_commit(&self, id: u64) -> PendingCommit<'_> {
        self.set_phase(id, Phase::Committing);
        PendingCommit { recent: self, id: Some(id) }
    }

    /// Records the end of a transaction, unless it has been recorded.
    pub(crate) fn end(&self, id: u64, ending: Ending) {
        let mut state = self.0.lock();
        if state.running.remove(&id).is_none() {
            return;
        }
        match ending {
            Ending::NoEffect => {}
            Ending::At(time) => state.commits.push_back((id, time)),
            Ending::By(time) => state.complete_from = state.complete_from.max(time),
            Ending::Unknown => state.unknown += 1,
        }
        if state.commits.len() > MAX_COMMITS
            && let Some((_, time)) = state.commits.pop_front()
        {
            state.complete_from = state.complete_from.max(time);
        }
    }

    /// Returns a timestamp that later commits must exceed, because a description has listed them as running.
    pub(crate) fn commit_floor(&self) -> CommitTime {
        self.0.lock().described
    }

    /// Returns the argument for [`RecentTransactions::settle`], if an unknown ending prevents descriptions.
    pub(crate) fn unsettled(&self) -> Option<u64> {
        let state = self.0.lock();
        (state.unknown > state.settled).then_some(state.unknown)
    }

    /// Records that the first `count` unknown endings precede the snapshots from `now` on.
    pub(crate) fn settle(&self, count: u64, now: CommitTime) {
        let mut state = self.0.lock();
        state.settled = count;
        state.complete_from = state.complete_from.max(now);
    }

    /// Returns the IDs that the snapshot at `at` does not see, or `None` if they are not known.
    pub(crate) async fn hidden_from(&self, at: CommitTime) -> Option<Vec<u64>> {
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        // A commit that begins later gets a later timestamp.
        for id in self.begin_description(at) {
            while self.is_committing(id) {
                if Instant::now() >= deadline {
                    return None;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        let state = self.0.lock();
        let later = state.commits.iter().filter(|(_, time)| *time > at).map(|(id, _)| *id);
        let is_complete = state.unknown == state.settled && at >= state.complete_from;
        is_complete.then(|| state.running.keys().copied().chain(later).collect())
    }

    /// Returns the IDs of the commits in progress.
    fn begin_description(&self, at: CommitTime) -> Vec<u64> {
        let mut state = self.0.lock();
        state.described = state.described.max(at);
        state.running.iter().filter(|(_, phase)| **phase == Phase::Committing).map(|(id, _)| *id).collect()
    }

    /// Does nothing for a transaction that has ended.
    fn set_phase(&self, id: u64, phase: Phase) {
        self.0.lock().running.entry(id).and_modify(|own| *own = phase);
    }

    fn is_committing(&self, id: u64) -> bool {
        self.0.lock().running.get(&id) == Some(&Phase::Committing)
    }
}

/// A commit in progress. If it is dropped, its ending is unknown.
pub(crate) struct PendingCommit<'a> {
    recent: &'a RecentTransactions,
    id: Option<u64>,
}

impl PendingCommit<'_> {
    pub(crate) fn end(mut self, ending: Ending) {
        if let Some(id) = self.id.take() {
            self.recent.end(id, ending);
        }
    }

    /// Records that nothing has been committed, and that the transaction continues.
    pub(crate) fn resume(mut self) {
        if let Some(id) = self.id.take() {
            self.recent.set_phase(id, Phase::Open);
        }
    }
}

impl Drop for PendingCommit<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.recent.end(id, Ending::Unknown);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn description_waits_for_commits_and_lists_the_later_ones() {
        let recent = RecentTransactions::default();
        for id in 1..=4 {
            recent.open(|| Some(id));
        }
        recent.end(1, Ending::NoEffect);
        recent.begin_commit(2).end(Ending::At(CommitTime::at(30)));
        let pending = recent.begin_commit(3);
        let finish = async {
            sleep(COMMIT_TIMEOUT / 2).await;
            pending.end(Ending::At(CommitTime::at(10)));
        };
        let (hidden, ()) = tokio::join!(recent.hidden_from(CommitTime::at(20)), finish);
        assert_eq!(hidden, Some(vec![4, 2]));
        assert_eq!(recent.commit_floor(), CommitTime::at(20));
    }

    #[tokio::test]
    async fn snapshot_before_a_forgotten_or_unknown_commit_is_not_described() {
        let recent = RecentTransactions::default();
        for id in 1..=MAX_COMMITS as u64 + 1 {
            recent.open(|| Some(id));
            recent.end(id, Ending::At(CommitTime::at(id)));
        }
        assert_eq!(recent.hidden_from(CommitTime::at(0)).await, None);
        assert_eq!(recent.hidden_from(CommitTime::at(1)).await.map(|ids| ids.len()), Some(MAX_COMMITS));

        recent.open(|| Some(0));
        drop(recent.begin_commit(0));
        assert_eq!(recent.hidden_from(CommitTime::MAX).await, None);
        assert_eq!(recent.unsettled(), Some(1));
        recent.settle(1, CommitTime::at(100_000));
        assert_eq!(recent.hidden_from(CommitTime::at(99_999)).await, None);
        assert_eq!(recent.hidden_from(CommitTime::at(100_000)).await, Some(vec![]));
    }
}

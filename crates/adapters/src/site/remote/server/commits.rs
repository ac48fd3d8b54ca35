//! Records the outcomes of commits, for clients that did not receive the response.
//!
//! Invariant: once a commit has been reported as not received, it is rejected if it arrives later. "Not received" is
//! therefore a final outcome, like success and failure.
//!
//! Each client incarnation numbers its commits in increasing order, using its own clock. The history is bounded, so old
//! records are evicted, and the highest evicted number is kept. A commit with no record and a number up to that one may
//! have been evicted, so its outcome is unknown and it is not executed.

use crate::site::remote::wire::Outcome;
use atoll_model::{Error, ErrorKind, Result, Timestamp, costly_invariant};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use tokio::sync::Notify;

/// The number of commits recorded for each incarnation, enough for at least several seconds.
const MAX_RECORDED_COMMITS: usize = 1 << 16;

/// The outcomes of the commits that this process has received.
#[derive(Default)]
pub(super) struct CommitOutcomes {
    /// The commits of each incarnation.
    by_incarnation: Mutex<HashMap<u32, CommitHistory>>,
    /// Signalled when a commit completes.
    completed: Notify,
}

#[derive(Default)]
struct CommitHistory {
    states: HashMap<u64, CommitState>,
    /// The commit numbers in order of arrival.
    order: VecDeque<u64>,
    /// The highest commit number that has been evicted.
    highest_evicted: u64,
}

enum CommitState {
    InProgress,
    Completed(Result<Timestamp>),
    /// The outcome was queried before the commit arrived.
    Rejected,
}

impl CommitOutcomes {
    /// Runs a commit and records its outcome, unless it has already been reported as not received.
    ///
    /// # Errors
    /// `SerializationFailure` if the commit arrived too late, or the error of the commit.
    pub(super) async fn run_commit(
        &self,
        incarnation: u32,
        number: u64,
        commit: impl Future<Output = Result<Timestamp>>,
    ) -> Result<Timestamp> {
        if !self.by_incarnation.lock().entry(incarnation).or_default().try_insert(number, CommitState::InProgress) {
            return Err(Error::new(ErrorKind::SerializationFailure, "commit was rejected because it arrived too late"));
        }
        let outcome = commit.await;
        if let Some(state) =
            self.by_incarnation.lock().get_mut(&incarnation).and_then(|history| history.states.get_mut(&number))
        {
            let was_rejected = matches!(state, CommitState::Rejected);
            costly_invariant!(!(was_rejected && outcome.is_ok()), "a commit that was reported as not received fails");
            *state = CommitState::Completed(outcome.clone());
        }
        self.completed.notify_waiters();
        outcome
    }

    /// Waits until the ended incarnations have no commit in progress.
    pub(super) async fn wait_for_incarnations(&self, has_ended: impl Fn(u32) -> bool) {
        let is_committing = |(incarnation, history): (&u32, &CommitHistory)| {
            has_ended(*incarnation) && history.states.values().any(|state| matches!(state, CommitState::InProgress))
        };
        loop {
            let completed = self.completed.notified();
            if !self.by_incarnation.lock().iter().any(is_committing) {
                return;
            }
            completed.await;
        }
    }

    /// Removes the records of ended incarnations.
    pub(super) fn remove_incarnations(&self, has_ended: impl Fn(u32) -> bool) {
        self.by_incarnation.lock().retain(|incarnation, _| !has_ended(*incarnation));
        self.completed.notify_waiters();
    }

    /// Returns the outcome of a commit, waiting for it if it is in progress.
    pub(super) async fn outcome(&self, incarnation: u32, number: u64) -> Outcome {
        loop {
            let completed = self.completed.notified();
            {
                let mut histories = self.by_incarnation.lock();
                let history = histories.entry(incarnation).or_default();
                if history.try_insert(number, CommitState::Rejected) {
                    return Outcome::NotReceived;
                }
                match history.states.get(&number) {
                    Some(CommitState::Completed(outcome)) => return Outcome::Completed(outcome.clone()),
                    Some(CommitState::Rejected) => return Outcome::NotReceived,
                    Some(CommitState::InProgress) => {}
                    None => return Outcome::Unknown,
                }
            }
            completed.await;
        }
    }
}

impl CommitHistory {
    /// Records a new commit. Returns false if it is already recorded or may have been evicted.
    fn try_insert(&mut self, number: u64, state: CommitState) -> bool {
        if number <= self.highest_evicted || self.states.contains_key(&number) {
            return false;
        }
        self.states.insert(number, state);
        self.order.push_back(number);
        if self.order.len() > MAX_RECORDED_COMMITS
            && let Some(oldest) = self.order.pop_front()
        {
            self.states.remove(&oldest);
            self.highest_evicted = self.highest_evicted.max(oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::future::ready;

    const INCARNATION: u32 = 3;

    /// Node clocks may differ by any amount, and two nodes may commit in the same microsecond.
    #[tokio::test]
    async fn commit_numbers_are_per_incarnation() {
        let commits = CommitOutcomes::default();
        for number in 1000..=MAX_RECORDED_COMMITS as u64 + 2000 {
            assert!(commits.run_commit(INCARNATION, number, ready(Ok(Timestamp(1)))).await.is_ok());
        }
        for number in [5, MAX_RECORDED_COMMITS as u64 + 2000] {
            assert!(matches!(commits.outcome(INCARNATION + 1, number).await, Outcome::NotReceived));
            assert_eq!(
                commits.run_commit(INCARNATION + 2, number, ready(Ok(Timestamp(2)))).await.ok(),
                Some(Timestamp(2))
            );
        }
        commits.remove_incarnations(|incarnation| incarnation == INCARNATION);
        assert_eq!(commits.by_incarnation.lock().len(), 2);
    }

    #[tokio::test]
    async fn reported_outcome_is_final() {
        let commits = CommitOutcomes::default();
        assert!(matches!(commits.outcome(INCARNATION, 7).await, Outcome::NotReceived));
        let late_commit =
            commits.run_commit(INCARNATION, 7, async { unreachable!("a rejected commit must not run") }).await;
        assert_eq!(late_commit.map_err(|e| e.kind()), Err(ErrorKind::SerializationFailure));
        assert!(matches!(commits.outcome(INCARNATION, 7).await, Outcome::NotReceived));

        let (finish_sender, receiver) = tokio::sync::oneshot::channel();
        let committing =
            commits.run_commit(INCARNATION, 8, async { receiver.await.map_err(|e| Error::internal(e.to_string())) });
        let finishing = async {
            assert!(commits.outcome(INCARNATION, 8).now_or_never().is_none(), "the commit should still be in progress");
            let (outcome, _) =
                tokio::join!(commits.outcome(INCARNATION, 8), async { finish_sender.send(Timestamp(5)) });
            outcome
        };
        let (committed, outcome) = tokio::join!(committing, finishing);
        assert_eq!(committed.ok(), Some(Timestamp(5)));
        assert!(matches!(outcome, Outcome::Completed(Ok(Timestamp(5)))));
    }

    #[tokio::test]
    async fn fence_waits_only_for_the_commits_of_ended_incarnations() {
        let commits = CommitOutcomes::default();
        let (finish, finished) = tokio::sync::oneshot::channel();
        let commit = async { finished.await.map_err(|e| Error::internal(e.to_string())) };
        let mut committing = Box::pin(commits.run_commit(INCARNATION, 1, commit));
        assert!((&mut committing).now_or_never().is_none());
        assert!(commits.wait_for_incarnations(|number| number != INCARNATION).now_or_never().is_some());

        let mut fencing = Box::pin(commits.wait_for_incarnations(|number| number == INCARNATION));
        assert!((&mut fencing).now_or_never().is_none());
        assert!(finish.send(Timestamp(1)).is_ok() && committing.await.is_ok());
        assert!(fencing.now_or_never().is_some());
    }

    #[tokio::test]
    async fn evicted_commit_has_unknown_outcome() {
        let commits = CommitOutcomes::default();
        for number in 1..=MAX_RECORDED_COMMITS as u64 + 3 {
            let committed = commits.run_commit(INCARNATION, number * 2, ready(Ok(Timestamp(number)))).await;
            assert!(committed.is_ok());
        }
        for (number, is_evicted) in [(2, true), (5, true), (6, true), (8, false), (7, false)] {
            let outcome = commits.outcome(INCARNATION, number).await;
            assert_eq!(matches!(outcome, Outcome::Unknown), is_evicted, "{number}: {outcome:?}");
        }
        assert!(
            commits.run_commit(INCARNATION, 3, ready(Ok(Timestamp(1)))).await.is_err(),
            "a commit that may have been evicted must be rejected"
        );
    }
}

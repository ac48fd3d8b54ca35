//! Records the outcomes of commits, for clients that did not receive the response.
//!
//! Invariant: once a commit has been reported as not received, it is rejected if it arrives later. That outcome is
//! therefore as final as the others.
//!
//! Each incarnation numbers its commits in increasing order, using its own clock. The highest evicted number is
//! recorded. A commit that may have been evicted has an unknown outcome and is not executed.

use crate::site::remote::wire::Outcome;
use atoll_model::{Error, ErrorKind, Result, Timestamp};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use tokio::sync::Notify;

/// The number of commits recorded for each incarnation, enough for at least several seconds.
const MOST: usize = 1 << 16;

/// The outcomes of the commits that this process has received.
#[derive(Default)]
pub(super) struct Commits {
    /// The commits of each incarnation.
    known: Mutex<HashMap<u32, Known>>,
    /// Signalled when a commit completes.
    ended: Notify,
}

#[derive(Default)]
struct Known {
    fates: HashMap<u64, Fate>,
    /// The commit numbers in order of arrival.
    order: VecDeque<u64>,
    /// The highest commit number that has been evicted.
    forgotten: u64,
}

enum Fate {
    UnderWay,
    Ended(Result<Timestamp>),
    /// The outcome was queried before the commit arrived.
    Refused,
}

impl Commits {
    /// Runs a commit and records its outcome, unless it has already been reported as not received.
    ///
    /// # Errors
    /// `SerializationFailure` if the commit arrived too late, or the error of the commit.
    pub(super) async fn make(
        &self,
        run: u32,
        number: u64,
        commit: impl Future<Output = Result<Timestamp>>,
    ) -> Result<Timestamp> {
        if !self.known.lock().entry(run).or_default().enter(number, Fate::UnderWay) {
            return Err(Error::new(ErrorKind::SerializationFailure, "commit was rejected because it arrived too late"));
        }
        let outcome = commit.await;
        if let Some(fate) = self.known.lock().get_mut(&run).and_then(|known| known.fates.get_mut(&number)) {
            *fate = Fate::Ended(outcome.clone());
        }
        self.ended.notify_waiters();
        outcome
    }

    /// Removes the records of ended incarnations.
    pub(super) fn forget(&self, is_over: impl Fn(u32) -> bool) {
        self.known.lock().retain(|run, _| !is_over(*run));
        self.ended.notify_waiters();
    }

    /// Returns the outcome of a commit, waiting for it if it is in progress.
    pub(super) async fn outcome(&self, run: u32, number: u64) -> Outcome {
        loop {
            let ended = self.ended.notified();
            {
                let mut all = self.known.lock();
                let known = all.entry(run).or_default();
                if known.enter(number, Fate::Refused) {
                    return Outcome::Never;
                }
                match known.fates.get(&number) {
                    Some(Fate::Ended(outcome)) => return Outcome::Ended(outcome.clone()),
                    Some(Fate::Refused) => return Outcome::Never,
                    Some(Fate::UnderWay) => {}
                    None => return Outcome::Forgotten,
                }
            }
            ended.await;
        }
    }
}

impl Known {
    /// Records a new commit. Returns false if it is already recorded or may have been evicted.
    fn enter(&mut self, number: u64, fate: Fate) -> bool {
        if number <= self.forgotten || self.fates.contains_key(&number) {
            return false;
        }
        self.fates.insert(number, fate);
        self.order.push_back(number);
        if self.order.len() > MOST
            && let Some(oldest) = self.order.pop_front()
        {
            self.fates.remove(&oldest);
            self.forgotten = self.forgotten.max(oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::future::ready;

    const RUN: u32 = 3;

    /// Node clocks may differ by any amount, and two nodes may commit in the same microsecond.
    #[tokio::test]
    async fn every_run_has_numbers_of_its_own() {
        let commits = Commits::default();
        for number in 1000..=MOST as u64 + 2000 {
            assert!(commits.make(RUN, number, ready(Ok(Timestamp(1)))).await.is_ok());
        }
        for number in [5, MOST as u64 + 2000] {
            assert!(matches!(commits.outcome(RUN + 1, number).await, Outcome::Never));
            assert_eq!(commits.make(RUN + 2, number, ready(Ok(Timestamp(2)))).await.ok(), Some(Timestamp(2)));
        }
        commits.forget(|run| run == RUN);
        assert_eq!(commits.known.lock().len(), 2);
    }

    #[tokio::test]
    async fn what_was_said_holds() {
        let commits = Commits::default();
        assert!(matches!(commits.outcome(RUN, 7).await, Outcome::Never));
        let late = commits.make(RUN, 7, async { unreachable!("a rejected commit must not run") }).await;
        assert_eq!(late.map_err(|e| e.kind()), Err(ErrorKind::SerializationFailure));
        assert!(matches!(commits.outcome(RUN, 7).await, Outcome::Never));

        let (end, coming) = tokio::sync::oneshot::channel();
        let making = commits.make(RUN, 8, async { coming.await.map_err(|e| Error::internal(e.to_string())) });
        let ending = async {
            assert!(commits.outcome(RUN, 8).now_or_never().is_none(), "the commit should still be in progress");
            let (outcome, _) = tokio::join!(commits.outcome(RUN, 8), async { end.send(Timestamp(5)) });
            outcome
        };
        let (made, outcome) = tokio::join!(making, ending);
        assert_eq!(made.ok(), Some(Timestamp(5)));
        assert!(matches!(outcome, Outcome::Ended(Ok(Timestamp(5)))));
    }

    #[tokio::test]
    async fn what_is_forgotten_is_not_denied() {
        let commits = Commits::default();
        for number in 1..=MOST as u64 + 3 {
            let made = commits.make(RUN, number * 2, ready(Ok(Timestamp(number)))).await;
            assert!(made.is_ok());
        }
        for (number, forgotten) in [(2, true), (5, true), (6, true), (8, false), (7, false)] {
            let outcome = commits.outcome(RUN, number).await;
            assert_eq!(matches!(outcome, Outcome::Forgotten), forgotten, "{number}: {outcome:?}");
        }
        assert!(
            commits.make(RUN, 3, ready(Ok(Timestamp(1)))).await.is_err(),
            "a commit that may have been evicted must be rejected"
        );
    }
}

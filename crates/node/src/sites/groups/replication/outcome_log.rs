//! Keeps a group's commit outcomes in its log, from which the next driver reads them. Old ones are logged again, so
//! that they do not keep the log from being trimmed.
//!
//! Invariant: every kept outcome is in a batch after [`OutcomeLog::checkpoint`].
//! Test: `old_outcomes_move_to_the_end_of_the_log`.

use atoll_model::CommitOutcome;
use atoll_protocol::Time;
use atoll_protocol::group::Index;
use atoll_protocol::parallel::Outcomes;
use tokio::time::Instant;

/// The average number of outcomes that a batch may repeat.
const REPEATS_PER_BATCH: u64 = 2;

/// The outcomes that a driver has read or logged.
pub(crate) struct OutcomeLog {
    pub(crate) kept: Outcomes,
    /// The first batch that holds one of them.
    first_batch: Index,
    started_at: Instant,
}

impl OutcomeLog {
    pub(crate) fn new() -> OutcomeLog {
        OutcomeLog { kept: Outcomes::default(), first_batch: 0, started_at: Instant::now() }
    }

    pub(crate) fn now(&self) -> Time {
        Time::default() + self.started_at.elapsed()
    }

    pub(crate) fn record(&mut self, index: Index, outcomes: &[CommitOutcome]) {
        if self.kept.is_empty() {
            self.first_batch = index;
        }
        for outcome in outcomes {
            let now = self.now();
            self.kept.insert(now, outcome.clone());
        }
    }

    /// Returns the outcomes that a new batch must repeat. A barrier may be the last batch for a long time.
    pub(crate) fn repeat_in(&mut self, index: Index, is_barrier: bool) -> Option<Vec<CommitOutcome>> {
        let is_due = is_barrier || self.kept.len() as u64 <= REPEATS_PER_BATCH * index.saturating_sub(self.first_batch);
        if self.kept.is_empty() || !is_due {
            return None;
        }
        self.first_batch = index;
        Some(self.kept.iter().cloned().collect())
    }

    pub(crate) fn checkpoint(&self) -> Option<Index> {
        (!self.kept.is_empty()).then(|| self.first_batch - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{CommitId, CommitTime, NodeId};

    #[test]
    fn old_outcomes_move_to_the_end_of_the_log() {
        let ids = [1, 2, 3].map(|sequence| CommitId { coordinator: (NodeId(1), 1), sequence });
        let outcomes = ids.map(|id| CommitOutcome { id, at: CommitTime::at(1), peers: vec![], is_parallel: false });
        let mut log = OutcomeLog::new();
        log.record(5, &outcomes);
        assert_eq!((log.repeat_in(6, false), log.checkpoint()), (None, Some(4)));
        assert_eq!((log.repeat_in(7, false), log.checkpoint()), (Some(outcomes.to_vec()), Some(6)));
        log.kept.release(ids[2]);
        assert_eq!((log.repeat_in(8, true), log.checkpoint()), (None, None));
    }
}

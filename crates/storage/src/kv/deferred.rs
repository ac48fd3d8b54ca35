//! The requests that the committer cannot accept yet. They have no place in the commit order, so others overtake them.
//! The committer tries them again at short intervals.
//!
//! Invariant: no commit overtakes another that changes the same key. Locks ensure that for most, but a caller that
//! writes without them may have stopped waiting for its commit.
//! Tests: `crowded_tree_delays_only_its_own_commits`, `writer_without_locks_is_not_overtaken_on_its_keys`.

use super::backpressure::MIN_LOGGED_STALL;
use super::debt::Backlog;
use super::ingestion::share_key;
use super::request::Request;
use super::writes::WriteSet;
use fjall::Keyspace;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The least time between two messages about stalled commits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a request waits for.
pub(super) enum Wait {
    /// Its own SSTables.
    Ingestion,
    /// A deferred commit of the same key.
    EarlierCommit,
    /// A tree whose debt it would add to.
    Backlog(Keyspace, Backlog),
}

#[derive(Default)]
pub(super) struct Deferred {
    /// In the order of their arrival.
    requests: Vec<Request>,
    /// The number of resumed requests that are still at the front of the committer's queue.
    resumed: usize,
    resume_at: Option<Instant>,
    logged_at: Option<Instant>,
}

impl Deferred {
    /// Returns true if a deferred commit without locks writes one of the same keys.
    pub(super) fn precedes(&self, writes: &WriteSet) -> bool {
        let mut unlocked = self.requests.iter().filter(|earlier| earlier.locks.is_empty());
        unlocked.any(|earlier| share_key(earlier.writes.parts(), writes.parts()))
    }

    pub(super) fn push(&mut self, mut request: Request, wait: Wait) {
        let now = Instant::now();
        match wait {
            Wait::Ingestion | Wait::EarlierCommit => request.stalled_since = None,
            Wait::Backlog(tree, backlog) => self.record_stall(&mut request, &tree, backlog, now),
        }
        self.requests.push(request);
        self.resume_at.get_or_insert(now + POLL_INTERVAL);
    }

    fn record_stall(&mut self, request: &mut Request, tree: &Keyspace, backlog: Backlog, now: Instant) {
        let waited = now - *request.stalled_since.get_or_insert(now);
        if waited >= MIN_LOGGED_STALL && self.logged_at.is_none_or(|logged_at| now - logged_at >= LOG_INTERVAL) {
            backlog.log_stall(tree, waited);
            self.logged_at = Some(now);
        }
    }

    /// Returns the requests to the front of the committer's queue if that is due. Otherwise returns the time at which
    /// to call again, unless there are no requests.
    pub(super) fn resume(&mut self, queue: &mut VecDeque<Request>) -> Option<Instant> {
        if self.resume_at.take_if(|due| *due <= Instant::now()).is_some() {
            self.resumed += self.requests.len();
            self.requests.drain(..).rev().for_each(|request| queue.push_front(request));
        }
        self.resume_at
    }

    /// Records that the committer has handled the first `requests` of its queue. The interval begins only after the
    /// resumed ones. If trying them takes longer than that, they would otherwise keep all others from their turn.
    pub(super) fn end_round(&mut self, requests: usize) {
        if self.resumed > 0 {
            self.resumed = self.resumed.saturating_sub(requests);
            self.resume_at = self.resume_at.map(|_| Instant::now() + POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::locks::LockTable;
    use crate::kv::request::Task;
    use std::thread;
    use tokio::sync::oneshot;

    #[test]
    fn slow_retries_leave_an_interval_for_other_requests() {
        let table = LockTable::for_tests();
        let mut deferred = Deferred::default();
        let mut queue = VecDeque::new();
        for _ in 0..2 {
            deferred.push(Request::empty(Task::BeginEpoch, table.owner(0), oneshot::channel().0), Wait::Ingestion);
        }
        thread::sleep(POLL_INTERVAL);
        assert_eq!(deferred.resume(&mut queue), None);

        let mut retried_at = Instant::now();
        for request in queue {
            thread::sleep(POLL_INTERVAL);
            retried_at = Instant::now();
            deferred.push(request, Wait::Ingestion);
            deferred.end_round(1);
        }
        let due = deferred.resume_at;
        assert!(due >= Some(retried_at + POLL_INTERVAL));
        deferred.end_round(1);
        assert_eq!(deferred.resume_at, due, "other requests do not postpone the retry");
    }
}

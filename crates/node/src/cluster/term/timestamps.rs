//! A node's use of the timestamp service.

use super::Term;
use crate::audit;
use atoll_model::{CommitTime, NodeId, Result, costly_invariant};
use atoll_protocol::Incarnation;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Keeps the row versions of a snapshot that no transaction knows, until it is dropped.
pub(crate) struct TimestampHold {
    term: Arc<Term>,
    pub(crate) at: CommitTime,
}

impl Drop for TimestampHold {
    fn drop(&mut self) {
        self.term.timestamps.held.lock().remove(&self.at);
    }
}

impl Term {
    /// Returns true if commits and snapshots have timestamps. It is false only in minority mode.
    pub(crate) fn uses_timestamps(&self) -> bool {
        self.timestamps_since().is_some()
    }

    pub(crate) fn timestamps_since(&self) -> Option<CommitTime> {
        self.timestamps.since.get().copied()
    }

    pub(crate) fn enable_timestamps(&self, since: CommitTime) {
        self.timestamps.since.get_or_init(|| since);
    }

    /// Returns a timestamp above that of every acknowledged commit, and below that of every commit that begins later.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    pub(crate) async fn now(&self) -> Result<CommitTime> {
        let earlier = self.timestamps.highest.load(Ordering::Relaxed);
        let audited = audit::lock().map_or(0, |audit| audit.last_timestamp());
        let micros = self.links.timestamp().await?.0;
        audit::report(|audit| audit.record_timestamp(micros, audited));
        costly_invariant!(
            micros > earlier,
            "timestamp {micros} is above {earlier}, which was issued before its request"
        );
        self.timestamps.highest.fetch_max(micros, Ordering::Relaxed);
        Ok(CommitTime::at(micros))
    }

    /// Like [`Term::now`], for a snapshot that a group's leader chooses.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    pub(crate) async fn hold_now(self: &Arc<Self>) -> Result<TimestampHold> {
        let at = self.now().await?;
        self.timestamps.held.lock().insert(at);
        Ok(TimestampHold { term: self.clone(), at })
    }

    /// Returns the oldest timestamp of a [`TimestampHold`].
    pub(crate) fn oldest_held(&self) -> Option<CommitTime> {
        self.timestamps.held.lock().first().copied()
    }

    /// Returns true if the service is known to have reached `at`.
    pub(crate) fn has_reached(&self, at: CommitTime) -> bool {
        at.micros <= self.timestamps.highest.load(Ordering::Relaxed)
    }

    pub(super) fn record_join_times(&self, members: &[Incarnation]) {
        let now = self.links.cluster_time();
        let mut times = self.timestamps.join_times.lock();
        *times = members.iter().map(|member| (member.number, *times.get(&member.number).unwrap_or(&now))).collect();
    }

    /// Returns the number of the last incarnation that has joined.
    pub(crate) fn last_incarnation(&self) -> u32 {
        self.view.borrow().last_number
    }

    /// Returns the number of the last member that is known to have joined by `at`, or 0.
    pub(crate) fn last_incarnation_at(&self, at: CommitTime) -> u32 {
        let times = self.timestamps.join_times.lock();
        times.iter().rfind(|(_, time)| **time <= at.micros).map_or(0, |(number, _)| *number)
    }

    /// Returns true if a node has joined after the incarnation with this number.
    pub(crate) fn has_joined_after(&self, node: NodeId, number: u32) -> bool {
        self.view.borrow().members.iter().any(|member| member.node == node && member.number > number)
    }
}

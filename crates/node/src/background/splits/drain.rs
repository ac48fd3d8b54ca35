//! Makes a gap between the writers of some tables, in which spreading or a split by size can lock them.
//!
//! It first times the current writers, which delays nobody. It then stops new writers at the
//! [gates](crate::concurrency::writer_gate) for about twice that time, or until the others have ended.
//!
//! Invariant: new writers wait for at most [`MAX_HOLD`] before the locks are requested, or for [`MAX_BRIEF_HOLD`] if
//! the drain is [brief](Drain::brief).

use crate::cluster::term::NodeRequest;
use crate::concurrency::deadlocks::ClusterTxnId;
use crate::concurrency::writer_gate::LEASE;
use crate::shared::context::NodeContext;
use crate::transaction::Txn;
use atoll_model::{Error, ErrorKind, RelationId, Result, Table};
use atoll_ports::cluster::{CommitControl as _, SchemaChanges as _};
use atoll_ports::join::join_all;
use futures::future::{BoxFuture, join};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Bounds on the time that the remaining writers get to end.
const MIN_HOLD: Duration = Duration::from_secs(2);
const MAX_HOLD: Duration = Duration::from_secs(60);

/// The time that they first get from a change that `split_threshold` has caused. Such a change is never urgent.
pub(super) const BRIEF_HOLD: Duration = Duration::from_millis(500);

/// The most time that they get from its later attempts. Writers that always overlap would otherwise prevent the change.
const MAX_BRIEF_HOLD: Duration = Duration::from_secs(5);

/// The pause after a failed attempt, as a multiple of the time for which it has stopped writers.
const PAUSE_FACTOR: u32 = 4;

/// The number of times that a brief drain doubles this pause.
const MAX_DOUBLINGS: u32 = 4;

/// Interval between checks for writers while the gates are closed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval between checks of the tables' sizes, and of the transactions that delay a switch.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The attempts to drain one set of tables.
#[derive(Clone, Default)]
pub(super) struct Drain {
    /// The writers that are being timed, and the time at which they were first seen.
    timed: Option<(BTreeSet<ClusterTxnId>, Instant)>,
    paused_until: Option<Instant>,
    is_brief: bool,
    attempts: u32,
    /// What has last kept the change from running.
    obstacle: Option<&'static str>,
}

impl Drain {
    /// Returns a drain that stops writers for at most [`MAX_BRIEF_HOLD`], even if it therefore never succeeds.
    pub(super) fn brief() -> Drain {
        Drain { is_brief: true, ..Drain::default() }
    }

    /// Makes the following attempts [brief](Drain::brief).
    pub(super) fn make_brief(&mut self) {
        self.is_brief = true;
    }

    pub(super) fn is_brief(&self) -> bool {
        self.is_brief
    }

    /// Returns the reason why clients are in the way. Writers that are only being timed are no reason at first.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        self.obstacle
    }

    /// Runs `change` while `tables` have no writers. Returns false if clients are in the way. The caller then tries
    /// again after [`CHECK_INTERVAL`].
    pub(super) async fn try_run(
        &mut self,
        node: &Arc<NodeContext>,
        tables: &[RelationId],
        change: BoxFuture<'_, Result<()>>,
    ) -> Result<bool> {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return Ok(false);
        }
        let Some(duration) = self.time_writers(writers(node, tables).await) else { return Ok(false) };
        let Ok(_operator) = timeout(CHECK_INTERVAL, node.writer_gate.operator.lock()).await else { return Ok(false) };
        match self.attempt(node, tables, self.hold(duration), change).await {
            Err(error) if error.kind() == ErrorKind::LockTimeout => {
                self.obstacle = Some("other transactions have not released their locks in time");
                Ok(false)
            }
            outcome => outcome.map(|()| true),
        }
    }

    /// Returns the time that the timed writers took, once none of them is among the `current` ones.
    fn time_writers(&mut self, current: BTreeSet<ClusterTxnId>) -> Option<Duration> {
        self.timed.get_or_insert_with(|| (current.clone(), Instant::now()));
        let ended = self.timed.take_if(|(timed, _)| timed.is_disjoint(&current));
        if self.timed.as_ref().is_some_and(|(_, since)| since.elapsed() >= CHECK_INTERVAL) {
            self.obstacle = Some("a long transaction has written to the table, or to a related one");
        }
        ended.map(|(_, since)| since.elapsed())
    }

    /// Returns the time for which new writers are stopped, if earlier ones took `duration`.
    fn hold(&self, duration: Duration) -> Duration {
        if !self.is_brief {
            return hold_time(duration);
        }
        let is_worth_more = self.attempts > 0 && duration <= MAX_BRIEF_HOLD;
        if is_worth_more { hold_time(duration).min(MAX_BRIEF_HOLD) } else { BRIEF_HOLD }
    }

    /// Counts an attempt that has stopped the writers for `held`, and returns the pause before the next one.
    fn record_attempt(&mut self, held: Duration) -> Duration {
        let doublings = if self.is_brief { self.attempts.min(MAX_DOUBLINGS) } else { 0 };
        self.attempts = self.attempts.saturating_add(1);
        held * (PAUSE_FACTOR << doublings)
    }

    async fn attempt(
        &mut self,
        node: &Arc<NodeContext>,
        tables: &[RelationId],
        hold: Duration,
        change: BoxFuture<'_, Result<()>>,
    ) -> Result<()> {
        // Writers must not be stopped while `change` would only wait for other DDL.
        let probe = Txn::begin_yielding(node);
        probe.lock_definitions(&[]).await?;
        probe.rollback();
        drop(probe);

        let closed_at = Instant::now();
        let done = Notify::new();
        close_gates(node, tables).await;
        let work = async {
            let outcome = match timeout(hold, await_no_writers(node, tables)).await {
                Ok(()) => change.await,
                Err(_) => Err(Error::new(ErrorKind::LockTimeout, "the table's writers have not ended")),
            };
            done.notify_one();
            outcome
        };
        let renewal = async {
            while timeout(LEASE / 4, done.notified()).await.is_err() {
                close_gates(node, tables).await;
            }
        };
        let (outcome, ()) = join(work, renewal).await;
        close_gates(node, &[]).await;
        let pause = self.record_attempt(closed_at.elapsed().min(hold));
        self.paused_until = Some(Instant::now() + pause);
        outcome
    }
}

/// Returns the error with which `atoll.jobs` shows that clients delay a split.
pub(super) fn delayed_split_error(table: &Table, obstacle: &str) -> Error {
    let message = format!("cannot split a large fragment of table \"{}\" yet: {obstacle}", table.name);
    Error::new(ErrorKind::LockTimeout, message).hint("Shorten the transactions, or raise split_threshold.")
}

/// Like [`delayed_split_error`], for a table that spreads.
pub(super) fn delayed_spreading_error(table: &Table, obstacle: &str) -> Error {
    let message = format!("cannot spread table \"{}\" yet: {obstacle}", table.name);
    Error::new(ErrorKind::LockTimeout, message).hint("Shorten the transactions.")
}

/// Returns the time within which writers that usually take `duration` can be expected to end.
fn hold_time(duration: Duration) -> Duration {
    if duration > MAX_HOLD { MIN_HOLD } else { (MIN_HOLD + duration * 2).min(MAX_HOLD) }
}

async fn writers(node: &NodeContext, tables: &[RelationId]) -> BTreeSet<ClusterTxnId> {
    let mut writers = node.deadlocks().writers(tables).await;
    // The transactions of a standalone server take no cluster-wide locks.
    if node.role.term.is_none() {
        let holders = tables.iter().flat_map(|table| node.table_locks.holders(*table));
        writers.extend(holders.map(|number| (node.coordinator.me(), number)));
    }
    writers
}

async fn await_no_writers(node: &NodeContext, tables: &[RelationId]) {
    while !writers(node, tables).await.is_empty() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Closes the gates of all nodes that respond for exactly these tables.
async fn close_gates(node: &NodeContext, tables: &[RelationId]) {
    node.writer_gate.close_for(tables.to_vec());
    let Some(term) = &node.role.term else { return };
    let request = NodeRequest::StopWriters(tables.to_vec());
    let calls: Vec<_> = term.other_members().into_iter().map(|peer| term.call::<()>(peer.node, &request)).collect();
    let _ = timeout(LEASE / 2, join_all(calls)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_are_stopped_for_long_only_if_that_can_succeed() {
        let holds = [0, 5, 50, 600].map(|seconds| hold_time(Duration::from_secs(seconds)).as_secs());
        assert_eq!(holds, [2, 12, 60, 2]);
    }

    #[test]
    fn brief_drain_backs_off_and_waits_longer_only_for_medium_writers() {
        let mut drain = Drain::brief();
        let holds = |drain: &Drain| [1, 3, 50].map(|seconds| drain.hold(Duration::from_secs(seconds)).as_millis());
        assert_eq!(holds(&drain), [500; 3]);
        let pauses = [BRIEF_HOLD; 6].map(|held| drain.record_attempt(held).as_secs());
        assert_eq!(pauses, [2, 4, 8, 16, 32, 32]);
        assert_eq!(holds(&drain), [4000, 5000, 500]);
    }
}

//! Locks tables exclusively, without making their writers wait for a long transaction.
//!
//! A request for an exclusive lock blocks new writers until it is granted, and in a cluster it cannot be withdrawn. It
//! is therefore made only once the tables have no writers. The transaction first waits until only short writers
//! remain, and admits new ones meanwhile. It then stops new ones at [brief](Gate::is_brief) gates. If the others do not
//! end in time, it opens the gates and starts again.
//!
//! Invariants:
//! - Only progress depends on the gates and on the list of writers. The table lock alone excludes writers.
//! - An attempt that fails stops writers for at most [`MAX_HOLD`] and one round of requests.
//!   Test: `only_conflicting_statements_wait_on_other_nodes`.
//! - The wait-for graph and `pg_locks` show the transaction as a waiter for the exclusive lock throughout.
//!   Test: `only_conflicting_statements_wait_on_other_nodes`.

use super::lock_set::AwaitedLock;
use super::locks::{Locker, POLL_INTERVAL};
use super::read_locks::predecessors;
use crate::cluster::term::wire::{Access, Gate};
use crate::cluster::term::{NodeRequest, Resource, Term};
use crate::concurrency::deadlocks::{ClusterTxnId, remote_table_holders};
use crate::concurrency::reader_gates::{GateGuard, Ticket};
use atoll_model::{Error, ErrorKind, RelationId, Result, probes};
use atoll_ports::cluster::TableLock;
use atoll_ports::join::join_all;
use atoll_ports::task::delay_point;
use atoll_protocol::locks::Mode;
use futures::future::join;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time by which each attempt stops writers for longer than the previous one.
const HOLD_STEP: Duration = Duration::from_millis(500);

/// The longest time for which an attempt stops writers. No attempt begins while a writer is older than this.
const MAX_HOLD: Duration = Duration::from_secs(1);

/// The least pause after a failed attempt, as a multiple of the time for which it has stopped writers.
const PAUSE_FACTOR: u32 = 2;

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The number of tables that are drained together. Each has a gate, and every statement scans the gates.
const MAX_TABLES: usize = 32;

/// A transaction that holds a lock on a table.
type Writer = (RelationId, ClusterTxnId);

/// The writers that the last check has found.
#[derive(Default)]
struct Writers {
    /// The time at which each was first seen. `None` if it has outlasted an attempt.
    first_seen: BTreeMap<Writer, Option<Instant>>,
    /// The identifier of a prepared transaction among them.
    prepared: Option<String>,
}

impl Writers {
    fn is_empty(&self) -> bool {
        self.first_seen.is_empty()
    }

    fn update(&mut self, current: Vec<Writer>) {
        let now = Instant::now();
        let first_seen = |writer: Writer| (writer, self.first_seen.get(&writer).copied().unwrap_or(Some(now)));
        let updated: BTreeMap<Writer, Option<Instant>> = current.into_iter().map(first_seen).collect();
        self.first_seen = updated;
    }

    fn mark_all_long(&mut self) {
        self.first_seen.values_mut().for_each(|seen| *seen = None);
    }

    fn has_long(&self) -> bool {
        self.first_seen.values().any(|seen| seen.is_none_or(|seen| seen.elapsed() >= MAX_HOLD))
    }

    fn table_of_oldest(&self) -> Option<RelationId> {
        self.first_seen.iter().min_by_key(|(_, seen)| **seen).map(|((table, _), _)| *table)
    }

    /// Adds the reason to a lock timeout.
    fn explain(&self, error: Error) -> Error {
        match &self.prepared {
            Some(gid) if error.kind() == ErrorKind::LockTimeout => {
                error.detail(format!("Prepared transaction \"{gid}\" holds a conflicting lock."))
            }
            None if error.kind() == ErrorKind::LockTimeout && self.has_long() => error
                .detail("A long transaction holds a lock on the table.")
                .hint("If such transactions always overlap, run LOCK TABLE first, which makes new writers wait."),
            _ => error,
        }
    }
}

/// The pauses between the checks of one phase, which grow because most writers end at once.
struct Polls(Duration);

impl Polls {
    fn new() -> Polls {
        Polls(FIRST_POLL_INTERVAL)
    }

    async fn pause(&mut self) {
        sleep(self.0).await;
        self.0 = (self.0 * 2).min(POLL_INTERVAL);
    }
}

impl Locker<'_> {
    /// Acquires those exclusive locks that are not held yet. It holds none of them while it waits for a long writer of
    /// another one, unless there are more than [`MAX_TABLES`].
    pub(super) async fn acquire_exclusive_locks(&self, tables: &[RelationId]) -> Result<()> {
        let may_drain = !self.lock_set.queues_at_once.load(Ordering::Relaxed)
            && self.branches.branch_set.guest().is_none()
            && self.node.role.minority.is_none();
        let mut shared: Vec<RelationId> = Vec::new();
        for &table in tables {
            let is_own = self.lock_set.holds(table, TableLock::Exclusive)
                || self.has_created(table)
                || self.branches.catalog.is_private(table);
            if may_drain && !is_own {
                self.branches.catalog.check_unchanged_since_snapshot(table)?;
                self.branches.admit_for(table).await?;
                shared.push(table);
            }
        }
        for group in shared.chunks(MAX_TABLES) {
            Box::pin(self.drain_and_lock(group)).await?;
        }
        for &table in tables {
            self.queue_for_exclusive_lock(table).await?;
        }
        Ok(())
    }

    async fn drain_and_lock(&self, tables: &[RelationId]) -> Result<()> {
        let mut writers = Writers::default();
        let drained =
            self.wait_registered(Resource::Table(tables[0]), Mode::Exclusive, self.drain(tables, &mut writers));
        let outcome = self.wait_for_access(Access::Write(tables[0]), true, Box::pin(drained)).await;
        let gates = outcome.map_err(|error| writers.explain(error))?;
        delay_point("table lock: after draining the writers").await;
        let mut locked = pin!(async {
            for &table in tables {
                self.acquire(table, TableLock::Exclusive).await?;
            }
            Ok::<(), Error>(())
        });
        // The wait-for graph lacks the waits at these gates, so they must open even if a request remains blocked.
        let in_time = timeout(MAX_HOLD, locked.as_mut()).await;
        drop(gates);
        match in_time {
            Ok(outcome) => outcome,
            Err(_) => locked.await,
        }
    }

    /// Returns closed gates once the tables have no other writers.
    async fn drain(&self, tables: &[RelationId], writers: &mut Writers) -> Result<Vec<GateGuard>> {
        // The first attempt does not wait, because the ages of the writers are not known yet.
        let mut hold = Duration::ZERO;
        loop {
            if let Some(gates) = self.try_drain(tables, hold, writers).await? {
                return Ok(gates);
            }
            probes::rare("table lock: DDL lets new writers pass");
            writers.mark_all_long();
            let paused_until = Instant::now() + hold * PAUSE_FACTOR;
            let mut polls = Polls::new();
            while writers.has_long() || (!writers.is_empty() && Instant::now() < paused_until) {
                polls.pause().await;
                self.find_writers(tables, writers).await?;
            }
            hold = (hold + HOLD_STEP).min(MAX_HOLD);
        }
    }

    /// Closes the gates, and returns them if the writers end within `hold`.
    async fn try_drain(
        &self,
        tables: &[RelationId],
        hold: Duration,
        writers: &mut Writers,
    ) -> Result<Option<Vec<GateGuard>>> {
        let closed_at = Instant::now();
        let attempt = self.node.active.boundary();
        let mut gates: Vec<(Gate, Ticket)> = Vec::new();
        let mut guards: Vec<GateGuard> = Vec::new();
        for &table in tables {
            let gate = Gate::brief(Access::Write(table), self.node.coordinator.me(), self.id, attempt);
            let (ticket, guard) = self.node.reader_gates.close(gate);
            gates.push((gate, ticket));
            guards.extend(guard);
        }
        let mut polls = Polls::new();
        let mut was_free = false;
        loop {
            let (has_passed, found) =
                join(self.close_on_peers(tables, &gates), self.find_writers(tables, writers)).await;
            found?;
            // A transaction that has passed a gate may be about to lock. It may also have failed to, and stay open.
            if writers.is_empty() && (was_free || !has_passed) {
                return Ok(Some(guards));
            }
            if !writers.is_empty() && closed_at.elapsed() >= hold {
                return Ok(None);
            }
            was_free = writers.is_empty();
            polls.pause().await;
        }
    }

    /// Returns the term, if a transaction of another node can hold a lock on one of the tables.
    fn term_with_writers(&self, tables: &[RelationId]) -> Option<&Term> {
        let term: &Term = self.node.role.term.as_deref()?;
        tables.iter().any(|table| term.held_mode(Resource::Table(*table)) != Some(Mode::Exclusive)).then_some(term)
    }

    /// Closes gates on the other nodes that respond. Returns true if a transaction of any node has passed one before.
    async fn close_on_peers(&self, tables: &[RelationId], gates: &[(Gate, Ticket)]) -> bool {
        let mut has_passed = false;
        let mut requests = Vec::new();
        for &(gate, ticket) in gates {
            has_passed |= predecessors(self.node, gate.access, ticket).iter().any(|other| *other != self.id);
            requests.push(NodeRequest::CloseReaderGate(gate));
        }
        let Some(term) = self.term_with_writers(tables) else { return has_passed };
        let mut calls = Vec::new();
        for member in term.other_members() {
            for request in &requests {
                calls.push(term.call::<bool>(member.node, request));
            }
        }
        let responses = join_all(calls).await;
        has_passed || responses.into_iter().any(|response| response.unwrap_or(false))
    }

    /// Lists the other holders of the tables' locks, and reports a wait for the table that has the oldest.
    async fn find_writers(&self, tables: &[RelationId], writers: &mut Writers) -> Result<()> {
        let mut current: Vec<Writer> = match self.term_with_writers(tables) {
            Some(term) => remote_table_holders(term, tables).await,
            None => Vec::new(),
        };
        let me = self.node.coordinator.me();
        for &table in tables {
            let others = self.node.table_locks.holders(table).into_iter().filter(|holder| *holder != self.id);
            current.extend(others.map(|holder| (table, (me, holder))));
        }
        // These come last, because a transaction releases its table locks after it has been prepared.
        let records = self.prepared().await?;
        writers.prepared = None;
        for record in records {
            if let Some(table) = tables.iter().find(|table| record.written.contains(*table)) {
                current.push((*table, (record.node, record.info.transaction)));
                writers.prepared = Some(record.info.gid);
            }
        }
        writers.update(current);
        let table = writers.table_of_oldest().unwrap_or(tables[0]);
        self.node.table_locks.wait_for_holders(self.id, table);
        let lock = (Resource::Table(table), Mode::Exclusive);
        *self.lock_set.awaited.lock() = Some(AwaitedLock { lock, has_conflict: true });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;
    use atoll_protocol::Incarnation;

    #[tokio::test(start_paused = true)]
    async fn writer_is_long_if_it_is_old_or_has_outlasted_an_attempt() {
        let writer =
            |table: u32, number: u64| (RelationId(table), (Incarnation { node: NodeId(1), number: 1 }, number));
        let mut writers = Writers::default();
        writers.update(vec![writer(2, 1)]);
        assert!(!writers.has_long());
        writers.mark_all_long();
        writers.update(vec![writer(1, 2), writer(2, 1)]);
        assert_eq!((writers.has_long(), writers.table_of_oldest()), (true, Some(RelationId(2))));
        sleep(MAX_HOLD / 2).await;
        writers.update(vec![writer(1, 2), writer(2, 3)]);
        assert!(!writers.has_long());
        sleep(MAX_HOLD / 2).await;
        assert_eq!((writers.has_long(), writers.table_of_oldest()), (true, Some(RelationId(1))));
    }
}

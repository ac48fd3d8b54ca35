//! The locks of plain readers, which conflict only with `LOCK ... IN ACCESS EXCLUSIVE MODE`.
//!
//! Invariant: a reader checks the [gates](crate::reader_gates) while it holds the mutex of its [`ReadLocks`]. A locker
//! closes its gate before it inspects them, so at least one of the two sees the other.

use super::locks::{LockSet, Locker, POLL_INTERVAL};
use crate::context::NodeContext;
use crate::reader_gates::{GateGuard, Ticket};
use crate::table_locks::{TableLockRequest, access_lock_id};
use crate::term::wire::Gate;
use crate::term::{NodeRequest, Resource, term_ended};
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::{Release, TableLock};
use atoll_protocol::locks::Mode;
use futures::future::{BoxFuture, join_all};
use std::collections::{BTreeMap, BTreeSet};

/// The relations that a transaction has read, and those from which it excludes readers.
#[derive(Default)]
pub(super) struct ReadLocks {
    pub(super) held: BTreeSet<RelationId>,
    /// The relation that the transaction waits to read, and the last gate that is ahead of it.
    awaited: Option<(RelationId, Ticket)>,
    gates: BTreeMap<RelationId, GateGuard>,
}

impl ReadLocks {
    /// Returns true if the transaction reads a relation, or is queued ahead of the gate with this ticket.
    pub(super) fn precedes(&self, relation: RelationId, ticket: Ticket) -> bool {
        self.held.contains(&relation) || self.awaited.is_some_and(|own| own.0 == relation && own.1 < ticket)
    }
}

/// Removes a reader from the queue on drop.
struct QueueGuard<'a>(&'a LockSet);

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.reads.lock().awaited = None;
    }
}

/// Lets the next locker of a relation proceed on drop, unless the readers were excluded.
struct AttemptGuard<'a>(&'a LockSet, RelationId);

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        let has_succeeded = self.0.reads.lock().gates.contains_key(&self.1);
        if !has_succeeded {
            self.0.unlock(access_lock_id(self.1));
        }
    }
}

/// Locks a relation for reading, unless the transaction would have to wait.
pub(super) fn try_lock(node: &NodeContext, lock_set: &LockSet, relation: RelationId) -> bool {
    let mut reads = lock_set.reads.lock();
    // The locker must wait for the holder of a table lock anyway.
    let is_admitted = node.reader_gates.of(relation).is_empty()
        || reads.held.contains(&relation)
        || lock_set.mode(relation).is_some();
    if is_admitted {
        reads.held.insert(relation);
    }
    is_admitted
}

/// Responds to [`NodeRequest::CloseReaderGate`].
pub(crate) fn close_gate(node: &NodeContext, gate: Gate) -> Result<bool> {
    let term = node.role.term.as_ref().filter(|term| term.includes(gate.node)).ok_or_else(term_ended)?;
    Ok(!readers(node, gate.relation, node.reader_gates.follow(term, gate)).is_empty())
}

fn readers(node: &NodeContext, relation: RelationId, ticket: Ticket) -> Vec<u64> {
    node.active.all().iter().filter(|txn| txn.reads_before(relation, ticket)).map(|txn| txn.number()).collect()
}

impl Locker<'_> {
    /// Locks a relation for reading.
    pub(super) async fn lock_for_reading(&self, relation: RelationId) -> Result<()> {
        let _queued = QueueGuard(self.lock_set);
        let gates = {
            let mut reads = self.lock_set.reads.lock();
            let gates = self.node.reader_gates.of(relation);
            reads.awaited = Some((relation, gates.iter().map(|(_, ticket)| *ticket).max().unwrap_or(0)));
            gates
        };
        let opened = async {
            for (gate, _) in gates {
                let local = (gate.node == self.node.coordinator.me()).then_some(gate.transaction);
                self.node.table_locks.set_blockers(self.id, local.into_iter().collect());
                self.node.reader_gates.wait(gate).await;
            }
            Ok(())
        };
        self.wait_for_access(relation, Mode::Shared, Box::pin(opened)).await?;
        self.lock_set.reads.lock().held.insert(relation);
        Ok(())
    }

    /// Stops the new readers of a relation on all nodes, and waits for the others.
    pub(super) async fn exclude_readers(&self, relation: RelationId, no_wait: bool) -> Result<()> {
        let is_held = self.lock_set.reads.lock().gates.contains_key(&relation);
        if is_held || !self.node.role.all_nodes_run(Release::V0_4) {
            return Ok(());
        }
        let _attempt = AttemptGuard(self.lock_set, relation);
        self.acquire(access_lock_id(relation), TableLock::Exclusive).await?;
        let attempt = self.node.active.boundary();
        let gate = Gate { relation, node: self.node.coordinator.me(), transaction: self.id, attempt };
        let (ticket, guard) = self.node.reader_gates.close(gate);
        let drained = async {
            while self.has_readers(gate, ticket).await? {
                if no_wait {
                    return Err(Error::new(ErrorKind::LockTimeout, "could not obtain lock on relation"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.wait_for_access(relation, Mode::Exclusive, Box::pin(drained)).await?;
        let mut reads = self.lock_set.reads.lock();
        reads.held.insert(relation);
        reads.gates.extend(guard.map(|guard| (relation, guard)));
        Ok(())
    }

    /// Closes a gate on the other nodes, and returns true if any node may have a reader that precedes it.
    async fn has_readers(&self, gate: Gate, ticket: Ticket) -> Result<bool> {
        let mut local = readers(self.node, gate.relation, ticket);
        local.retain(|reader| *reader != self.id);
        let mut has_readers = !local.is_empty();
        self.node.table_locks.set_blockers(self.id, local);
        if let Some(term) = &self.node.role.term {
            let (request, mut calls) = (NodeRequest::CloseReaderGate(gate), vec![]);
            for member in term.other_members() {
                calls.push(term.call::<bool>(member.node, &request));
            }
            let responses = join_all(calls).await;
            has_readers |= responses.into_iter().any(|response| response.unwrap_or(true));
            term.confirm_lease().await?;
        }
        Ok(has_readers || self.prepared().await?.iter().any(|record| record.read.contains(&gate.relation)))
    }

    /// Awaits `granted` with the lock timeout and deadlock detection. Other nodes see a wait for the access lock.
    async fn wait_for_access(
        &self,
        relation: RelationId,
        mode: Mode,
        granted: BoxFuture<'_, Result<()>>,
    ) -> Result<()> {
        let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
        let request =
            TableLockRequest { owner: self.id, timeout: self.lock_set.timeout.get(), is_deadlocked: &is_deadlocked };
        let granted = self.wait_registered(Resource::Table(access_lock_id(relation)), mode, granted);
        let is_exclusive = mode == Mode::Exclusive;
        let wait = async { self.node.table_locks.wait_for_access(relation, is_exclusive, granted, &request).await? };
        self.node.deadlocks().with_deadlock_detection(self.id, wait).await
    }
}

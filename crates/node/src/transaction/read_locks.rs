//! The locks with which `LOCK` excludes a table's readers (ACCESS EXCLUSIVE) or its writers (SHARE).
//!
//! Invariant: a reader or writer checks the [gates](crate::concurrency::reader_gates) while it holds the mutex of its
//! `AccessLocks`. A locker closes its gate before it inspects them, so at least one of the two sees the other.

use super::lock_set::LockSet;
use super::locks::{Locker, POLL_INTERVAL};
use crate::cluster::term::wire::{Access, Gate};
use crate::cluster::term::{ClusterLock, NodeRequest, Resource, term_ended};
use crate::concurrency::reader_gates::Ticket;
use crate::concurrency::table_locks::{TableLockRequest, access_lock_id, ddl_lock_id, share_update_lock_id};
use crate::shared::context::NodeContext;
use atoll_model::{DdlLock, Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::{SharedLock, TableLock};
use atoll_ports::task::delay_point;
use atoll_ports::work::join_all;
use atoll_protocol::locks::Mode;
use futures::future::BoxFuture;

/// Removes a waiter from the queue on drop.
struct QueueGuard<'a>(&'a LockSet, (Access, Ticket));

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        let mut accesses = self.0.accesses.lock();
        if let Some(position) = accesses.awaited.iter().position(|own| *own == self.1) {
            accesses.awaited.swap_remove(position);
        }
    }
}

/// Lets the next locker of a relation proceed on drop, unless the readers were excluded.
struct AttemptGuard<'a>(&'a LockSet, RelationId);

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        let has_succeeded = self.0.accesses.lock().gates.contains_key(&Access::Read(self.1));
        if !has_succeeded {
            self.0.unlock(access_lock_id(self.1));
        }
    }
}

/// Responds to [`NodeRequest::CloseReaderGate`].
pub(crate) fn close_gate(node: &NodeContext, gate: Gate) -> Result<bool> {
    let term = node.role.term.as_ref().filter(|term| term.includes(gate.node)).ok_or_else(term_ended)?;
    Ok(!predecessors(node, gate.access, node.reader_gates.follow(term, gate)).is_empty())
}

pub(super) fn predecessors(node: &NodeContext, access: Access, ticket: Ticket) -> Vec<u64> {
    node.active.all().iter().filter(|txn| txn.precedes(access, ticket)).map(|txn| txn.number()).collect()
}

/// Names a wait in the wait-for graph: that of a gate's owner for its predecessors, or that of others for the gate.
fn wait_resource(gate: Gate, is_owner: bool) -> Resource {
    Resource::Table(ddl_lock_id(&DdlLock::Name(gate.node.number, format!("\0{} {is_owner}", gate.attempt))))
}

impl Locker<'_> {
    fn owns(&self, gate: Gate) -> bool {
        gate.transaction == self.id && gate.node == self.node.coordinator.me()
    }

    /// Returns true if the owner of a brief gate waits for this transaction, because of another gate of that attempt.
    fn delays_owner_of(&self, gate: Gate) -> bool {
        let is_locked = |other: &Gate| {
            (other.node, other.attempt) == (gate.node, gate.attempt)
                && self.lock_set.mode(other.access.relation()).is_some()
        };
        gate.is_brief() && self.node.reader_gates.with_tickets().keys().any(is_locked)
    }

    /// Returns the waits at gates that this transaction causes, as locks for the wait-for graph.
    pub(super) fn gate_locks(&self) -> Vec<ClusterLock> {
        let mut locks = vec![];
        for (gate, ticket) in self.node.reader_gates.with_tickets() {
            if !gate.is_brief() && (self.owns(gate) || self.lock_set.accesses.lock().precedes(gate.access, ticket)) {
                locks.push((wait_resource(gate, !self.owns(gate)), Mode::Exclusive));
            }
        }
        locks
    }

    /// Waits for the gates of other transactions, and records an access.
    pub(super) async fn pass_gates(&self, access: Access) -> Result<()> {
        if !self.node.reader_gates.is_complete() {
            let completed = async {
                self.node.reader_gates.wait_until_complete().await;
                Ok(())
            };
            self.wait_for_access(access, false, Box::pin(completed)).await?;
        }
        let (mut gates, _queued) = {
            let mut accesses = self.lock_set.accesses.lock();
            let gates = self.node.reader_gates.of(access);
            let place = (access, gates.iter().map(|(_, ticket)| *ticket).max().unwrap_or(0));
            accesses.awaited.push(place);
            (gates, QueueGuard(self.lock_set, place))
        };
        gates.retain(|(gate, _)| !self.owns(*gate) && !self.delays_owner_of(*gate));
        let opened = async {
            for (gate, _) in gates {
                let local = (gate.node == self.node.coordinator.me() && !gate.is_brief()).then_some(gate.transaction);
                self.node.table_locks.set_blockers(self.id, local.into_iter().collect());
                self.wait_registered(wait_resource(gate, false), Mode::Shared, self.node.reader_gates.wait(gate)).await;
            }
            Ok(())
        };
        self.wait_for_access(access, false, Box::pin(opened)).await?;
        self.lock_set.accesses.lock().held.insert(access);
        Ok(())
    }

    /// Acquires a lock that shares the table lock.
    pub(super) async fn lock_shared(&self, table: RelationId, lock: SharedLock, no_wait: bool) -> Result<()> {
        if self.lock_set.is_postponed(table) {
            return self.acquire_table_lock(table, TableLock::Exclusive).await;
        }
        let uses_gates = self.node.role.minority.is_none()
            && !self.branches.catalog.is_private(table)
            && self.lock_set.mode(table) != Some(TableLock::Exclusive);
        match lock {
            SharedLock::RowShare => self.acquire(table, TableLock::Write).await,
            _ if !uses_gates => self.queue_for_exclusive_lock(table).await,
            SharedLock::ShareUpdateExclusive => {
                self.acquire_table_lock(table, TableLock::Write).await?;
                self.acquire(share_update_lock_id(table), TableLock::Exclusive).await
            }
            SharedLock::Share => {
                self.exclude(Access::Write(table), no_wait).await?;
                self.acquire(table, TableLock::Write).await
            }
        }
    }

    /// Stops the new readers of a relation on all nodes, and waits for the others.
    pub(super) async fn exclude_readers(&self, relation: RelationId, no_wait: bool) -> Result<()> {
        let _attempt = AttemptGuard(self.lock_set, relation);
        self.acquire(access_lock_id(relation), TableLock::Exclusive).await?;
        self.exclude(Access::Read(relation), no_wait).await?;
        self.lock_set.accesses.lock().held.insert(Access::Read(relation));
        Ok(())
    }

    /// Closes a gate on all nodes, and waits for the transactions that precede it.
    pub(super) async fn exclude(&self, access: Access, no_wait: bool) -> Result<()> {
        if self.lock_set.accesses.lock().gates.contains_key(&access) {
            return Ok(());
        }
        let attempt = self.node.active.boundary();
        let gate = Gate { access, node: self.node.coordinator.me(), transaction: self.id, attempt };
        let (ticket, guard) = self.node.reader_gates.close(gate);
        delay_point("table lock: after closing the local gate").await;
        let drained = async {
            while self.has_predecessors(gate, ticket).await? {
                if no_wait {
                    return Err(Error::new(ErrorKind::LockTimeout, "could not obtain lock on relation"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let drained = self.wait_registered(wait_resource(gate, true), Mode::Exclusive, drained);
        self.wait_for_access(access, true, Box::pin(drained)).await?;
        self.lock_set.accesses.lock().gates.extend(guard.map(|guard| (access, guard)));
        Ok(())
    }

    /// Closes a gate on the other nodes, and returns true if any transaction may precede it.
    async fn has_predecessors(&self, gate: Gate, ticket: Ticket) -> Result<bool> {
        let mut local = predecessors(self.node, gate.access, ticket);
        local.retain(|other| *other != self.id);
        let mut has_open = !local.is_empty();
        self.node.table_locks.set_blockers(self.id, local);
        if let Some(term) = &self.node.role.term {
            let request = NodeRequest::CloseReaderGate(gate);
            let mut calls = vec![];
            let members = term.other_members();
            for member in &members {
                calls.push(term.call::<bool>(member.node, &request));
            }
            let responses = join_all(calls).await;
            has_open |= responses.into_iter().any(|response| response.unwrap_or(true));
            // A node that has joined meanwhile may have copied a peer's gates before this one arrived there.
            has_open |= term.other_members().iter().any(|member| !members.contains(member));
            term.confirm_lease().await?;
        }
        if has_open {
            return Ok(true);
        }
        Ok(self.prepared().await?.iter().any(|record| match gate.access {
            Access::Read(relation) => record.read.contains(&relation),
            Access::Write(relation) => record.written.contains(&relation),
        }))
    }

    /// Awaits `granted` with the lock timeout and deadlock detection.
    pub(super) async fn wait_for_access<T>(
        &self,
        access: Access,
        is_owner: bool,
        granted: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
        let request =
            TableLockRequest { owner: self.id, timeout: self.lock_set.timeout.get(), is_deadlocked: &is_deadlocked };
        let wait =
            async { self.node.table_locks.wait_for_access(access.relation(), is_owner, granted, &request).await? };
        self.node.deadlocks().with_deadlock_detection(self.id, wait).await
    }
}

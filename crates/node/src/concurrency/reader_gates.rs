//! The gates with which `LOCK` stops a table's new readers on this node. In SHARE mode, it stops writers in the same
//! way. So does DDL, briefly, before it requests a table lock.
//!
//! A reader only records the table in its own transaction, and checks one flag. The locker does the rest: it closes a
//! gate on every node, and polls for the earlier readers (`transaction/read_locks.rs`).
//!
//! Invariants:
//! - A gate stays closed until its holder has released the lock or left the term. Each node asks the holder's node, so
//!   a lost or late message cannot leave a gate closed. Test: `table_locks_exclude_readers_and_writers_on_other_nodes`.
//! - A reader waits only for the gates that were closed when it arrived, so lockers cannot starve it.
//! - A node that joins a term admits no reader or writer until it has the gates of all granted locks.

use super::table_locks::is_ddl_lock;
use crate::cluster::term::wire::{Access, Gate};
use crate::cluster::term::{NodeRequest, Resource, Term};
use atoll_ports::task;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// Time after which a node responds that a gate is still closed. It is below the timeout of a request.
const LONG_POLL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The longest wait for the catalog of a failed node. Other DDL may hold the catalog lock for longer.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);

/// Numbers a node's gates in the order in which they were closed, from 1.
pub(crate) type Ticket = u64;

/// Marks the attempt of a brief gate. A node of release 0.5 treats such a gate like any other.
const BRIEF_ATTEMPT: u64 = 1 << 63;

impl Gate {
    pub(crate) fn brief(access: Access, node: Incarnation, transaction: u64, attempt: u64) -> Gate {
        Gate { access, node, transaction, attempt: attempt | BRIEF_ATTEMPT }
    }

    /// Returns true if the gate opens soon, even if its owner remains blocked. A wait at it is no part of a deadlock.
    pub(crate) fn is_brief(self) -> bool {
        self.attempt & BRIEF_ATTEMPT != 0
    }
}

/// The closed gates: one for each ACCESS EXCLUSIVE or SHARE lock in the cluster, and those of changing publications.
#[derive(Default)]
pub(crate) struct ReaderGates {
    closed: Mutex<BTreeMap<Gate, Ticket>>,
    has_closed: AtomicBool,
    is_joining: AtomicBool,
    last_ticket: AtomicU64,
    opened: Notify,
}

/// Opens a gate on drop.
pub(crate) struct GateGuard(Arc<ReaderGates>, Gate);

impl ReaderGates {
    /// Closes a gate. Returns no guard if it is already closed.
    pub(crate) fn close(self: &Arc<Self>, gate: Gate) -> (Ticket, Option<GateGuard>) {
        let mut closed = self.closed.lock();
        if let Some(ticket) = closed.get(&gate) {
            return (*ticket, None);
        }
        let ticket = self.last_ticket.fetch_add(1, Ordering::Relaxed) + 1;
        closed.insert(gate, ticket);
        self.has_closed.store(true, Ordering::SeqCst);
        (ticket, Some(GateGuard(self.clone(), gate)))
    }

    /// Closes the gate of another node's transaction, until it opens on that node.
    pub(crate) fn follow(self: &Arc<Self>, term: &Arc<Term>, gate: Gate) -> Ticket {
        let (ticket, guard) = self.close(gate);
        if let Some(guard) = guard {
            task::spawn(hold_until_opened(term.clone(), guard));
        }
        ticket
    }

    /// Starts to close the gates of the locks that were taken before this node joined the term.
    pub(crate) fn follow_all(self: &Arc<Self>, term: &Arc<Term>) {
        self.is_joining.store(true, Ordering::SeqCst);
        task::spawn(self.clone().fetch_all(term.clone()));
    }

    /// Asks the other members until one has sent a complete list, or each has sent its own gates or left.
    async fn fetch_all(self: Arc<Self>, term: Arc<Term>) {
        let mut calls = FuturesUnordered::new();
        for member in term.other_members() {
            calls.push(fetch_list(term.clone(), member));
        }
        while let Some((is_complete, gates)) = calls.next().await {
            for gate in gates.into_iter().filter(|gate| gate.node != term.me()) {
                self.follow(&term, gate);
            }
            if is_complete {
                break;
            }
        }
        self.is_joining.store(false, Ordering::SeqCst);
        self.opened.notify_waiters();
    }

    /// Returns true if no gate of a granted lock is missing. Call it before reading the gates.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_joining.load(Ordering::SeqCst)
    }

    pub(crate) async fn wait_until_complete(&self) {
        loop {
            let opened = self.opened.notified();
            if self.is_complete() {
                return;
            }
            opened.await;
        }
    }

    /// Responds to [`NodeRequest::ReaderGates`].
    pub(crate) fn all(&self) -> (bool, Vec<Gate>) {
        (self.is_complete(), self.closed.lock().keys().copied().collect())
    }

    pub(crate) fn with_tickets(&self) -> BTreeMap<Gate, Ticket> {
        self.closed.lock().clone()
    }

    /// Returns the closed gates of an access.
    pub(crate) fn of(&self, access: Access) -> Vec<(Gate, Ticket)> {
        if !self.has_closed.load(Ordering::SeqCst) {
            return vec![];
        }
        let closed = self.closed.lock();
        closed.iter().filter(|(gate, _)| gate.access == access).map(|(gate, ticket)| (*gate, *ticket)).collect()
    }

    /// Waits until a gate has opened.
    pub(crate) async fn wait(&self, gate: Gate) {
        loop {
            let opened = self.opened.notified();
            if !self.closed.lock().contains_key(&gate) {
                return;
            }
            opened.await;
        }
    }

    /// Responds to [`NodeRequest::AwaitReaderGate`].
    pub(crate) async fn poll(&self, gate: Gate) -> bool {
        timeout(LONG_POLL, self.wait(gate)).await.is_ok()
    }
}

/// Repeats [`NodeRequest::ReaderGates`] until a member responds or leaves the term.
async fn fetch_list(term: Arc<Term>, member: Incarnation) -> (bool, Vec<Gate>) {
    while term.includes(member) && !term.has_ended() {
        match term.call(member.node, &NodeRequest::ReaderGates).await {
            Ok(list) => return list,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    (false, vec![])
}

async fn hold_until_opened(term: Arc<Term>, guard: GateGuard) {
    let holder = guard.1.node;
    let request = NodeRequest::AwaitReaderGate(guard.1);
    while term.includes(holder) && !term.has_ended() {
        match term.call::<bool>(holder.node, &request).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
    if is_ddl_lock(guard.1.access.relation()) {
        // The holder may have stored a publication. Its catalog lock is released once all nodes have that catalog.
        let _ = term.lock(Resource::Catalog, Mode::Shared, CATALOG_TIMEOUT).await;
    }
}

impl Drop for GateGuard {
    fn drop(&mut self) {
        let mut closed = self.0.closed.lock();
        closed.remove(&self.1);
        self.0.has_closed.store(!closed.is_empty(), Ordering::SeqCst);
        self.0.opened.notify_waiters();
    }
}

//! Assigns [public IDs](crate::shared::transaction_status), and records the outcomes of their transactions.
//!
//! Invariant: an ID adds no participant to a commit. On a standalone server, nothing commits before the ID's marker.

use super::Txn;
use super::branches::BranchList;
use crate::concurrency::table_locks::id_block_lock_id;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::transaction_status::{FIRST_ID, Status, write_marker};
use atoll_model::{Error, Outcome, Result};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::task;
use atoll_ports::ticks::{self, TICK};
use std::sync::{Arc, Weak};

/// Returns a new public ID. It waits only if the node has none in reserve.
pub(super) async fn assign(txn: &Txn) -> Result<u64> {
    let node = &txn.node;
    // A full disk would reject the block or the marker. The check has a margin, so it fails before commits do.
    let lacks_space = node.home.term.is_none() && node.home.site.check_free_space(0).is_err();
    if lacks_space || node.role.minority.is_some() {
        return Ok(txn.id % FIRST_ID);
    }
    node.statuses.job.call_once(|| {
        let weak = Arc::downgrade(node);
        supervisor::spawn("transaction outcomes", move |job| maintain(weak.clone(), job));
    });
    loop {
        if let Some(id) = node.statuses.assign() {
            return Ok(id);
        }
        // Constant folding drops a call that waits. The task keeps its locks until its commits have ended.
        let context = Arc::clone(node);
        let task = task::spawn(async move { store_and_reserve(&context).await });
        task.await.map_err(|error| Error::internal(format!("could not reserve transaction IDs: {error}")))??;
    }
}

async fn store_and_reserve(node: &Arc<NodeContext>) -> Result<()> {
    node.statuses.flush(&node.home).await?;
    if !node.statuses.needs_block() {
        return Ok(());
    }
    let holder = Txn::begin(node, BranchOptions::default());
    holder.locker().acquire(id_block_lock_id(), TableLock::Exclusive).await?;
    if node.statuses.needs_block() {
        node.statuses.reserve(&node.home).await?;
    }
    Ok(())
}

async fn maintain(node: Weak<NodeContext>, job: JobHandle) {
    let mut delay = TICK;
    loop {
        ticks::pause(delay).await;
        let Some(node) = node.upgrade() else { return };
        delay = job.record_round(store_and_reserve(&node).await, TICK);
    }
}

/// Keeps a transaction's ID in progress during its commit. The outcome is unknown if the guard is dropped without one.
pub(super) struct OutcomeGuard<'a> {
    txn: &'a Txn,
    /// True if a crash could lose the commit but keep its stored outcome.
    may_be_lost: bool,
}

impl<'a> OutcomeGuard<'a> {
    pub(super) fn new(txn: &'a Txn) -> Self {
        change_status(txn, Status::Open, Status::Committing);
        OutcomeGuard { txn, may_be_lost: false }
    }

    /// Writes the marker of a standalone server. Call it before the branches commit.
    pub(super) async fn before_commit(&mut self, branches: &BranchList) -> Result<()> {
        let Some(&id) = self.txn.public_id.get().filter(|id| **id >= FIRST_ID) else { return Ok(()) };
        let home = &self.txn.node.home;
        if home.term.is_none() {
            let participant = home.site.participant();
            if let Some((_, branch)) = branches.iter().find(|(p, branch)| *p == participant && branch.has_writes()) {
                return write_marker(&**branch, id, Status::Committed);
            }
            let branch = home.site.begin(BranchOptions::default()).await?;
            persist::require_durable(&*branch)?;
            write_marker(&*branch, id, Status::Unknown)?;
            branch.commit().await?;
        }
        self.may_be_lost = !self.txn.options.synchronous_commit && branches.iter().any(|(_, b)| b.has_writes());
        Ok(())
    }

    /// Records an abort if `result` is an error that rules out a commit.
    pub(super) fn check<T>(&self, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(|error| error.outcome() == Outcome::Determinate) {
            change_status(self.txn, Status::Committing, Status::Aborted);
        }
        result
    }

    pub(super) fn record_commit(self) {
        if !self.may_be_lost {
            change_status(self.txn, Status::Committing, Status::Committed);
        }
    }
}

impl Drop for OutcomeGuard<'_> {
    fn drop(&mut self) {
        change_status(self.txn, Status::Committing, Status::Unknown);
    }
}

pub(super) fn change_status(txn: &Txn, from: Status, to: Status) {
    if let Some(id) = txn.public_id.get() {
        txn.node.statuses.change(*id, from, to);
    }
}

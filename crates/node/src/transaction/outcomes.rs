//! Assigns [IDs](crate::shared::transaction_status), and records the outcomes of their transactions.
//!
//! Invariant: an ID adds no participant to a commit. On a standalone server, a transaction that has asked for its ID
//! commits nothing before the ID's marker. Test: `status_survives_crash_of_standalone_server`.

use super::Txn;
use super::branches::BranchList;
use super::capture::LoggedIds;
use crate::concurrency::table_locks::id_block_lock_id;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use crate::shared::recent_transactions::{Ending, PendingCommit};
use crate::shared::transaction_status::{FIRST_ID, Purpose, Status, write_marker};
use crate::sites::groups::decisions::commit_time;
use atoll_model::{CommitTime, Outcome, Result, Timestamp};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::BranchOptions;
use atoll_ports::supervisor::{self, JobHandle};
use atoll_ports::task;
use atoll_ports::ticks::{self, TICK};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// Returns a new ID for a client that has asked for it.
pub(super) async fn assign_requested(txn: &Txn) -> Result<u64> {
    if lacks_space(&txn.node) || txn.node.role.minority.is_some() {
        return Ok(txn.id % FIRST_ID);
    }
    assign(txn, Purpose::Requested).await
}

/// Gives the transaction an ID for its rows or for the change stream, unless it has one or the node can get none.
pub(super) async fn ensure_id(txn: &Txn) -> Result<()> {
    let node = &txn.node;
    let is_impossible = node.role.minority.is_some() || (!node.statuses.has_id_after(0) && lacks_space(node));
    // A guest has the row version of its caller.
    if is_impossible || txn.branch_set.guest().is_some() {
        return Ok(());
    }
    txn.public_id.get_or_try_init(|| assign(txn, Purpose::Implicit)).await.map(drop)
}

/// Returns true if a full disk would reject a block or a marker. The check has a margin, so it fails before commits do.
fn lacks_space(node: &NodeContext) -> bool {
    node.home.term.is_none() && node.home.site.check_free_space(0).is_err()
}

/// Waits only if the node has no ID in reserve.
async fn assign(txn: &Txn, purpose: Purpose) -> Result<u64> {
    let node = &txn.node;
    loop {
        if let Some(id) = node.recent.open(|| node.statuses.assign(purpose)) {
            txn.row_version.set(id as u32);
            return Ok(id);
        }
        reserve_after(node, 0).await?;
    }
}

/// Ensures that the node has an unused ID above `after`.
pub(super) async fn reserve_after(node: &Arc<NodeContext>, after: u64) -> Result<()> {
    while !node.statuses.has_id_after(after) {
        start_job(node);
        // Constant folding drops a call that waits. The task keeps its locks until its commits have ended.
        let context = Arc::clone(node);
        let task = task::spawn(async move { store_and_reserve(&context, after).await });
        task.result().await?;
    }
    Ok(())
}

/// Returns a transaction that holds the cluster-wide lock for reserving IDs.
pub(super) async fn lock_blocks(node: &Arc<NodeContext>) -> Result<Arc<Txn>> {
    let holder = Txn::begin(node, BranchOptions::default());
    holder.locker().acquire(id_block_lock_id(), TableLock::Exclusive).await?;
    Ok(holder)
}

async fn store_and_reserve(node: &Arc<NodeContext>, after: u64) -> Result<()> {
    node.statuses.flush(&node.home).await?;
    if !node.statuses.needs_block(after) {
        return Ok(());
    }
    let _holder = lock_blocks(node).await?;
    if node.statuses.needs_block(after) {
        node.statuses.reserve(&node.home, after).await?;
    }
    Ok(())
}

fn start_job(node: &Arc<NodeContext>) {
    node.statuses.job.call_once(|| {
        let weak = Arc::downgrade(node);
        supervisor::spawn("transaction outcomes", move |job| maintain(weak.clone(), job));
    });
}

async fn maintain(node: Weak<NodeContext>, job: JobHandle) {
    let mut delay = TICK;
    loop {
        ticks::pause(delay).await;
        let Some(node) = node.upgrade() else { return };
        let stored = store_and_reserve(&node, 0).await;
        delay = job.record_round(settle_unknown(&node).await.and(stored), TICK);
    }
}

/// Returns a timestamp that includes all acknowledged commits, and that no later snapshot precedes.
async fn present(node: &NodeContext) -> Result<CommitTime> {
    if let Some(term) = &node.role.term {
        return term.now().await;
    }
    let branch = node.home.branch().await?;
    branch.take_snapshot().await?;
    Ok(CommitTime::at(branch.snapshot().0))
}

/// Lets snapshots be described again after commits with unknown outcomes. Their reads wait for a commit that is in
/// doubt, but the change stream could still receive one that a site has yet to see.
async fn settle_unknown(node: &NodeContext) -> Result<()> {
    if let Some(count) = node.recent.unsettled()
        && node.commits.drain().await.is_empty()
    {
        node.recent.settle(count, present(node).await?);
    }
    Ok(())
}

/// Returns the ID of a transaction, unless it has none or only a local one.
pub(super) fn reserved_id(txn: &Txn) -> Option<u64> {
    txn.public_id.get().copied().filter(|id| *id >= FIRST_ID)
}

pub(super) fn logged_ids(txn: &Txn) -> LoggedIds {
    let xid = txn.public_id.get().map_or_else(|| txn.row_version.get(), |id| *id as u32);
    LoggedIds { xid, public: reserved_id(txn) }
}

/// Makes the descriptions of snapshots wait for a transaction's commit, if it has an ID.
pub(super) fn begin_commit(txn: &Txn) -> Option<PendingCommit<'_>> {
    reserved_id(txn).map(|id| txn.node.recent.begin_commit(id))
}

/// Like [`begin_commit`], for a prepared transaction, which any node can commit.
pub(super) fn begin_prepared_commit(node: &Arc<NodeContext>, id: u64) -> Option<PendingCommit<'_>> {
    node.recent.open(|| (id >= FIRST_ID).then_some(id))?;
    start_job(node);
    Some(node.recent.begin_commit(id))
}

/// Returns the ending of a commit that has returned this result.
pub(super) fn ending_of(node: &NodeContext, result: &Result<Timestamp>, has_writes: bool) -> Ending {
    match result {
        Ok(timestamp) if has_writes && node.role.term.is_some() => Ending::At(commit_time(*timestamp)),
        Ok(timestamp) if has_writes => Ending::At(CommitTime::at(timestamp.0)),
        Err(error) if has_writes && error.outcome() != Outcome::Determinate => Ending::Unknown,
        _ => Ending::NoEffect,
    }
}

/// Ends a step that has just succeeded without reporting its timestamp.
pub(super) async fn end_by_now(node: &NodeContext, pending: PendingCommit<'_>) {
    pending.end(present(node).await.map_or(Ending::Unknown, Ending::By));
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
        let Some(id) = reserved_id(self.txn) else { return Ok(()) };
        let home = &self.txn.node.home;
        if home.term.is_none() && purpose(self.txn) == Purpose::Requested {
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
        txn.node.statuses.change(*id, purpose(txn), from, to);
    }
}

/// Records the rollback of a transaction that has not begun to commit.
pub(super) fn record_rollback(txn: &Txn) {
    if let Some(id) = reserved_id(txn) {
        change_status(txn, Status::Open, Status::Aborted);
        txn.node.recent.end(id, Ending::NoEffect);
    }
}

fn purpose(txn: &Txn) -> Purpose {
    if txn.wants_public_id.load(Ordering::Relaxed) { Purpose::Requested } else { Purpose::Implicit }
}

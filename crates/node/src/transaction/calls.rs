//! Both sides of a [shipped call](atoll_ports::calls): the caller, and the guest transaction on the group's host.
//!
//! Invariants:
//! - A guest uses only the caller's branch and table locks, and never ends that branch. If it needs more, or has checks
//!   or events left for the commit, the call is undone and declined. Checked in `effects`.
//!   Test: `shipped_statements_behave_as_at_the_leader`.
//! - All rows that a transaction writes get one `xmin`. Test: `xmin_changes_only_with_its_row_on_three_nodes`.
//! - Only the caller is an open transaction, for deadlock detection, the views and the purge. Checked in `effects`.

use super::guest::Guest;
use super::{Txn, call_commit, lock_set, outcomes};
use crate::cluster::term::wire::Access;
use crate::shared::context::NodeContext;
use atoll_model::{Error, RelationId, Result, SiteId, costly_invariant};
use atoll_ports::calls::{CallCommit, CallEffects, CallOutcome, CallScope, CallStatement, ShippedCall};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, DeferredConstraints as _, Publishing as _, ReadPlacement as _, Release,
    SnapshotControl as _, TableLock, TransactionActivity as _, TransactionSettings as _,
};
use atoll_ports::mailbox::ChannelCommand;
use atoll_ports::session::Database;
use atoll_ports::site::{Branch, ReadConsistency};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest wait for the table locks of a call, which it may not even need.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(200);

/// Implements [`StatementShipping::ship_call`](atoll_ports::cluster::StatementShipping::ship_call).
pub(super) async fn ship(
    txn: &Txn,
    site: SiteId,
    relations: &[RelationId],
    reads: &[RelationId],
    statement: CallStatement,
    commit: Option<CallCommit>,
) -> Result<Option<CallOutcome>> {
    let mut new_reads: Vec<RelationId> = reads.to_vec();
    new_reads.retain(|id| !txn.lock_set.accesses.lock().held.contains(&Access::Read(*id)));
    let can_read = new_reads.iter().all(|id| lock_set::try_lock(&txn.node, &txn.lock_set, Access::Read(*id)));
    let outcome = if can_read { lock_and_send(txn, site, relations, statement, commit).await? } else { None };
    if let Some(CallOutcome::Answered(_, effects)) = &outcome {
        new_reads.retain(|id| effects.read.as_ref().is_some_and(|read| !read.contains(id)));
    }
    for id in new_reads {
        txn.lock_set.accesses.lock().held.remove(&Access::Read(id));
    }
    Ok(outcome)
}

/// Sends a call while the transaction has locked `relations` for writing.
async fn lock_and_send(
    txn: &Txn,
    site: SiteId,
    relations: &[RelationId],
    statement: CallStatement,
    commit: Option<CallCommit>,
) -> Result<Option<CallOutcome>> {
    // A guest of release 0.5.0 has its own row version, so it may store one only if the call is the whole transaction.
    let shares_version = commit.is_some() || txn.node.role.all_nodes_run(Release::V0_6);
    let may_write = |id: &RelationId| {
        shares_version || txn.catalog().tables().get(id).is_none_or(|table| table.row_version_position().is_none())
    };
    if !relations.iter().all(may_write) {
        return Ok(None);
    }
    let new_locks: Vec<RelationId> = relations.iter().copied().filter(|id| txn.lock_set.mode(*id).is_none()).collect();
    let locker = txn.locker();
    let lock_all = async {
        for relation in relations {
            locker.acquire_table_lock(*relation, TableLock::Write).await?;
        }
        Ok::<(), Error>(())
    };
    let is_locked = tokio::time::timeout(MAX_LOCK_WAIT, lock_all).await.is_ok_and(|locked| locked.is_ok());
    let is_ready = is_locked && txn.catalog_view().sees_newest_catalog();
    let mut locked = if relations.is_empty() { Vec::new() } else { txn.lock_set.locked_tables() };
    locked.retain(may_write);
    let gates = if is_ready { locker.try_pass_call_gates(&locked) } else { None };
    let outcome = if gates.is_some() { send(txn, site, locked, statement, commit).await? } else { None };
    let mut used: &[RelationId] = &[];
    if let Some(CallOutcome::Answered(_, effects)) = &outcome {
        used = &effects.locked;
        for notification in &effects.notifications {
            txn.queue_channel_command(ChannelCommand::Notify(notification.clone()))?;
        }
        txn.counters.add_all(effects.counts.iter().copied());
        effects.accesses.iter().for_each(|(fragment, writes)| txn.usage().record_access(*fragment, site, *writes));
        txn.capture().record_shipped(site, &effects.logged).await?;
    }
    locker.leave_call_gates(gates.as_deref().unwrap_or_default(), used);
    new_locks.into_iter().filter(|id| !used.contains(id)).for_each(|id| txn.lock_set.unlock(id));
    Ok(outcome)
}

/// Returns true if one branch is all that a statement at its group needs to know of the transaction. The transaction
/// may have other branches, because a guest that needs one of them declines.
pub(super) fn can_lend(txn: &Txn) -> bool {
    let has_ddl = txn.catalog_state.lock().ddl.is_some();
    let has_modes = txn.deferred_state.if_used(|state| state.has_modes()) == Some(true);
    !has_ddl
        && !has_modes
        && txn.snapshot_state.catalog.get().is_none()
        && txn.snapshot_state.current().is_none_or(|snapshot| !snapshot.is_adopted())
        && txn.options.read_consistency == ReadConsistency::Cluster
        && !txn.snapshot_state.has_recent()
}

async fn send(
    txn: &Txn,
    site: SiteId,
    locked: Vec<RelationId>,
    statement: CallStatement,
    commit: Option<CallCommit>,
) -> Result<Option<CallOutcome>> {
    let participant = txn.node.sites.participant(site)?;
    let catalog = txn.catalog().version();
    if !locked.is_empty() {
        // The statement's own node reports the error.
        if txn.node.catalog.current.load().is_standby() {
            return Ok(None);
        }
        txn.capture_state.lock().needs_primary = true;
    }
    let log = txn.capture().log_for(&locked);
    if log.is_some() && !txn.capture().try_pass_for_guest(&locked) {
        return Ok(None);
    }
    // A logged commit needs a stamp.
    let commit = commit.filter(|_| log.is_none() && call_commit::is_possible(txn, participant));
    let row_version = lend_version(txn, &locked).await?;
    let scope = CallScope { site, transaction: txn.id, options: txn.options(), catalog, locked, log, row_version };
    let call = ShippedCall { statement, scope };
    txn.parent_cache.lock().clear();
    txn.set_reads_announced(true);
    txn.snapshots().announce(site);
    let branch = txn.snapshots().branch_for_read(site).await?;
    if let Some(terms) = commit {
        return call_commit::send(txn, &branch, &call, terms).await;
    }
    let outcome = txn.node.deadlocks().with_deadlock_detection(txn.id, branch.run_call(&call)).await;
    let outcome = txn.branches().detect_site_failure(site, outcome)?;
    txn.node.role.confirm_term().await.map(|()| Some(outcome))
}

/// Returns the transaction's row version if a guest that writes to these tables needs it.
async fn lend_version(txn: &Txn, tables: &[RelationId]) -> Result<Option<u32>> {
    let catalog = txn.catalog();
    if !tables.iter().filter_map(|id| catalog.tables().get(id)).any(|table| table.row_version_position().is_some()) {
        return Ok(None);
    }
    Box::pin(outcomes::ensure_id(txn)).await?;
    Ok(Some(txn.row_version.get()))
}

/// Runs a call on the host. If the future is dropped, the caller rolls its statement back. A call that
/// `is_alone` in its branch is undone with the whole branch, because a savepoint would keep its writes in memory.
pub(crate) async fn host_call(
    node: &Arc<NodeContext>,
    branch: &Arc<dyn Branch>,
    call: &ShippedCall,
    is_alone: bool,
    database: &dyn Database,
) -> CallOutcome {
    let Some(txn) = begin_guest(node, branch, &call.scope).await else { return CallOutcome::default() };
    txn.counters.set_database(call.statement.settings.database);
    let savepoint = (!is_alone && call.scope.may_write()).then(|| branch.savepoint());
    let (answer, draws) = database.run_call(txn.clone(), call.scope.site, &call.statement).await;
    // The caller's own attempt finds out whether it can retry after the failure of a site.
    let is_served = || txn.failed_replica_site().is_none() && node.sites.hosts.local(call.scope.site).is_some();
    // Unlike a guest, the caller can still read a fragment that has moved since its snapshot.
    let is_current = || node.catalog.latest().version() == call.scope.catalog;
    let answer = answer.filter(|answer| answer.result.is_ok() || (is_served() && is_current()));
    if answer.as_ref().is_some_and(|answer| answer.result.is_err()) {
        txn.truncate_channel_commands(0);
    }
    let outcome = match answer.zip(effects(&txn)) {
        Some((answer, effects)) => CallOutcome::Answered(Box::new(answer), effects),
        None => CallOutcome::Declined(draws),
    };
    txn.rollback();
    let is_declined = matches!(outcome, CallOutcome::Declined(_));
    if let Some(savepoint) = savepoint {
        if is_declined {
            branch.rollback_to(savepoint);
        }
        branch.release(savepoint);
    } else if is_declined && is_alone {
        branch.rollback();
    }
    outcome
}

async fn begin_guest(node: &Arc<NodeContext>, branch: &Arc<dyn Branch>, scope: &CallScope) -> Option<Arc<Txn>> {
    let participant = node.sites.participant(scope.site).ok()?;
    let txn = Txn::begin(node, scope.options);
    node.active.end(txn.id);
    let guest = Guest { scope: scope.clone(), used_locks: Mutex::default(), is_declined: AtomicBool::new(false) };
    txn.branch_set.borrow_branch(guest, participant, branch.clone());
    txn.capture_state.lock().set_log(scope.log);
    if let Some(version) = scope.row_version {
        txn.row_version.set(version);
    }
    txn.begin_statement().await.ok()?;
    (txn.catalog().version() == scope.catalog).then_some(txn)
}

/// Returns `None` unless the caller can take over all that the guest has done.
fn effects(txn: &Txn) -> Option<CallEffects> {
    let guest = txn.branch_set.guest()?;
    // A declined call counts nothing, because the caller repeats it.
    let counts = txn.counters.take();
    let has_checks = txn.deferred_state.lock().has_checks();
    let has_events = txn.has_events() || txn.take_broker_rows().is_some();
    if guest.is_declined.load(Ordering::Relaxed) || has_checks || has_events || txn.has_deferred_triggers() {
        return None;
    }
    costly_invariant!(txn.branch_set.all().len() <= 1, "a guest uses only its caller's branch");
    costly_invariant!(txn.lock_set.locked_tables().is_empty(), "a guest uses only its caller's table locks");
    costly_invariant!(txn.node.active.get(txn.id).is_none(), "a guest is not an open transaction");
    let accesses = txn.take_replica_accesses().into_iter().filter(|access| access.site == guest.scope.site);
    Some(CallEffects {
        locked: guest.used_locks.lock().iter().copied().collect(),
        accesses: accesses.map(|access| (access.fragment, access.writes)).collect(),
        logged: txn.capture_state.lock().unwritten_entries()?,
        counts,
        notifications: txn.channel_commands.if_used(|commands| commands.notifications()).unwrap_or_default(),
        read: Some(txn.lock_set.accesses.lock().relations().into_iter().collect()),
    })
}

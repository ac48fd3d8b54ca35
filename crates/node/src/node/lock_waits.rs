//! Tells since when each blocked session has waited, and for which table.
//!
//! Sites report who blocks a transaction, but not at which row. The table of such a wait is therefore derived from the
//! table that the waiter is using, and from the tables that its blockers have locked.

use crate::concurrency::long_calls::LongCall;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, RelationId, clock};
use atoll_ports::monitor::{LockInfo, LockTarget, LockWaitInfo, NodeReports, SessionInfo};
use std::collections::BTreeMap;

/// The long calls of one node's transactions, by the number that their sessions show.
pub(super) type LongCallReport = BTreeMap<u64, LongCall>;

pub(super) fn local_report(node: &NodeContext) -> LongCallReport {
    let mut report = LongCallReport::new();
    for txn in node.active.all() {
        if let Some(duration) = node.active.long_calls.longest(txn.number()) {
            report.insert(txn.principal(), LongCall { duration, last_lock: txn.last_lock() });
        }
    }
    report
}

/// Sets [`SessionInfo::lock_wait`] of sessions whose blockers are known.
pub(super) fn describe(sessions: &mut [SessionInfo], reports: &NodeReports<LongCallReport>, catalog: &Catalog) {
    let waits: Vec<Option<LockWaitInfo>> =
        sessions.iter().map(|waiter| wait_of(waiter, sessions, reports, catalog)).collect();
    for (session, wait) in sessions.iter_mut().zip(waits) {
        session.lock_wait = wait;
    }
}

fn wait_of(
    waiter: &SessionInfo,
    sessions: &[SessionInfo],
    reports: &NodeReports<LongCallReport>,
    catalog: &Catalog,
) -> Option<LockWaitInfo> {
    let target = waiter.awaited_lock().map(|lock| lock.target);
    if target.is_none() && waiter.commit_wait_sites.is_empty() {
        return None;
    }
    let table = if let Some(LockTarget::Table(table)) = target { Some(table) } else { None };
    let report = reports.get(&waiter.node).and_then(|report| report.as_ref().ok());
    let Some(report) = report.filter(|_| !matches!(target, Some(LockTarget::Advisory(_)))) else {
        // Advisory locks are not awaited in calls, and a node of an earlier release reports none.
        return Some(LockWaitInfo { started_at: waiter.query_started_at?, table });
    };
    let call = *report.get(&waiter.transaction_id?)?;
    let started_at = clock::now().saturating_sub(i64::try_from(call.duration.as_micros()).unwrap_or(i64::MAX));
    let table = table.or_else(|| Some(table_of_rows(waiter, call.object()?, sessions, catalog)));
    Some(LockWaitInfo { started_at, table })
}

/// Returns the table for whose rows a session waits while it uses the table `used`. That can also be a table that its
/// foreign keys reference, or another table of a statement that runs on another node.
fn table_of_rows(waiter: &SessionInfo, used: RelationId, sessions: &[SessionInfo], catalog: &Catalog) -> RelationId {
    let blockers = sessions.iter().filter(|session| waiter.blocked_by.contains(&session.process_id));
    let held: Vec<RelationId> = blockers.flat_map(|blocker| locked_tables(&blocker.locks)).collect();
    let mut candidates = vec![used];
    if let Some(table) = catalog.tables().get(&used) {
        candidates.extend(table.foreign_keys.iter().map(|key| key.parent));
    }
    candidates.extend(locked_tables(&waiter.locks));
    candidates.into_iter().find(|table| held.contains(table)).unwrap_or(used)
}

fn locked_tables(locks: &[LockInfo]) -> impl Iterator<Item = RelationId> {
    locks.iter().filter_map(|lock| match lock.target {
        LockTarget::Table(table) if lock.is_granted => Some(table),
        _ => None,
    })
}

//! Sends a statement to the node that has its tables (see [`atoll_ports::calls`]), if that saves round trips. It does
//! for routines and triggers, and for a change that is its whole transaction, which that node can also commit. The
//! [`relay`] chooses among the other statements.
//!
//! Invariant: a statement is shipped only if the call carries all state of the session that could affect it unnoticed.

use super::block::TransactionBlock;
use super::bound::{Bound, Portal};
use super::{caching, relay};
use crate::commands::large_load;
use crate::settings::Forwarding;
use crate::shared::MAX_STATEMENT_BYTES;
use crate::shared::forecast::Forecast;
use crate::statement::SessionState;
use atoll_model::{Catalog, CompleteError, RelationId, Result, SiteId, Value};
use atoll_ports::calls::{CallAnswer, CallCommit, CallNotice, CallOutcome, CallOutput, CallStatement};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{Execution, Notice};
use atoll_ports::site::Isolation;
use atoll_query::row::{self, AuthorizedPlan, RowPlan};
use atoll_sql::syntax::tree::Statement;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum size of a call's text and parameters, and that of its result.
pub(super) const MAX_CALL_BYTES: usize = 4 << 20;

/// The maximum number of `currval` values that a call carries.
const MAX_SEQUENCES: usize = 1024;

const SEVERITIES: [&str; 5] = ["DEBUG", "LOG", "INFO", "NOTICE", "WARNING"];

/// The maximum length of a statement without routines. Binding a longer one twice costs more than its round trips.
const MAX_PLAIN_TEXT_BYTES: usize = 8 << 10;

/// The number of a transaction's changes that are shipped without a commit. Each needs a savepoint on the host, which
/// keeps its rows in memory.
const MAX_SHIPPED_CHANGES: u64 = 1000;

/// The longest statement that its host commits. A cancel request takes effect only after this time.
const MAX_TIME_TO_COMMIT: Duration = Duration::from_millis(250);

/// Where and how a statement is shipped.
pub(super) struct Destination {
    group: SiteId,
    forecast: Arc<Forecast>,
    commit: Option<CallCommit>,
    is_relayed: bool,
}

/// Returns true if a session has state that cannot move between nodes.
pub(super) fn has_local_state(state: &SessionState) -> bool {
    state.temporary.get().is_some()
        || state.random.is_seeded()
        || !state.cursors.lock().is_empty()
        || !state.nesting.trackers.is_empty()
        || state.sequences.lock().by_sequence.len() > MAX_SEQUENCES
}

/// Returns the destination of a statement that should run on another node now.
pub(super) fn choose(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    is_first: bool,
) -> Option<Destination> {
    let shared = block.shared();
    let bound = portal.bound;
    let needs_routine_forecast = match &bound.syntax.statement {
        Statement::Dml(_) => bound.plan.as_ref()?.locks_ahead(),
        Statement::Call(_) | Statement::Do { .. } => true,
        _ => return None,
    };
    let plain = bound.plan.as_ref().filter(|_| !needs_routine_forecast);
    let is_relayed = plain.is_some_and(|plan| relay::is_wanted(block, plan));
    let is_candidate = is_relayed || plain.is_none_or(|plan| plan.changes_remote_table(&*shared.cluster));
    if !is_candidate || !can_ship(block, txn, portal) {
        return None;
    }
    let may_commit = is_first && plain.is_none_or(|plan| plan.writes());
    let commit = if may_commit { commit_terms(block, txn, bound) } else { None };
    let forecast = match plain {
        Some(plan) if commit.is_some() => forecast_plain(block, txn, portal, plan)?,
        // Such an insert takes its values at the group's host, which is usually the coordinator that has the sequences.
        Some(plan) if is_relayed || plan.is_short_insert_with_sequence() => {
            forecast_plain(block, txn, portal, plan).filter(|own| admit_writes(block, &own.relations))?
        }
        Some(_) => return None,
        None => forecast_routines(block, txn, bound)?,
    };
    let group = forecast.group.or_else(|| {
        let now = block.transaction_start();
        let plan = plain?;
        plan.site_of_changed_row(&plan.parameters(portal.values, portal.types, now).ok()?, now, &block.state.interrupt)
    })?;
    let has_better_path = || {
        bound.dml_plan().is_some_and(|plan| {
            !matches!(caching::lookup(block, txn, portal, plan), Ok(None))
                || large_load::table_to_spread(plan, txn, &*shared.cluster).is_some()
        })
    };
    let is_possible = shared.cluster.sites().supports_query_pushdown(group) && txn.can_ship_call(group);
    let commit = commit.filter(|_| !forecast.relations.is_empty());
    let is_chosen = is_possible && !has_better_path() && forecast.begin_run();
    is_chosen.then_some(Destination { group, forecast, commit, is_relayed })
}

/// Returns true if a call can carry all that the statement depends on.
fn can_ship(block: &TransactionBlock, txn: &dyn Transaction, portal: Portal<'_>) -> bool {
    let bytes = portal.prepared.sql.len() + portal.values.iter().map(Value::size).sum::<usize>();
    // The host reads the literals of the text again.
    let is_portable = |plan: &Arc<RowPlan>| !plan.needs_own_node() && plan.earlier_literals().is_none();
    block.state.process_id >= 0
        && block.settings().small_plans()
        && block.settings().request_id().is_none()
        && !has_local_state(&block.state)
        && bytes <= MAX_CALL_BYTES
        && portal.bound.plan.as_ref().is_none_or(is_portable)
        && Arc::ptr_eq(&txn.catalog(), &block.shared().cluster.catalog())
}

/// Returns the terms on which the host may commit the first statement of a transaction, if it is also the last.
fn commit_terms(block: &TransactionBlock, txn: &dyn Transaction, bound: &Bound) -> Option<CallCommit> {
    let settings = block.settings();
    // With forwarding off, the statement is rejected after it has run.
    let is_final = block.expects_sync && !block.is_open() && settings.forwarding() != Forwarding::Off;
    let can_vote = txn.options().isolation != Isolation::Serializable && !needs_stamp(&txn.catalog(), bound);
    let timeout = settings.statement_timeout();
    let time_limit = if timeout.is_zero() { MAX_TIME_TO_COMMIT } else { MAX_TIME_TO_COMMIT.min(timeout / 2) };
    let is_short = bound.plan.as_ref().is_some_and(|plan| plan.is_point());
    (is_final && can_vote).then_some(CallCommit { time_limit, is_short })
}

/// Returns true if a statement is known to write changes that the change log captures.
fn needs_stamp(catalog: &Catalog, bound: &Bound) -> bool {
    let logging = catalog.logging();
    let is_streamed = |plan: &Arc<RowPlan>| plan.targets.iter().any(|table| logging.is_streamed(table));
    logging.archive().is_some() || (logging.id().is_some() && bound.plan.as_ref().is_some_and(is_streamed))
}

/// Returns true if a statement that its host does not commit may write `relations` there, and counts it if it writes.
fn admit_writes(block: &TransactionBlock, relations: &[RelationId]) -> bool {
    relations.is_empty() || block.shipped_changes.fetch_add(1, Ordering::Relaxed) < MAX_SHIPPED_CHANGES
}

/// Returns the forecast for a query or a change without routines.
fn forecast_plain(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    plan: &RowPlan,
) -> Option<Arc<Forecast>> {
    let forecast = portal.bound.forecast.get_or_init(|| {
        if portal.prepared.sql.len() > MAX_PLAIN_TEXT_BYTES || plan.calls_session_functions() {
            None
        } else if plan.writes_or_locks() {
            Forecast::of_change(&txn.catalog(), block.identity(), plan)
        } else {
            Forecast::of_query(&txn.catalog(), block.identity(), plan)
        }
    });
    forecast.clone().filter(|own| own.relations.is_empty() || !txn.options().read_only)
}

fn forecast_routines(block: &TransactionBlock, txn: &dyn Transaction, bound: &Bound) -> Option<Arc<Forecast>> {
    let catalog = txn.catalog();
    if let Statement::Do { code, .. } = &bound.syntax.statement {
        return Forecast::of_block(&catalog, block.identity(), code);
    }
    let plan = bound.plan.as_ref()?;
    let may_write = !txn.options().read_only && (plan.writes_or_locks() || plan.algebra.procedure.is_some());
    block.shared().forecasts.get(&catalog, block.identity(), plan.objects(), may_write)
}

/// Ships a statement. Returns `None` if it must begin again on this node.
pub(super) async fn run(
    block: &TransactionBlock,
    txn: &dyn Transaction,
    portal: Portal<'_>,
    plan: Option<AuthorizedPlan<'_>>,
    Destination { group, forecast, commit, is_relayed }: Destination,
) -> Result<Option<Execution>> {
    let state = &block.state;
    let statement = CallStatement {
        sql: portal.prepared.sql.to_string(),
        declared_types: plan.map(|plan| plan.declared_types.clone()).unwrap_or_default(),
        values: portal.values.to_vec(),
        types: portal.types.to_vec(),
        settings: block.settings().for_call(&*block.shared().cluster),
        process_id: state.process_id,
        addresses: *state.addresses.lock(),
        transaction_start: block.transaction_start(),
        statement_start: block.statement_start(),
        sequences: state.sequences.lock().clone(),
    };
    if statement.settings.values.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        > MAX_STATEMENT_BYTES
    {
        return Ok(None);
    }
    if !forecast.reads.iter().all(|relation| txn.try_lock_for_reading(*relation)) {
        return Ok(None);
    }
    let Some(outcome) = txn.ship_call(group, &forecast.relations, statement, commit).await? else { return Ok(None) };
    let is_answered = matches!(outcome, CallOutcome::Answered(..));
    row::record_shipped(is_answered);
    if is_relayed {
        row::record_relayed(is_answered);
    }
    match outcome {
        CallOutcome::Answered(answer, _) => accept(state, portal, *answer).map(Some),
        CallOutcome::Declined(draws) => {
            forecast.record_declined();
            *state.draws.lock() = draws;
            Ok(None)
        }
    }
}

fn accept(state: &SessionState, portal: Portal<'_>, answer: CallAnswer) -> Result<Execution> {
    *state.sequences.lock() = answer.sequences;
    for CallNotice { severity, sqlstate, message, hint, detail } in answer.notices {
        let severity = SEVERITIES.into_iter().find(|known| *known == severity).unwrap_or("NOTICE");
        state.notices.lock().push(Notice { severity, sqlstate, message, hint, detail });
    }
    let (tag, columns) = match portal.bound.dml_plan() {
        Some(plan) => (row::tag(plan.algebra.command), &plan.columns),
        None => (if portal.bound.plan.is_some() { "CALL" } else { "DO" }, &portal.prepared.columns),
    };
    Ok(match answer.result.map_err(CompleteError::into_error)? {
        CallOutput::Rows(rows) => Execution::Rows { columns: columns.clone(), rows, tag },
        CallOutput::Done(rows) => Execution::Done { tag, rows },
    })
}
